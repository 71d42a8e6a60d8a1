"""What the Time travel tab finds out, without a browser."""

from itertools import count

import pytest

import raylite
from raylite.ui import history

_numbers = count()


@pytest.fixture(scope="module")
def system():
    with raylite.local():
        yield


@pytest.fixture
def db(system):
    made = raylite.connect(f"db-{next(_numbers)}", create=True)
    made.batch([f"CREATE TABLE {name} (k TEXT PRIMARY KEY, v)" for name in "abcd"])
    made.batch([f"INSERT INTO {name} VALUES ('k', 0)" for name in "abcd"])
    return made


def test_summary_names_deletions_first(db):
    db.batch(["UPDATE a SET v = 1", "DELETE FROM c"])
    db.execute("DROP TABLE d")
    assert [history.summarize_commit(db, one) for one in db.commits(limit=3)] == [
        ("table d: dropped; 1 row deleted in d", True),
        ("1 row deleted, 1 updated in c, a", True),
        ("4 rows inserted in a, b, c and 1 more", False),
    ]


@pytest.mark.slow
def test_large_database_is_not_described_unasked(db, monkeypatch):
    monkeypatch.setattr(history, "MAX_BYTES_TO_DESCRIBE_UNASKED", 100_000)
    assert history.is_cheap_to_describe(db)
    db.execute("UPDATE a SET v = zeroblob(100000)")
    assert not history.is_cheap_to_describe(db)


@pytest.mark.slow
@pytest.mark.parametrize(("changed_later", "expected"), [("a", ["a"]), ("ab", ["a", "b"]), ("abc", None)])
def test_tables_are_left_out_only_if_the_rest_can_be_undone(db, changed_later, expected):
    db.batch([f"UPDATE {name} SET v = 1" for name in "abc"])
    (mistake,) = db.commits(limit=1)
    db.batch([f"UPDATE {name} SET v = 2" for name in changed_later])

    def dry_run(tables):
        return db.undo(mistake.previous, mistake.bookmark, exclude=tables, dry_run=True).changes

    with pytest.raises(raylite.UndoConflict) as conflict:
        dry_run(())
    found = history.find_tables_to_leave_out(dry_run, conflict.value)
    assert (found and sorted(found[0])) == expected
