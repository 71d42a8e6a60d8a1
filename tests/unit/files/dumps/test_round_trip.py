"""Whatever an SQL export writes, an import reads: seeded random schemas and values."""

import random
import struct
from contextlib import closing

import apsw
import pytest
from tests.unit.loading import Loading

from raylite.actors.features.files.load_state import FileLoadState
from raylite.files.dumps.dump import dump_database
from raylite.files.dumps.formats import DumpSelection
from raylite.files.dumps.input_files import prepare_import_file
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.sql.tokens import quote_identifier

FRAGMENTS = [
    "a", "É", "é", "東京", "😀", " ", "'", '"', "`", "[", "]", ";", "--", "/*", "*/", "\n", "\r", "\r\n", "\\n", "\\r",
    "(\\n0)", "\t", "\x1b", "\ufeff", "?", "$a(", "END", "COMMIT;", "01", "1e3",
]  # fmt: skip
NUMBERS = [
    0,
    -1,
    2**63 - 1,
    -(2**63),
    0.1,
    -0.0,
    5e-324,
    1.7976931348623157e308,
    2.0**53,
    float("inf"),
    -float("inf"),
]
TYPES = [
    "",
    "TEXT",
    "INTEGER",
    "REAL",
    "NUMERIC",
    "BLOB",
    "TEXT COLLATE NOCASE",
    "UNIQUE ON CONFLICT REPLACE",
]
KEYS = [
    ("INTEGER PRIMARY KEY", ""), ("INTEGER PRIMARY KEY AUTOINCREMENT", ""), ("INTEGER PRIMARY KEY DESC", ""),
    ("PRIMARY KEY", "WITHOUT ROWID"), ("UNIQUE", ""), ("", ""),
]  # fmt: skip
ACTIONS = ["", "ON DELETE CASCADE", "ON DELETE RESTRICT", "DEFERRABLE INITIALLY DEFERRED"]
COMMENTS = ["", "/* ; ' */", "-- ; '\n", "-- a\rb\r\n"]
VIRTUAL_TABLES = [
    "CREATE VIRTUAL TABLE {name} USING fts5(b); INSERT INTO {name}(rowid, b) VALUES (7, 'red fox')",
    "CREATE VIRTUAL TABLE {name} USING fts4(b); INSERT INTO {name} VALUES ('owl')",
    "CREATE VIRTUAL TABLE {name} USING rtree(id, x, y); INSERT INTO {name} VALUES (3, 0.5, 2)",
    "CREATE VIRTUAL TABLE {name} USING fts5(b, content=''); INSERT INTO {name}(rowid, b) VALUES (2, 'hen')",
]


def text(rng):
    return "".join(rng.choices(FRAGMENTS, k=rng.randrange(5)))


def value(rng):
    """Return an SQL expression with one parameter, and its value."""
    any_float = struct.unpack("d", rng.randbytes(8))[0]
    if rng.random() < 0.15:
        return "CAST(? AS TEXT)", rng.choice([b"c\xe9", b"a\0b", b"\xed\xa0\xbd", rng.randbytes(3)])
    return "?", rng.choice(
        [None, text(rng), text(rng), rng.randbytes(rng.randrange(4)), any_float, rng.choice(NUMBERS)]
    )


def build(path, rng):
    """Create tables that refer to each other in any direction. Some databases violate their own constraints."""
    is_consistent = rng.random() < 0.6
    names = [quote_identifier(f"t{number}{text(rng)}") for number in range(rng.randint(1, 4))]
    with closing(apsw.Connection(str(path))) as source:
        source.execute("PRAGMA synchronous=OFF; PRAGMA ignore_check_constraints=ON; BEGIN")
        for number, name in enumerate(names):
            key, options = rng.choice(KEYS)
            parent = rng.choice(names if is_consistent else [*names, "missing"])
            first, second = (
                quote_identifier(f"a{text(rng)}"),
                quote_identifier(rng.choice(["rowid", "select", f"b{text(rng)}"])),
            )
            source.execute(
                f"CREATE TABLE {name} (id {key}, up REFERENCES {parent} (id) {rng.choice(ACTIONS)} CHECK (up < 5), "
                f"{rng.choice(COMMENTS)} {first} {rng.choice(TYPES[:-1] if is_consistent else TYPES)}, "
                f"twice AS (id * 2) {rng.choice(['STORED', 'VIRTUAL'])}, {second} {rng.choice(TYPES[:-1])}) {options}"
            )
            if not key and (is_consistent or rng.random() < 0.5):
                source.execute(f"CREATE UNIQUE INDEX key{number} ON {name} (id)")
            for row_id in [9, *rng.sample(range(1, 5), 4)]:
                (one, two), values = zip(value(rng), value(rng), strict=True)
                up = rng.randint(1, 4 if is_consistent else 6)
                source.execute(f"INSERT INTO {name} VALUES ({row_id}, {up}, {one}, {two})", values)
            source.execute(f"DELETE FROM {name} WHERE id = 9")
            for extra in rng.sample(
                [
                    f"CREATE INDEX i{number} ON {name} ({first}, lower({second})) WHERE up > 1",
                    f"CREATE VIEW v{number} AS SELECT ';' FROM {name} -- note",
                    f"CREATE TRIGGER g{number} AFTER INSERT ON {name} BEGIN DELETE FROM {name}; SELECT 'END;'; END",
                    rng.choice(VIRTUAL_TABLES).format(name=quote_identifier(f"f{number}{text(rng)}")),
                    f"ANALYZE {name}",
                ],
                rng.randrange(3),
            ):
                source.execute(extra)
        source.execute("COMMIT" + rng.choice(["", "; VACUUM"]))


def content(rows):
    """Return the schema and all stored values, with their types and bytes."""
    found = {
        "schema": rows(
            "SELECT type, name, tbl_name FROM sqlite_schema WHERE name != 'sqlite_stat4' ORDER BY 1, 2"
        )
    }
    for kind, name, _ in found["schema"]:
        if kind == "table":
            columns = [
                quote_identifier(row[1])
                for row in rows(f"PRAGMA table_xinfo({quote_identifier(name)})")
                if row[6] != 1
            ]
            values = (f"typeof({one}), iif(typeof({one}) = 'text', hex({one}), {one})" for one in columns)
            found[name] = sorted(map(repr, rows(f"SELECT {', '.join(values)} FROM {quote_identifier(name)}")))
    return found


def content_of_file(path):
    with closing(apsw.Connection(str(path))) as connection:
        return content(lambda sql: connection.execute(sql).fetchall())


@pytest.fixture
def loading(tmp_path):
    with closing((made := Loading(tmp_path)).engine):
        yield made


def export_and_import(source, loading, selection):
    file = source.with_suffix(".sql")
    file.write_bytes("\n".join(dump_database(source, selection)).encode())
    prepared = prepare_import_file(file, "export.sql", source.parent, lambda: None)
    assert loading.apply(FileLoadState(prepared.path, TransferFormat.SQL, lambda: None)) is None
    return file.read_bytes().decode()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_export_imports_into_raylite_and_sqlite(tmp_path, loading, seed):
    source = tmp_path / "source.db"
    build(source, random.Random(seed))
    sql = export_and_import(source, loading, DumpSelection())
    with closing(apsw.Connection(":memory:")) as plain:
        plain.execute(sql).fetchall()
        in_sqlite = content(lambda query: plain.execute(query).fetchall())
    assert content(loading.rows) == in_sqlite == content_of_file(source)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_partial_export_imports(tmp_path, loading, seed):
    source, rng = tmp_path / "source.db", random.Random(seed)
    build(source, rng)
    expected = content_of_file(source)
    if seed % 2:
        export_and_import(source, loading, DumpSelection(includes_rows=False))
        assert content(loading.rows)["schema"] == expected["schema"]
    else:
        table = rng.choice([name for name in expected if name.startswith("t")])
        export_and_import(source, loading, DumpSelection((table,)))
        assert content(loading.rows)[table] == expected[table]


def test_full_text_index_still_finds_the_rows_of_its_content_table(tmp_path, loading):
    source = tmp_path / "source.db"
    with closing(apsw.Connection(str(source))) as connection:
        connection.execute(
            "CREATE TABLE notes (body); INSERT INTO notes (rowid, body) VALUES (5, 'owl'), (9, 'fox');"
            "CREATE VIRTUAL TABLE f USING fts5(body, content=notes); INSERT INTO f (f) VALUES ('rebuild')"
        )
    export_and_import(source, loading, DumpSelection())
    assert loading.rows("SELECT rowid, body FROM f('fox')") == [(9, "fox")]


def test_values_longer_than_a_statement_import(tmp_path, loading):
    source = tmp_path / "source.db"
    with closing(apsw.Connection(str(source))) as connection:
        connection.execute(
            "CREATE TABLE t (a); INSERT INTO t VALUES (?), (?)", (bytes(600_000), "'\n" * 600_000)
        )
    export_and_import(source, loading, DumpSelection())
    assert content(loading.rows) == content_of_file(source)
