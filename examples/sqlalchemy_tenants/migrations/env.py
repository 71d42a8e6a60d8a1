"""An ordinary env.py, which knows only the template."""

from alembic import context
from app import DATABASES, Base
from sqlalchemy import create_engine

with create_engine(f"raylite+{DATABASES}/template?create=true").connect() as connection:
    context.configure(connection=connection, target_metadata=Base.metadata, render_as_batch=True)
    with context.begin_transaction():
        context.run_migrations()
