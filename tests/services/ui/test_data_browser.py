"""The SQL of the web UI's data browser, without a browser."""

import pytest

import raylite
from raylite.ui import difference
from raylite.ui.downloads import write_table_to_file
from raylite.ui.schema_tab import read_table_schema
from raylite.ui.scripts import run_sql
from raylite.ui.table_sql import (
    RowFilter,
    SortOrder,
    describe_table,
    fetch_rows,
    fetch_stored_rows,
    list_tables,
)
from raylite.ui.values import MAX_CELL_LENGTH, format_value_for_editing, format_value_for_grid

BIG = 2**53 + 1


@pytest.fixture(scope="module")
def db():
    with raylite.local():
        yield raylite.connect("browser", create=True)


def create(db, name, script):
    db.exec(script)
    return describe_table(db, name)


def everything(db, table):
    return fetch_rows(db, table.matching_rows_sql())


@pytest.mark.slow
def test_sorting_and_paging_cover_the_whole_table(db):
    table = create(
        db, "many", "CREATE TABLE many (id INTEGER PRIMARY KEY, balance); CREATE INDEX b ON many (balance)"
    )
    rows = [(n, n % 100) for n in range(700)]
    db.prepare("INSERT INTO many VALUES (?, ?)").run_many(rows)
    pages = [
        fetch_rows(db, table.select_page_sql((), SortOrder(1, descending=True), 100, offset))
        for offset in range(0, 700, 100)
    ]
    assert [(n, balance) for page in pages for _, n, balance in page] == sorted(
        rows, key=lambda row: row[::-1]
    )[::-1]
    filters = [RowFilter(table.columns[1], "≥", "90"), RowFilter(table.columns[0], "≠", "91")]
    assert fetch_rows(db, table.count_rows_sql(filters)) == [[69]]
    assert fetch_rows(db, table.select_page_sql(filters, SortOrder(0), 2, 1)) == [[92, 92, 92], [93, 93, 93]]


def test_filters_distinguish_types_and_have_no_wildcards(db):
    table = create(db, "mixed", "CREATE TABLE mixed (v)")
    values = [None, "", 1, "1", "50%_Off", "500 off", "'; DROP TABLE mixed; --", b"\x01\xff", BIG, BIG - 1]
    db.prepare("INSERT INTO mixed VALUES (?)").run_many([(one,) for one in values])
    expected = {
        ("is NULL", "ignored"): [None], ("=", "NULL"): [None], ("=", "''"): [""], ("=", "1"): [1, "1"],
        ("is exactly", "1"): [1], ("=", "'1'"): ["1"],
        ("contains", "%_o"): ["50%_Off"], ("starts with", "500"): ["500 off"], ("=", values[6]): [values[6]],
        ("=", "x'01FF'"): [b"\x01\xff"], ("=", str(BIG)): [BIG], ("≠", "1"): [None, "", *values[4:]],
    }  # fmt: skip
    for (operator, text), rows in expected.items():
        assert fetch_rows(db, table.matching_rows_sql([RowFilter(table.columns[0], operator, text)])) == [
            [one] for one in rows
        ]


@pytest.mark.parametrize("source", ["untyped", "dated", "computed"])
def test_typed_number_is_compared_with_texts_as_the_grid_shows_them(db, source):
    values = "(9), ('9'), ('10'), ('2024'), ('2024-03-01'), (2031.5), (NULL)"
    script = {
        "untyped": f"CREATE TABLE untyped (v); INSERT INTO untyped VALUES {values}",
        "dated": f"CREATE TABLE dated (v DATE); INSERT INTO dated VALUES {values}",
        "computed": f"CREATE VIEW computed AS SELECT coalesce(column1, NULL) AS v FROM (VALUES {values})",
    }
    table = create(db, source, script[source])
    expected = {
        ("=", "2024"): ["2024"],
        ("≠", "9"): ["10", "2024", "2024-03-01", "2031.5", "NULL"],
        (">", "2030"): ["2031.5"],
        ("≥", "10"): ["10", "2024", "2024-03-01", "2031.5"],
        ("<", "10"): ["9", "9"],
        ("≤", "2025"): ["9", "9", "10", "2024", "2024-03-01"],
    }
    for (operator, text), shown in expected.items():
        rows = fetch_rows(db, table.matching_rows_sql([RowFilter(table.columns[0], operator, text)]))
        assert [format_value_for_grid(value) for (value,) in rows] == shown, (operator, text)


def test_text_that_is_not_utf8_is_shown_and_its_row_can_be_changed(db):
    script = """CREATE TABLE broken (k TEXT PRIMARY KEY, v) WITHOUT ROWID;
        INSERT INTO broken VALUES (CAST(x'61ff' AS TEXT), x'ff'), (CAST(x'61fe' AS TEXT), 'é'), ('z', 1.5)"""
    table = create(db, "broken", script)
    rows = fetch_stored_rows(db, table.select_page_sql((), SortOrder(0, descending=True), 9, 0))
    shown = [[*map(format_value_for_grid, row[1:])] for row in rows]
    assert shown == [["z", "1.5"], ["a\ufffd", "x'ff'"], ["a\ufffd", "é"]]
    assert format_value_for_editing(rows[1][1], is_text=True) is None
    assert db.execute(*table.update_sql(rows[1], {"v": 7})).meta.changes == 1
    assert db.execute(*table.delete_sql(rows[2])).meta.changes == 1
    assert db.execute("SELECT hex(k), v FROM broken").rows == [("61FF", 7), ("7A", 1.5)]


@pytest.mark.slow
def test_download_refuses_invalid_text_and_says_where(db, tmp_path):
    script = """CREATE TABLE latin (n, v); WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s LIMIT 5000)
        INSERT INTO latin SELECT n, iif(n IN (4000, 4001), CAST(x'636166e9' AS TEXT), printf('é%1000d', n)) FROM s"""
    table, path = create(db, "latin", script), tmp_path / "rows.csv"
    with pytest.raises(raylite.NotAllowed, match="row 4,000, column v: 'caf\ufffd'"):
        write_table_to_file(db, table, table.matching_rows_sql(), "CSV", path)
    valid = table.matching_rows_sql([RowFilter(table.columns[0], ">", "4001")])
    write_table_to_file(db, table, valid, "CSV", path)
    lines = path.read_text().splitlines()
    assert (len(lines), lines[-1][:6]) == (1000, "5000,é")


def test_odd_names_are_quoted_and_a_column_named_rowid_is_not_the_key(db):
    name, columns = 'a "b"; --', ["RowId", "t", 'x"?1.{}', "order"]
    table = create(db, name, """CREATE TABLE "a ""b""; --" (RowId, t, "x""?1.{}", "order" DEFAULT 7)""")
    assert ([one.name for one in table.columns], everything(db, table)) == (columns, [])
    for values in ({"RowId": 1, columns[2]: "b"}, {"RowId": 1, columns[2]: "a"}, {}):
        fetch_rows(db, table.insert_sql(values))
    first, second = fetch_rows(
        db, table.select_page_sql([RowFilter(table.columns[2], "is not NULL")], SortOrder(2), 9, 0)
    )
    fetch_rows(db, table.update_sql(first, {columns[2]: b"\x00"}))
    fetch_rows(db, table.delete_sql(second))
    assert everything(db, table) == [[1, None, b"\x00", 7], [None, None, None, 7]]


def test_each_key_of_a_table_without_rowid_names_one_row(db):
    script = "CREATE TABLE keyed (v, n, k COLLATE NOCASE, PRIMARY KEY (k COLLATE BINARY, n)) WITHOUT ROWID"
    table = create(db, "keyed", script)
    keys = [("a", BIG), ("A", BIG), ("a", BIG - 1), (b"a", BIG), ("k" * 3 * MAX_CELL_LENGTH, 0)]
    for k, n in keys:
        fetch_rows(db, table.insert_sql({"k": k, "n": n}))
    for number, row in enumerate(fetch_rows(db, table.select_page_sql((), None, 9, 0))):
        assert db.execute(*table.update_sql(row, {"v": number})).meta.changes == 1
        assert db.execute(*table.delete_sql(row)).meta.changes == 1
    assert everything(db, table) == []


@pytest.mark.parametrize("columns", ["k COLLATE NOCASE, v REAL", "k TEXT PRIMARY KEY, v REAL"])
def test_edit_spares_a_row_that_has_taken_over_the_rowid(db, columns):
    script = (
        f"DROP TABLE IF EXISTS reused; CREATE TABLE reused ({columns}); INSERT INTO reused VALUES ('a', 1)"
    )
    table = create(db, "reused", script)
    (stale,) = fetch_rows(db, table.select_page_sql((), None, 9, 0))
    db.exec("DELETE FROM reused; INSERT INTO reused VALUES ('A', 1)")
    (current,) = fetch_rows(db, table.select_page_sql((), None, 9, 0))
    assert stale[0] == current[0]
    for sql in (table.update_sql(stale, {"v": 2}), table.delete_sql(stale)):
        assert db.execute(*sql).meta.changes == 0
    assert db.execute(*table.update_sql(current, {"v": 2})).meta.changes == 1


def test_views_and_virtual_tables_are_listed_and_generated_columns_are_marked(db):
    view = create(
        db,
        "doubled",
        """CREATE TABLE base (n, twice AS (2 * n)); INSERT INTO base VALUES (1), (2);
        CREATE VIEW doubled AS SELECT a.twice, b.twice FROM base AS a, base AS b WHERE a.n < b.n;
        CREATE VIRTUAL TABLE search USING fts5(body); CREATE TABLE shadowed (rowid, _rowid_, oid)""",
    )
    listed, search = list_tables(db), describe_table(db, "search")
    assert (listed["doubled"], listed["search"], "search_data" in listed) == ("view", "virtual", False)
    assert (view.key_columns, describe_table(db, "shadowed").key_columns) == ((), ())
    assert fetch_rows(
        db, view.select_page_sql([RowFilter(view.columns[1], ">", "3")], SortOrder(1), 9, 0)
    ) == [[2, 4]]
    assert [one.is_generated for one in describe_table(db, "base").columns] == [False, True]
    fetch_rows(db, search.insert_sql({"body": "old"}))
    fetch_rows(db, search.update_sql([1, "old"], {"body": "new"}))
    assert everything(db, search) == [["new"]]
    with pytest.raises(raylite.StatementError, match="no such table"):
        describe_table(db, "missing")


def test_page_cuts_long_values_and_a_cut_value_is_read_only(db):
    table = create(db, "long", "CREATE TABLE long (v)")
    values = ["x" * 50_000, bytes(50_000), "a\0" + "b" * 50_000, "é" * MAX_CELL_LENGTH]
    for one in values:  # a string with a NUL character cannot be bound
        mark, bound = ("CAST(? AS TEXT)", one.encode()) if isinstance(one, str) else ("?", one)
        db.execute(f"INSERT INTO long VALUES ({mark})", [bound])
    shown = [value for _, value in fetch_rows(db, table.select_page_sql((), None, 9, 0))]
    assert max(map(len, shown)) == MAX_CELL_LENGTH + 1
    assert [format_value_for_editing(one, is_text=True) for one in shown] == [None, None, None, values[3]]
    assert everything(db, table) == [[one] for one in values]
    for row in fetch_rows(db, table.select_page_sql((), None, 9, 0)):
        assert db.execute(*table.delete_sql(row)).meta.changes == 1


def test_schema_has_constraints_references_indexes_and_triggers(db):
    script = [
        "CREATE TABLE child (id INTEGER PRIMARY KEY, "
        "up TEXT NOT NULL DEFAULT 'a' REFERENCES child (id) ON DELETE CASCADE);",
        "CREATE INDEX by_up ON child (up);",
        "CREATE TRIGGER added AFTER INSERT ON CHILD BEGIN SELECT 1; END;",
    ]
    db.exec("".join(script))
    schema = read_table_schema(db, "child")
    assert schema.create_statements_sql.split("\n\n") == script
    assert [[*one.values()] for one in schema.columns] == [
        ["id", "INTEGER", "PRIMARY KEY", "", ""],
        ["up", "TEXT", "NOT NULL", "'a'", "child(id) ON DELETE CASCADE"],
    ]


def test_sql_tab_runs_several_statements_and_keeps_duplicate_columns(db):
    results, bookmark = run_sql(
        db, "CREATE TABLE s (id); INSERT INTO s VALUES (';'); SELECT id, 2 AS id FROM s; -- end"
    )
    assert (len(results), [*results[-1].columns], results[-1].rows) == (3, ["id", "id"], [(";", 2)])
    assert db.at(bookmark).prepare("SELECT id FROM s").raw() == [[";"]]
    assert run_sql(db, " -- nothing") == ([], "")
    run_sql(db, "DELETE FROM s;", explain=True)
    with pytest.raises(raylite.ParameterError):
        run_sql(db, "SELECT 1; DELETE FROM s", explain=True)
    assert db.prepare("SELECT id FROM s").raw() == [[";"]]


def test_comparison_survives_a_new_column(db):
    _, bookmark = run_sql(db, "CREATE TABLE c (a); INSERT INTO c VALUES ('w'), ('x'), ('y'), ('z')")
    db.exec("DELETE FROM c WHERE a = 'w'; ALTER TABLE c ADD b; UPDATE c SET a = NULL WHERE a = 'x'")
    db.exec("INSERT INTO c VALUES (5, 6)")
    (table,) = db.diff(bookmark).tables
    assert [difference.format_row(table, row) for row in table.rows] == [
        ["deleted", "1", "w"],
        ["updated", "2", "x → NULL"],
        ["inserted", "5", "5"],
    ]
