"""What the web UI reads about tables: keys, row counts and the names to complete."""

import pytest

import raylite
from raylite.ui.constraints import read_foreign_keys
from raylite.ui.location import Location
from raylite.ui.schema_tab import read_table_schema
from raylite.ui.sidebar import MAX_COUNTED_ROWS, MAX_LISTED_TABLES, count_rows
from raylite.ui.sql_editor import read_completions
from raylite.ui.table_sql import RowFilter, describe_table, fetch_rows


@pytest.fixture
def db():
    with raylite.local():
        yield raylite.connect("metadata", create=True)


def test_schema_shows_only_keys_that_are_unique_in_the_whole_table(db):
    db.exec("""CREATE TABLE t (id TEXT PRIMARY KEY, email TEXT NOT NULL UNIQUE, a, b, c, d, UNIQUE (b, a));
        CREATE UNIQUE INDEX plain ON t (c); CREATE UNIQUE INDEX repeated ON t (email);
        CREATE UNIQUE INDEX part ON t (d) WHERE a; CREATE UNIQUE INDEX expression ON t (d, lower(a))""")
    found = [one["constraints"] for one in read_table_schema(db, "t").columns]
    assert found == ["PRIMARY KEY", "NOT NULL, UNIQUE", "UNIQUE (b, a)", "UNIQUE (b, a)", "UNIQUE", ""]


@pytest.mark.slow
@pytest.mark.parametrize("target", ["PARENT", "parent (B, A)"])
def test_link_of_a_composite_foreign_key_selects_exactly_the_parent(db, target):
    db.exec(f"""CREATE TABLE Parent (a, b, PRIMARY KEY (b, a));
        CREATE TABLE child (x, y, FOREIGN KEY (X, Y) REFERENCES {target})""")
    rows = [[a, b] for a in (1, 2) for b in (12, "12", "", "NULL", "a&b='é' #+", b"\0", 2**53 + 1, 1.5)]
    db.prepare("INSERT INTO parent VALUES (?, ?)").run_many(rows)
    (key,), parent = read_foreign_keys(db, "child"), describe_table(db, "Parent")
    columns = {one.name: one for one in parent.columns}
    for a, b in rows:
        location = Location.parse(key.parent_location({"x": b, "y": a}, "moment").url)
        assert (location.tab, location.table, location.at) == ("tables", "Parent", "moment")
        filters = [RowFilter(columns[name], *rest) for name, *rest in location.conditions]
        assert fetch_rows(db, parent.matching_rows_sql(filters)) == [[a, b]]
    assert key.parent_location({"x": None, "y": 1}) is None


@pytest.mark.slow
def test_foreign_key_without_a_parent_has_no_link(db):
    db.exec("CREATE TABLE child (x REFERENCES missing)")
    (key,) = read_foreign_keys(db, "child")
    assert (str(key), key.parent_location({"x": 1})) == ("missing", None)


@pytest.mark.slow
def test_row_counts_stop_at_their_limit(db):
    names = [f"t {number}" for number in range(MAX_LISTED_TABLES)]
    db.batch([db.prepare(f'CREATE TABLE "{name}" (a)') for name in names])
    db.prepare('INSERT INTO "t 0" VALUES (?)').run_many([[1]] * MAX_COUNTED_ROWS)
    db.execute('INSERT INTO "t 1" SELECT a FROM "t 0" UNION ALL SELECT 1')
    assert count_rows(db, names) == dict.fromkeys(names, "0") | {"t 0": "10,000", "t 1": "10,000+"}


@pytest.mark.slow
def test_completions_are_quoted_and_survive_a_broken_view(db):
    db.exec('CREATE TABLE "order" (id, "unit price"); CREATE VIEW broken AS SELECT * FROM missing')
    assert [one["apply"] for one in read_completions(db)] == ["broken", '"order"', "id", '"unit price"']
