from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from raylite.actors.scheduler import subprocess_reader
from raylite.actors.scheduler.subprocess_protocol import DatabaseFileToOpen
from raylite.actors.scheduler.subprocess_reader import SubprocessReader
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import Cancelled, Error, Interrupted, LimitExceeded, Unreachable
from raylite.protocol.query import Mode, Query, Statement, Value
from raylite.runtime.platform.cancellation import cancel_query_by_number

STUCK = "SELECT instr(hex(zeroblob(8000000)), hex(zeroblob(4000000)) || '1') FROM t"
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
COUNTERS = (7, 8, 9)


class Reader(SubprocessReader):
    """Reads one file."""

    def __init__(self, path, config, *, on_primary):
        super().__init__(config, keeps_file_open=True)
        self.file = DatabaseFileToOpen(os.fsencode(path), on_primary)

    def read(self, query, seconds):
        return self.execute(query, seconds, COUNTERS, self.file)


@pytest.fixture
def path(tmp_path: Path) -> str:
    (tmp_path / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    return str(tmp_path / "db")


@pytest.fixture(autouse=True)
def writer(path: str) -> Iterator[Engine]:
    with closing(Engine.open_writer(path)) as engine:
        write(engine, "CREATE TABLE t (a)")
        write(engine, "INSERT INTO t VALUES (NULL), (-9223372036854775808), (1.5), ('é'), (x'00ff')")
        yield engine


@pytest.fixture
def reader(path: str) -> Iterator[Reader]:
    with closing(Reader(path, DEFAULT_CONFIG, on_primary=True)) as reader:
        yield reader


def write(engine: Engine, sql: str) -> None:
    assert engine.execute(Query("test", Mode.RUN, (Statement(sql),), "", 30.0), 30.0).error is None


def query(sql: str, *params: Value, number: int = 0) -> Query:
    return Query("test", Mode.RUN, (Statement(sql, params),), "", 30.0, number=number, only_reads=True)


def run(reader: Reader, sql: str, seconds: float = 30.0, number: int = 0) -> ExecutionResult:
    return reader.read(query(sql, number=number), seconds)


def serving_pid(reader: Reader) -> int:
    """Check that a query succeeds, and return the id of the process that ran it."""
    assert run(reader, "SELECT count(*) FROM t").results[0].rows == [(5,)]
    assert reader.pid is not None
    return reader.pid


def is_reaped(pid: int) -> bool:
    return not Path(f"/proc/{pid}").exists()


def wait_for_exit(pid: int, seconds: float = 10.0) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            if "State:\tZ" in Path(f"/proc/{pid}/status").read_text():
                return
        except OSError:
            return
        time.sleep(0.01)
    os.kill(pid, signal.SIGKILL)
    pytest.fail("the child is still running")


def run_stuck(reader: Reader, stop: Callable[[], object], number: int = 0) -> Error | None:
    timer = threading.Timer(0.3, stop)
    timer.start()
    error = run(reader, STUCK, number=number).error
    timer.join()
    return error


def comparable(done: ExecutionResult) -> object:
    results = [
        (one.columns, one.rows, msgspec.structs.replace(one.meta, duration_ms=0)) for one in done.results
    ]
    return results, done.wrote, done.needs_writer, type(done.error), str(done.error)


@pytest.mark.slow
@pytest.mark.parametrize("on_primary", [True, False])
def test_results_and_errors_equal_the_engines(path: str, on_primary: bool) -> None:
    queries = [
        query("SELECT a, typeof(a) FROM t"),
        query("SELECT ?, length(?), 9e999", "x" * 1_000_000, b"y" * 1_000_000),
        query("SELECT last_insert_rowid(), changes(), total_changes()"),
        query("SELECT * FROM missing"),
        query("SELECT ?"),
        query("SELECT ?", 1 << 70),
        query("SELECT ?", "\ud800"),
        query("SELECT CAST(x'ff' AS TEXT)"),
        query("SELECT 1; SELECT 2"),
        query("ATTACH ':memory:' AS other"),
        query("DELETE FROM t"),
        Query("test", Mode.BATCH, (Statement("SELECT 1"), Statement("SELECT a FROM t")), "", 30.0),
    ]
    with (
        closing((Engine.open_primary_reader if on_primary else Engine.open_replica_reader)(path)) as engine,
        closing(Reader(path, DEFAULT_CONFIG, on_primary=on_primary)) as reader,
    ):
        for one in queries:
            engine.set_change_counters(COUNTERS)
            assert comparable(reader.read(one, 30.0)) == comparable(engine.execute(one, 30.0))


def test_child_sees_new_commits(reader: Reader, writer: Engine) -> None:
    pid = serving_pid(reader)
    write(writer, "DELETE FROM t")
    assert run(reader, "SELECT count(*) FROM t").results[0].rows == [(0,)]
    assert reader.pid == pid


@pytest.mark.slow
def test_close_file_ends_only_a_child_that_has_the_file_open(reader: Reader) -> None:
    pid = serving_pid(reader)
    reader.close_file(DatabaseFileToOpen(b"another", True))
    assert serving_pid(reader) == pid
    reader.close_file(reader.file)
    assert is_reaped(pid)
    serving_pid(reader)


def test_child_applies_the_config(path: str) -> None:
    with closing(Reader(path, Config(result_rows=2), on_primary=True)) as reader:
        assert isinstance(run(reader, "SELECT a FROM t").error, LimitExceeded)


@pytest.mark.slow
def test_stuck_query_is_killed_and_releases_its_snapshot(reader: Reader, writer: Engine) -> None:
    pid, started = serving_pid(reader), time.monotonic()
    error = run(reader, STUCK, 0.5).error
    assert 0.5 < time.monotonic() - started < 2.0
    assert is_reaped(pid)
    serving_pid(reader)
    engines = run(reader, ENDLESS, 0.1).error
    assert isinstance(error, LimitExceeded)
    assert isinstance(engines, LimitExceeded)
    assert (error.args[0], error.advice) == (engines.args[0], engines.advice)
    write(writer, "INSERT INTO t VALUES (1)")
    frames, copied = writer.checkpoint_passive()
    assert frames == copied


@pytest.mark.slow
def test_cancel_ends_a_stuck_query(reader: Reader) -> None:
    pid, number = serving_pid(reader), time.time_ns()
    assert isinstance(run_stuck(reader, lambda: cancel_query_by_number(number), number), Cancelled)
    assert is_reaped(pid)
    pid = serving_pid(reader)
    assert isinstance(run(reader, "SELECT 1", number=number).error, Cancelled)
    assert serving_pid(reader) == pid


@pytest.mark.slow
def test_interrupt_ends_only_the_running_query(reader: Reader) -> None:
    reader.interrupt()
    serving_pid(reader)
    assert isinstance(run_stuck(reader, reader.interrupt), Interrupted)
    serving_pid(reader)


@pytest.mark.slow
def test_close_ends_the_running_query_and_is_final(reader: Reader) -> None:
    pid = serving_pid(reader)
    assert isinstance(run_stuck(reader, reader.close), Interrupted)
    assert is_reaped(pid)
    reader.close()
    assert isinstance(run(reader, "SELECT 1").error, Interrupted)
    assert reader.pid is None


@pytest.mark.slow
def test_death_of_the_child_fails_only_the_running_query(reader: Reader) -> None:
    pid = serving_pid(reader)
    error = run_stuck(reader, lambda: os.kill(pid, signal.SIGKILL))
    assert isinstance(error, Unreachable)
    assert "signal 9" in str(error)
    pid = serving_pid(reader)
    os.kill(pid, signal.SIGKILL)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert serving_pid(reader) != pid


@pytest.mark.slow
def test_paused_child_times_out_while_a_large_request_is_sent(reader: Reader) -> None:
    pid = serving_pid(reader)
    os.kill(pid, signal.SIGSTOP)
    assert isinstance(reader.read(query("SELECT ?", "x" * 1_000_000), 0.1).error, LimitExceeded)
    assert is_reaped(pid)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "message"),
    [("/missing/python", "could not be started"), ("false", "status 1"), ("true", "status 0")],
)
def test_failed_start_is_reported(
    reader: Reader, monkeypatch: pytest.MonkeyPatch, program: str, message: str
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "executable", program)
        error = run(reader, "SELECT 1").error
    assert isinstance(error, Unreachable)
    assert message in str(error)
    serving_pid(reader)


def test_missing_file_is_reported(tmp_path: Path) -> None:
    with closing(Reader(str(tmp_path / "missing"), DEFAULT_CONFIG, on_primary=False)) as reader:
        assert reader.pid is None
        assert "SQLite cannot access" in str(run(reader, "SELECT 1").error)


@pytest.mark.slow
@pytest.mark.parametrize("noticed", [True, False])
def test_idle_child_exits_and_the_next_query_restarts_it(
    reader: Reader, monkeypatch: pytest.MonkeyPatch, noticed: bool
) -> None:
    monkeypatch.setattr(subprocess_reader, "CHILD_IDLE_EXIT_SECONDS", 0.3)
    pid = serving_pid(reader)
    wait_for_exit(pid)
    if not noticed:  # as if it exited just after the parent checked
        monkeypatch.setattr(subprocess.Popen, "poll", lambda _: None)
    assert serving_pid(reader) != pid
    assert is_reaped(pid)


def test_child_outlives_the_thread_that_started_it(reader: Reader) -> None:
    thread = threading.Thread(target=serving_pid, args=(reader,))
    thread.start()
    thread.join()
    pid = reader.pid
    assert serving_pid(reader) == pid


def test_child_has_no_ray_and_no_inherited_descriptors(reader: Reader, tmp_path: Path) -> None:
    with (tmp_path / "private").open("w") as file:
        os.set_inheritable(file.fileno(), True)
        process = Path(f"/proc/{serving_pid(reader)}")
    assert "private" not in [link.readlink().name for link in (process / "fd").iterdir()]
    assert "_raylet" not in (process / "maps").read_text()


PARENT = """
import sys
from raylite.actors.scheduler.subprocess_reader import SubprocessReader
from raylite.actors.scheduler.subprocess_protocol import DatabaseFileToOpen
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.query import Mode, Query, Statement

reader, file = SubprocessReader(DEFAULT_CONFIG, keeps_file_open=True), DatabaseFileToOpen(sys.argv[1].encode(), True)
for sql, seconds in ("SELECT 1", 30.0), (sys.argv[2], float(sys.argv[3])):
    reader.execute(Query("test", Mode.RUN, (Statement(sql),), "", seconds), seconds, (0, 0, 0), file)
    print(reader.pid, flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("stop", "seconds"), [(signal.SIGKILL, 600), (signal.SIGSTOP, 1)])
def test_stuck_child_exits_without_its_parent(path: str, stop: signal.Signals, seconds: int) -> None:
    command = [sys.executable, "-c", PARENT, path, STUCK, str(seconds)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
        try:
            assert parent.stdout is not None
            pid = int(parent.stdout.readline())
            time.sleep(0.3)
            parent.send_signal(stop)
            wait_for_exit(pid)
        finally:
            parent.kill()
