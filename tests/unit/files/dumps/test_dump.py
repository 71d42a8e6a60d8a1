"""The SQL of a database: what it looks like, and that it makes the same database again."""

from __future__ import annotations

from pathlib import Path

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylite.actors.sqlite.apsw_types import cast_to_typed_connection
from raylite.files.dumps.dump import dump_database
from raylite.files.dumps.formats import DumpSelection
from raylite.files.dumps.literals import format_sql_literal
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import quote_identifier

VALUES = st.one_of(
    st.none(),
    st.integers(-(2**63), 2**63 - 1),
    st.floats(allow_nan=False),
    st.text(st.characters(codec="utf-8"), max_size=12),
    st.text("\n\r\\nr'()01", max_size=12),
    st.binary(max_size=12),
)


def made(path: Path, sql: str) -> Path:
    connection = cast_to_typed_connection(apsw.Connection(str(path)))
    connection.execute(sql)
    connection.close()
    return path


def everything(path: Path) -> list[tuple[Value, ...]]:
    connection = cast_to_typed_connection(apsw.Connection(str(path)))
    tables = [str(row[0]) for row in connection.execute("SELECT name FROM sqlite_schema WHERE type='table'")]
    found = list(connection.execute("SELECT type, name, tbl_name FROM sqlite_schema ORDER BY 1, 2"))
    for table in (one for one in tables if one != "sqlite_stat4"):  # ANALYZE makes its rows anew
        found += connection.execute(f"SELECT * FROM {quote_identifier(table)} ORDER BY 1")
    connection.close()
    return found


def test_the_form_is_that_of_d1(tmp_path: Path) -> None:
    path = made(
        tmp_path / "a",
        """CREATE TABLE plain (id INTEGER PRIMARY KEY AUTOINCREMENT, v);
        CREATE TABLE "q uoted" (a TEXT, b AS (a || 'x'), c BLOB);
        CREATE INDEX i ON plain (v);
        CREATE TRIGGER tr AFTER INSERT ON plain BEGIN SELECT 1; END;
        CREATE VIEW v AS SELECT * FROM plain;
        INSERT INTO plain VALUES (1, 2.0), (7, 'it''s'), (8, 'two' || char(10) || 'lines');
        INSERT INTO "q uoted" (a, c) VALUES (NULL, X'00FF')""",
    )
    assert list(dump_database(path, DumpSelection())) == [
        "PRAGMA defer_foreign_keys=TRUE;",
        "CREATE TABLE plain (id INTEGER PRIMARY KEY AUTOINCREMENT, v);",
        "CREATE TABLE IF NOT EXISTS \"q uoted\" (a TEXT, b AS (a || 'x'), c BLOB);",
        'INSERT INTO "plain" ("id","v") VALUES(1,2.0);',
        'INSERT INTO "plain" ("id","v") VALUES(7,\'it\'\'s\');',
        'INSERT INTO "plain" ("id","v") VALUES(8,replace(\'two\\nlines\',\'\\n\',char(10)));',
        'INSERT INTO "q uoted" ("a","c") VALUES(NULL,X\'00ff\');',
        "DELETE FROM sqlite_sequence WHERE name IN ('plain');",
        'INSERT INTO "sqlite_sequence" ("name","seq") VALUES(\'plain\',8);',
        "CREATE VIEW v AS SELECT * FROM plain;",
        "CREATE TRIGGER tr AFTER INSERT ON plain BEGIN SELECT 1; END;",
        "CREATE INDEX i ON plain (v);",
    ]


def test_tables_schema_and_data_can_be_chosen(tmp_path: Path) -> None:
    path = made(
        tmp_path / "a",
        """CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT); CREATE TABLE b (id INTEGER PRIMARY KEY AUTOINCREMENT);
        CREATE INDEX ia ON a (id); CREATE INDEX ib ON b (id); CREATE VIEW v AS SELECT 1;
        INSERT INTO a VALUES (1); INSERT INTO b VALUES (2); ANALYZE""",
    )
    assert list(dump_database(path, DumpSelection(("b",)))) == [
        "PRAGMA defer_foreign_keys=TRUE;",
        "CREATE TABLE b (id INTEGER PRIMARY KEY AUTOINCREMENT);",
        'INSERT INTO "b" ("id") VALUES(2);',
        "DELETE FROM sqlite_sequence WHERE name IN ('b');",
        'INSERT INTO "sqlite_sequence" ("name","seq") VALUES(\'b\',2);',
        "CREATE INDEX ib ON b (id);",
    ]
    assert not any(
        one.startswith("INSERT") for one in dump_database(path, DumpSelection(includes_rows=False))
    )
    rows = list(dump_database(path, DumpSelection(includes_schema=False)))
    assert {one.split()[0] for one in rows} == {"PRAGMA", "INSERT", "DELETE"}, (
        "the counters are those of the rows"
    )
    assert not any("sqlite_stat" in one for one in rows), "there may be no such table"


def test_what_comes_back_is_the_same_though_others_are_there(tmp_path: Path) -> None:
    source = made(
        tmp_path / "a",
        """CREATE TABLE Parents (id INTEGER PRIMARY KEY, code); CREATE UNIQUE INDEX codes ON Parents (code);
        CREATE TABLE children (code REFERENCES Parents (code));
        CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT);
        CREATE TRIGGER named AFTER INSERT ON parents BEGIN SELECT 1; END;
        INSERT INTO Parents VALUES (1, 'x'); INSERT INTO children VALUES ('x'); INSERT INTO counted VALUES (7);
        ANALYZE""",
    )
    target = made(
        tmp_path / "b",
        "CREATE TABLE other (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO other VALUES (9)",
    )
    connection = cast_to_typed_connection(apsw.Connection(str(target)))
    connection.execute("PRAGMA foreign_keys=ON; BEGIN")
    for one in dump_database(source, DumpSelection(("parents", "children", "counted"))):
        connection.execute(one)
    connection.execute("COMMIT")
    assert [*connection.execute("SELECT * FROM sqlite_sequence ORDER BY name")] == [
        ("counted", 7),
        ("other", 9),
    ]
    assert [*connection.execute("SELECT name FROM sqlite_schema WHERE type = 'trigger'")] == [("named",)]
    connection.close()
    alone = [*dump_database(source, DumpSelection(("children",)))]
    assert not any("sqlite_sequence" in one for one in alone), "a database without counters has no such table"
    assert not any("stat4" in one for one in dump_database(source, DumpSelection()))


def test_what_sql_cannot_tell_is_refused(tmp_path: Path) -> None:
    path = made(tmp_path / "a", "CREATE TABLE a (x); CREATE VIRTUAL TABLE words USING fts5(word)")
    with pytest.raises(NotAllowed, match="words"):
        list(dump_database(path, DumpSelection(includes_schema=False)))
    assert len(list(dump_database(path, DumpSelection(("a",))))) == 2
    with pytest.raises(ParameterError, match="nowhere"):
        list(dump_database(path, DumpSelection(("nowhere",))))


@given(VALUES)
def test_a_literal_gives_the_same_value_of_the_same_type(value: Value) -> None:
    connection = cast_to_typed_connection(apsw.Connection(":memory:"))
    text = format_sql_literal(value)
    [row] = connection.execute(f"SELECT {text}, typeof({text})")
    names = {type(None): "null", int: "integer", float: "real", str: "text", bytes: "blob"}
    assert (repr(row[0]), row[1]) == (repr(value), names[type(value)])
    assert "\n" not in text


def test_the_statements_make_the_same_database_again(tmp_path: Path) -> None:
    path = made(
        tmp_path / "a",
        """CREATE TABLE child (p REFERENCES parent (id)); CREATE TABLE parent (id INTEGER PRIMARY KEY);
        CREATE TABLE "odd ""name" ("a ""b", [select], PRIMARY KEY ([select])) WITHOUT ROWID;
        CREATE TABLE s (n INTEGER PRIMARY KEY AUTOINCREMENT, x UNIQUE);
        CREATE INDEX part ON s (x) WHERE x > 1; CREATE VIEW w AS SELECT x FROM s;
        CREATE TRIGGER t INSTEAD OF INSERT ON w BEGIN INSERT INTO s (x) VALUES (new.x); END;
        CREATE VIEW noted AS SELECT x FROM s -- a note
        ; CREATE INDEX noted_too ON s (x) /* not closed */ ;
        INSERT INTO parent VALUES (1); INSERT INTO child VALUES (1);
        INSERT INTO "odd ""name" VALUES (1, 'one'), (2.5, 'two');
        INSERT INTO w VALUES (9), (3); DELETE FROM s WHERE x = 3; ANALYZE""",
    )
    copy = made(tmp_path / "b", "\n".join(dump_database(path, DumpSelection())))
    assert everything(copy) == everything(path)
