"""The `env.py` of docs/guides/migrations.md migrates many tenants by URL."""

import pytest
from alembic.config import main as alembic
from sqlalchemy.exc import IntegrityError
from tests.doc_examples import examples

import raylite

SCHEMA = """
CREATE TABLE orders (id INTEGER PRIMARY KEY, qty INTEGER);
CREATE TABLE lines (o INTEGER REFERENCES orders ON DELETE CASCADE);
INSERT INTO orders VALUES (1, 3);
INSERT INTO lines VALUES (1);
"""
REVISION = """
from alembic import op
revision, down_revision = "first", None

def upgrade():
    op.execute("CREATE TABLE invoices (total)")
    with op.batch_alter_table("orders") as batch:
        batch.alter_column("qty", nullable=False)
"""


@pytest.mark.slow
def test_failed_tenant_is_rolled_back_and_a_second_run_resumes(gateway, tmp_path, monkeypatch):
    [env] = [one.code for one in examples("docs/guides/migrations.md") if one.code.startswith("# env.py")]
    assert "http://127.0.0.1:8787" in env
    (tmp_path / "env.py").write_text(env.replace("http://127.0.0.1:8787", gateway[0]))
    (tmp_path / "alembic.ini").write_text("[alembic]\nscript_location = .\n")
    (tmp_path / "versions").mkdir()
    (tmp_path / "versions/first.py").write_text(REVISION)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAYLITE_TOKEN", gateway[1]["write"])
    databases = [raylite.connect(name, create=True) for name in ("template", "tenant-a", "tenant-b")]
    for db in databases:
        db.exec(SCHEMA)

    def migrated():
        return [db.name for db in databases if db.execute("PRAGMA table_info(invoices)").rows]

    alembic(["upgrade", "head"])
    assert migrated() == ["template"]

    databases[-1].execute("UPDATE orders SET qty = NULL")
    with pytest.raises(IntegrityError):
        alembic(["-x", "databases=tenant-*", "upgrade", "head"])
    assert migrated() == ["template", "tenant-a"]

    databases[-1].execute("UPDATE orders SET qty = 0")
    alembic(["-x", "databases=tenant-*", "upgrade", "head"])
    for db in databases:
        assert db.execute("SELECT version_num, o FROM alembic_version, lines").rows == [("first", 1)]
