"""How the web UI saves edits, deletes rows and runs scripts, by name and by URL."""

from itertools import count

import pytest
from tests.support.http_server import local_gateway

import raylite
from raylite.ui.deletion import DeletionEffect, delete_rows
from raylite.ui.edits import PendingEdits
from raylite.ui.scripts import run_sql
from raylite.ui.table_sql import describe_table, fetch_rows

_numbers = count()


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        yield made


@pytest.fixture(params=["by name", "by URL"])
def db(request, gateway):
    url, tokens = gateway
    made = raylite.connect(f"db-{next(_numbers)}", create=True)
    made.exec(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE, b); INSERT INTO t VALUES (1, 'x', 0), (2, 'y', 0)"
    )
    return (
        made
        if request.param == "by name"
        else raylite.connect(f"{url}/db/{made.name}", token=tokens["write"])
    )


def page(db, name="t"):
    table = describe_table(db, name)
    return table, fetch_rows(db, table.select_page_sql((), None, 100, 0))


def stored(db):
    return db.execute("SELECT * FROM t").rows


@pytest.mark.slow
def test_edits_commit_together_and_keep_other_writes(db):
    table, (first, second) = page(db)
    edits = PendingEdits()
    edits.stage(table, "1", first, "id", 7)
    edits.stage(table, "1", first, "a", "same")
    edits.stage(table, "2", second, "a", "same")
    with pytest.raises(raylite.ConstraintError):
        edits.save(db)
    assert (stored(db), edits.summary) == ([(1, "x", 0), (2, "y", 0)], "3 unsaved changes in t")
    edits.stage(table, "2", second, "a", "y")
    db.execute("UPDATE t SET b = 5")
    assert (edits.save(db), edits.summary, edits.save(db)) == (2, "", 0)
    assert stored(db) == [(2, "y", 5), (7, "same", 5)]


@pytest.mark.slow
def test_edit_does_not_overwrite_a_value_that_the_user_never_saw(db):
    earlier = run_sql(db, "SELECT 1")[1]
    db.execute("UPDATE t SET a = 'later' WHERE id = 2")
    table, (first, second) = page(db)
    edits = PendingEdits()
    edits.stage(table, "1", first, "b", 1)
    edits.stage(table, "2", second, "a", "mine")
    raylite.connect(db.name).restore(earlier)
    edits.stage(table, "2", page(db)[1][1], "b", 1)
    with pytest.raises(raylite.Error, match="the row of t with id = 2 has been changed"):
        edits.save(db)
    assert stored(db) == [(1, "x", 0), (2, "y", 0)]


def test_edits_of_a_renamed_table_are_discarded_alone(db):
    db.exec("CREATE TABLE u (v); INSERT INTO u VALUES (1)")
    edits = PendingEdits()
    for name, column in (("t", "b"), ("u", "v")):
        table, rows = page(db, name)
        edits.stage(table, name, rows[0], column, 5)
    db.execute("ALTER TABLE u RENAME TO w")
    with pytest.raises(raylite.Error, match="the table u has been renamed or dropped"):
        edits.save(db)
    edits.discard_table("u")
    assert (edits.save(db), stored(db)) == (1, [(1, "x", 5), (2, "y", 0)])


def test_deletion_counts_each_cascaded_row_once_and_needs_that_effect(db):
    db.exec("""CREATE TABLE "o'dd" (k COLLATE NOCASE, n, t REFERENCES T ON DELETE CASCADE, PRIMARY KEY (k, n))
            WITHOUT ROWID;
        CREATE TABLE gone (id INTEGER PRIMARY KEY, k, n, t REFERENCES t ON DELETE CASCADE,
            up REFERENCES gone ON DELETE CASCADE, FOREIGN KEY (k, n) REFERENCES "o'dd" ON DELETE CASCADE);
        CREATE TABLE kept (t REFERENCES t ON DELETE SET NULL);
        CREATE TRIGGER noted AFTER DELETE ON t BEGIN INSERT INTO kept VALUES (NULL); END;
        INSERT INTO "o'dd" VALUES ('k', 1, 1), ('k', 2, 2), ('01', 1, 1), ('1', 1, 1); INSERT INTO kept VALUES (1);
        INSERT INTO gone VALUES (1, 'K', 1, 2, 2), (2, 'k', 2, 2, 1), (3, 'k', 1, 1, 3), (4, 'k', 2, 2, 4)""")
    raylite.connect(db.name).enable_changes("t", "gone")
    cycle, rows = page(db, "gone")
    assert delete_rows(db, cycle, rows[:1], None) == DeletionEffect(1, {"gone": 1}, 2)
    assert delete_rows(db, cycle, rows[:2], None).warnings == []
    table, rows = page(db)
    effect = delete_rows(db, table, rows[:1], None)
    assert effect.warnings == [
        "This also deletes 6 rows by cascade: 3 in gone, 3 in o'dd.",
        "Triggers or foreign keys make 2 other changes.",
    ]
    db.execute("INSERT INTO gone (t) VALUES (1)")
    effect = delete_rows(db, table, rows[:1], effect)
    assert (effect.cascaded["gone"], len(stored(db))) == (4, 2)
    assert delete_rows(db, table, rows[:1], effect) == effect
    assert db.execute("SELECT id FROM gone").rows == [(4,)]
    with pytest.raises(raylite.Error, match="changed or deleted"):
        delete_rows(db, table, rows, None)
    assert stored(db) == [(2, "y", 0)]


@pytest.mark.slow
def test_full_page_is_deleted_from_a_table_with_many_children(db):
    db.prepare("INSERT INTO t (id) VALUES (?)").run_many([(n,) for n in range(3, 101)])
    child = "CREATE TABLE c{0} (t REFERENCES t ON DELETE CASCADE); INSERT INTO c{0} SELECT id FROM t;"
    db.exec("".join(map(child.format, range(6))))
    assert delete_rows(db, *page(db), None) == DeletionEffect(100, {f"c{n}": 100 for n in range(6)}, 700)


@pytest.mark.slow
def test_script_runs_begin_to_commit_as_one_transaction(db):
    failing = "BEGIN; UPDATE t SET b = 9; UPDATE t SET a = 1; COMMIT"
    with pytest.raises(raylite.ConstraintError):
        run_sql(db, f"SELECT 1; {failing}")
    with pytest.raises(raylite.PartlyApplied, match="The 1 statement before"):
        run_sql(db, f"UPDATE t SET b = 1; {failing}")
    results, bookmark = run_sql(
        db,
        """BEGIN; COMMIT; BEGIN; DELETE FROM t RETURNING id; ROLLBACK; -- a trial
        begin immediate transaction; UPDATE t SET b = b + 1; SAVEPOINT s; DELETE FROM t; ROLLBACK TO s;
        CREATE TRIGGER added AFTER INSERT ON t BEGIN SELECT 1; END; END""",
    )
    assert results[0].rows == [(1,), (2,)]
    assert stored(db) == stored(raylite.connect(db.name).at(bookmark)) == [(1, "x", 2), (2, "y", 2)]


@pytest.mark.slow
def test_incomplete_transaction_runs_nothing(db):
    for rest in (
        "BEGIN; SELECT 1",
        "COMMIT",
        "BEGIN; BEGIN; COMMIT",
        "SAVEPOINT s",
        "BEGIN SELECT 1; COMMIT",
    ):
        with pytest.raises(raylite.Invalid, match=r"together|syntax error"):
            run_sql(db, f"DELETE FROM t; {rest}")
    assert len(stored(db)) == 2
