"""SQLite calls the progress handler once more after a commit. A timeout at that moment must not fail the write."""

from contextlib import closing

import apsw
import pytest

from raylite.actors.sqlite import trace
from raylite.actors.sqlite.commits import CommitNotifier
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.internal_sql import COMMIT_SQL, InternalSqlRunner
from raylite.protocol.errors import LimitExceeded
from raylite.protocol.query import Mode, Query, Statement

INSERT = "INSERT INTO t VALUES (1)"


def query(mode, sql, **fields):
    return Query("", mode, (Statement(sql, rows=((),) if mode is Mode.MANY else ()),), "", 60.0, **fields)


@pytest.fixture
def delivered():
    return []


@pytest.fixture
def engine(tmp_path, monkeypatch, delivered):
    """A writer whose first look at the clock after the start of a commit finds the deadline passed."""
    path, clock, begins = str(tmp_path / "db"), trace.boottime, CommitNotifier.on_commit_start
    delays = []

    def slow_commit(self):
        delays.append(3600)
        return begins(self)

    monkeypatch.setattr(trace, "_VM_STEPS_PER_PROGRESS_CALLBACK", 1)
    monkeypatch.setattr(trace, "boottime", lambda: clock() + (delays.pop() if delays else 0))
    monkeypatch.setattr(CommitNotifier, "on_commit_start", slow_commit)
    with closing(apsw.Connection(path)) as connection:
        list(connection.execute("PRAGMA journal_mode=WAL; CREATE TABLE t (a)"))
    with closing(Engine.open_writer(path, lambda frames, _: delivered.append(frames))) as writer:
        yield writer


@pytest.mark.parametrize(
    "queries",
    [
        *([query(mode, INSERT)] for mode in (Mode.RUN, Mode.BATCH, Mode.MANY)),
        [query(Mode.RUN, INSERT, transaction=b"t"), query(Mode.COMMIT, "COMMIT", transaction=b"t", step=1)],
    ],
    ids=["run", "batch", "many", "transaction"],
)
def test_write_that_times_out_during_its_commit_succeeds(engine, delivered, queries):
    errors = [engine.execute(one, 60.0).error for one in queries]
    assert (errors, len(delivered)) == ([None] * len(queries), 1)
    assert engine.execute(query(Mode.RUN, "SELECT a FROM t"), 60.0).results[0].rows == [(1,)]


def test_batch_succeeds_despite_an_error_after_its_commit(engine, delivered, monkeypatch):
    once = InternalSqlRunner.execute

    def fail_after_commit(self, sql):
        rows = once(self, sql)
        if sql == COMMIT_SQL:
            raise MemoryError
        return rows

    monkeypatch.setattr(InternalSqlRunner, "execute", fail_after_commit)
    execution = engine.execute(query(Mode.BATCH, INSERT), 60.0)
    assert (execution.error, len(execution.results), len(delivered)) == (None, 1, 1)


def test_vacuum_can_still_time_out(engine, delivered):
    assert isinstance(engine.execute(query(Mode.RUN, "VACUUM"), 60.0).error, LimitExceeded)
    assert not delivered
