"""Unusual states of a database that SQL or an application's file can produce."""

import sqlite3
from contextlib import closing

TABLE = "CREATE TABLE t (a); INSERT INTO t VALUES ('x');"
FTS4 = "CREATE VIRTUAL TABLE w USING fts4"
BY_SQL = {
    "stale fts4": f"{FTS4}(content='t', a)",
    "content is a view": f"CREATE VIEW v AS SELECT rowid, a FROM t; {FTS4}(content='v')",
    "content is missing": f"CREATE TABLE u (a); {FTS4}(content='u'); DROP TABLE u",
    "content is endless": f"""CREATE VIEW v AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n)
        SELECT i AS rowid, i AS a FROM n; {FTS4}(content='v', a)""",
    "violated check": "CREATE TABLE w (a CHECK (a)); PRAGMA ignore_check_constraints = 1; INSERT INTO w VALUES (0)",
    "failing check": """CREATE TABLE w (a CHECK (json(a))); PRAGMA ignore_check_constraints = 1;
        INSERT INTO w VALUES ('x')""",
    "header": "PRAGMA user_version = -12; PRAGMA application_id = 7; CREATE TABLE w (a)",
}
ROW = "PRAGMA writable_schema = ON; INSERT INTO sqlite_master VALUES ('table', 'w', 'w', 0, '{}')"
BY_FILE = {
    "missing module": ROW.format("CREATE VIRTUAL TABLE w USING vec0(e float[2])"),
    "missing tokenizer": ROW.format(f"{FTS4}(a, tokenize=app)"),
    "missing collation": "CREATE TABLE w (a COLLATE app, b COLLATE NOCASE)",
    "stale index": """CREATE INDEX i ON t (a) WHERE false; ALTER TABLE t ADD "false" DEFAULT 1; CREATE TABLE w (a)""",
}


def application_file(folder, script):
    with closing(sqlite3.connect(path := folder / "app.db")) as connection:
        connection.create_collation("app", lambda a, b: (a > b) - (a < b))
        connection.create_function("app", -1, lambda *_: 1, deterministic=True)
        connection.create_function("libsql_vector_idx", -1, lambda *_: 1, deterministic=True)
        connection.executescript(script)
    return path
