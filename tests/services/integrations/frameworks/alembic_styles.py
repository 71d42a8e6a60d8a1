"""The ways in which projects write `env.py`, and revisions whose effect depends on the connection."""

from pathlib import Path
from typing import NamedTuple

import alembic

SCHEMA = """
CREATE TABLE scenario (name TEXT);
CREATE TABLE log (line TEXT);
CREATE TABLE parent (id INTEGER PRIMARY KEY, name TEXT);
CREATE TABLE child (id INTEGER PRIMARY KEY, parent_id INTEGER REFERENCES parent (id) ON DELETE CASCADE);
CREATE TABLE orphan (id INTEGER PRIMARY KEY, parent_id INTEGER REFERENCES parent (id) ON DELETE SET NULL);
CREATE TRIGGER child_deleted AFTER DELETE ON child BEGIN INSERT INTO log VALUES ('child ' || old.id); END;
INSERT INTO parent VALUES (1, 'a'), (2, 'b');
INSERT INTO child VALUES (1, 1), (2, 1), (3, 2);
INSERT INTO orphan VALUES (1, 1), (2, 2);
"""

OFF, ON = 'sql("PRAGMA foreign_keys=OFF")', 'sql("PRAGMA foreign_keys=ON")'
DELETE = 'sql("DELETE FROM parent WHERE id = 1")'
LOG = "sql(\"INSERT INTO log VALUES ('written')\")"
SCENARIOS = {
    "rebuild": ("rebuild()", "pass"),
    "delete": (DELETE, 'sql("REPLACE INTO child VALUES (3, 2)"); sql("REPLACE INTO parent VALUES (2, 0)")'),
    "pragma": (f"{OFF}; rebuild(); {ON}", DELETE),
    "pragma-after-ddl": (f'sql("CREATE TABLE t (a)"); {OFF}; rebuild()', f"{ON}; {DELETE}"),
    "pragma-after-write": (f"{LOG}; {OFF}; rebuild()", "pass"),
    "pragma-after-alter": (f'sql("ALTER TABLE log ADD extra"); {OFF}; rebuild()', "pass"),
    "autocommit-block": (f"{LOG}\nwith op.get_context().autocommit_block(): {OFF}\nrebuild()", DELETE),
    "vacuum": ('with op.get_context().autocommit_block(): sql("VACUUM")', f"{LOG}; {OFF}; {DELETE}"),
    "savepoint": (
        f"with op.get_bind().begin_nested(): pass\n{OFF}; rebuild()",
        f'sql("CREATE TABLE t (a)"); {DELETE}; sql("ROLLBACK")',
    ),
    "own-engine": (
        'sql("CREATE TABLE t (a)")\n'
        'with op.get_bind().engine.begin() as other: other.exec_driver_sql("INSERT INTO t VALUES (1)")',
        "pass",
    ),
    "failure": (LOG, f'sql("CREATE TABLE t (a)"); {DELETE}; sql("INSERT INTO missing VALUES (1)")'),
}
"""The code of two revisions. Each database names its scenario, so that one rollout covers all of them."""

REVISION = """
import itertools
from alembic import op
{imports}
revision, down_revision = {revision!r}, {down_revision!r}
sql, calls = op.execute, itertools.count()

def rebuild(nullable=False):
    with op.batch_alter_table("parent") as batch:
        batch.alter_column("name", nullable=nullable)

def upgrade():
    exec({code!r}[op.get_bind().exec_driver_sql("SELECT name FROM scenario").scalar()])
    sql(f"INSERT INTO log (line) VALUES ('{{revision}}: call {{next(calls)}}')")

def downgrade():
    rebuild(nullable=True)
    sql("DELETE FROM parent WHERE id = 2")
"""

APPLICATION = """
import os, sqlalchemy as sa
URL = os.environ["DATABASE"]

def enforce(connection, _):
    connection.execute("PRAGMA foreign_keys=ON").close()

def begin_explicitly(engine, begin="BEGIN"):
    sa.event.listen(engine, "connect", lambda connection, _: setattr(connection, "isolation_level", None))
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(begin))
"""
HEADER = """
import sqlalchemy as sa
from alembic import context

def migrate(connection, **options):
    context.configure(connection=connection, **options)
    with context.begin_transaction():
        context.run_migrations()
"""
GLOBAL_LISTENER = 'sa.event.listen(sa.Engine, "connect", enforce)'
OWN_ENGINE = "from app import *\nengine = sa.create_engine(URL)\n"
ENFORCING = OWN_ENGINE + 'sa.event.listen(engine, "connect", enforce)\n'
MIGRATE = "with engine.connect() as connection: migrate(connection)"


def template(name):
    return (Path(alembic.__file__).parent / "templates" / name / "env.py").read_text()


class Style(NamedTuple):
    """A project.

    Attributes:
        app: Code for the module `app`, which a process imports once.
        imports: What the revisions import.
        url: The URL in a rollout, where `{}` is that of the template.
    """

    env: str
    app: str = ""
    imports: str = ""
    scenarios: tuple[str, ...] = tuple(SCENARIOS)
    url: str = "raylite+{}"
    parallel: int = 1
    downgrades: bool = False


TABLE_LISTENER = """
def log(table, connection, **_):
    connection.exec_driver_sql("INSERT INTO log VALUES (?)", (table.name,))
sa.event.listen(sa.Table, "after_create", log)
"""
FEW = ("rebuild", "delete")
PRAGMA_IN_ENV = f"""{OWN_ENGINE}
with engine.connect() as connection:
    connection.exec_driver_sql("PRAGMA foreign_keys=OFF")
    connection.commit()
    migrate(connection, render_as_batch=True)
"""
STYLES = {
    "pragma in env.py": Style(PRAGMA_IN_ENV, GLOBAL_LISTENER, scenarios=FEW),
    "pragma in env.py, with workers": Style(
        PRAGMA_IN_ENV, GLOBAL_LISTENER, scenarios=(*FEW, "pragma", "own-engine"), parallel=2
    ),
    "global listener": Style("import app\n" + template("generic"), GLOBAL_LISTENER),
    "default template": Style(template("generic"), scenarios=(*FEW, "pragma-after-ddl", "failure")),
    "async template": Style(
        "import app\n" + template("async"),
        GLOBAL_LISTENER,
        scenarios=(*FEW, "autocommit-block", "failure"),
        url="raylite+aio{}",
    ),
    "engine of the application": Style(
        "from app import engine\n" + MIGRATE,
        'engine = sa.create_engine(URL, pool_pre_ping=True)\nsa.event.listen(engine, "connect", enforce)',
        scenarios=(*FEW, "own-engine"),
        downgrades=True,
    ),
    "engine_from_config and one transaction": Style(
        """
from app import enforce
engine = sa.engine_from_config(context.config.get_section("alembic"), poolclass=sa.NullPool)
sa.event.listen(engine, "connect", enforce)
with engine.begin() as connection: migrate(connection)
""",
        scenarios=("pragma", "pragma-after-ddl", "failure"),
    ),
    "BEGIN recipe": Style(
        ENFORCING
        + "begin_explicitly(engine)\n"
        + "with engine.connect() as connection: migrate(connection, transactional_ddl=True)",
        scenarios=("rebuild", "pragma", "autocommit-block", "failure"),
    ),
    "transaction_per_migration": Style(
        ENFORCING
        + """begin_explicitly(engine, "BEGIN IMMEDIATE")
with engine.connect() as connection: migrate(connection, transactional_ddl=True, transaction_per_migration=True)
""",
        scenarios=("delete", "pragma-after-ddl", "failure"),
    ),
    "AUTOCOMMIT": Style(
        """
from app import *
with sa.create_engine(URL, isolation_level="AUTOCOMMIT").connect() as connection: migrate(connection)
""",
        GLOBAL_LISTENER,
        scenarios=("pragma", "pragma-after-write", "vacuum", "failure"),
    ),
    "config.attributes, other PRAGMAs and seeds": Style(
        OWN_ENGINE
        + """
connection = context.config.attributes.setdefault("connection", engine.connect())
for pragma in ("recursive_triggers=ON", "legacy_alter_table=ON", "busy_timeout=1", "journal_mode=WAL"):
    connection.exec_driver_sql(f"PRAGMA {pragma}")
connection.commit()
migrate(connection)
with engine.begin() as other: other.exec_driver_sql("INSERT INTO log VALUES ('seed')")
""",
        scenarios=(*FEW, "failure"),
    ),
    "engine with another URL of the template": Style(
        OWN_ENGINE
        + MIGRATE
        + """
with sa.create_engine(URL.replace("127.0.0.1", "localhost")).begin() as other:
    other.exec_driver_sql("INSERT INTO log VALUES ('seed')")
""",
        scenarios=FEW,
    ),
    "URL of a file": Style(ENFORCING + MIGRATE, url="sqlite:///development.db", scenarios=(*FEW, "pragma", "failure")),
    # In these, a process's second run of env.py has other listeners than its first.
    "global listener in env.py": Style(OWN_ENGINE + "begin_explicitly(sa.Engine)\n" + MIGRATE, scenarios=FEW),
    "listener that a revision imports": Style(template("generic"), GLOBAL_LISTENER, "import app", scenarios=FEW),
    "table listener in env.py": Style(OWN_ENGINE + TABLE_LISTENER + MIGRATE, scenarios=FEW),
}  # fmt: skip


def write_project(folder, style):
    (folder / "migrations/versions").mkdir(parents=True)
    (folder / "app.py").write_text(APPLICATION + style.app)
    (folder / "migrations/env.py").write_text(HEADER + style.env)
    for index, (revision, previous) in enumerate((("first", None), ("second", "first"))):
        code = {name: steps[index] for name, steps in SCENARIOS.items()}
        (folder / f"migrations/versions/{revision}.py").write_text(
            REVISION.format(imports=style.imports, revision=revision, down_revision=previous, code=code)
        )


def write_config(folder, url):
    """Point the project at a database, and return the variables that do the same."""
    (folder / "alembic.ini").write_text(
        "[alembic]\nscript_location = migrations\nprepend_sys_path = .\npath_separator = os\n"
        f"sqlalchemy.url = {url}\n"
        "[loggers]\nkeys = root\n[logger_root]\nhandlers =\n[handlers]\nkeys =\n[formatters]\nkeys =\n"
    )
    return {"DATABASE": url}
