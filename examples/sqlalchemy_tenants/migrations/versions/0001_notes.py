"""The first revision."""

import sqlalchemy as sa
from alembic import op

revision = "0001"
down_revision = None


def upgrade() -> None:
    """Create the table of notes."""
    op.create_table(
        "notes", sa.Column("id", sa.Integer, primary_key=True), sa.Column("body", sa.String, nullable=False)
    )


def downgrade() -> None:
    """Drop it."""
    op.drop_table("notes")
