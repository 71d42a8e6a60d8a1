"""Results that are larger than one batch, through `stream`, DB-API, pandas and SQLAlchemy."""

from __future__ import annotations

import asyncio
import gc
import shutil
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from types import SimpleNamespace
from typing import Any

import pandas as pd
import pytest
from sqlalchemy import Engine, text
from sqlalchemy.dialects import registry
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from tests.support.python_system import PythonSystem, python_system
from tests.support.waiting import wait_until

from raylite import dbapi
from raylite.actors.primary.primary import Primary
from raylite.actors.scheduler.cursors import CursorManager
from raylite.actors.sqlite.result_limits import ResultSizeLimiter
from raylite.client.sync import Database
from raylite.protocol import limits
from raylite.protocol.cursor import CursorKeepaliveRequest, FetchCursorBatchRequest
from raylite.protocol.errors import CursorLost, LimitExceeded, ParameterError, StatementError, StorageFull
from raylite.protocol.features.usage import ReportId
from raylite.runtime.stream.codec import WireMessage

PRIMARY, REPLICA = "primary:shop", "replica:shop:weur"
BATCH_ROWS, ROWS = 10, 95
ALL = "SELECT i FROM t ORDER BY i"
WIDE = "SELECT zeroblob(700) FROM t"
EXPECTED = [(one,) for one in range(ROWS)]
COUNTING = "WITH RECURSIVE c(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM c) "
STALLING = f"{COUNTING} SELECT i FROM c WHERE i < 25"
"""Returns two batches and a half, and then runs for ever."""


@pytest.fixture(scope="module")
def served() -> Iterator[PythonSystem]:
    with python_system(cold=True) as made:
        yield made


@pytest.fixture(autouse=True)
def table(database: Database, served: PythonSystem, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A table of several batches. No test may leave a cursor or a file behind."""
    monkeypatch.setattr(limits, "CURSOR_BATCH_BYTES", 128 * BATCH_ROWS)
    database.exec(
        f"CREATE TABLE t (i INTEGER PRIMARY KEY); {COUNTING} INSERT INTO t SELECT i FROM c LIMIT {ROWS}"
    )
    yield
    for actor in (PRIMARY, REPLICA):
        wait_until(partial(is_released, served, actor), 30)


@pytest.fixture
def connection(database: Database) -> Iterator[dbapi.Connection]:
    with closing(dbapi.connect(database, consistency="first-primary")) as made:
        yield made
        made.rollback()


def service(served: PythonSystem, actor: str = PRIMARY) -> Any:
    return served.system.surroundings.services[actor]


def cursors(served: PythonSystem, actor: str = PRIMARY) -> CursorManager:
    found: CursorManager = service(served, actor)._cursors
    return found


def is_released(served: PythonSystem, actor: str = PRIMARY) -> bool:
    held = cursors(served, actor)
    # A closed cursor still counts against the limits for a moment after its files are gone.
    return not (held._cursors_by_id or held.running_queries or [*held.batch_file_folder.glob("cursor-*")])


def sent(served: PythonSystem, kind: type) -> int:
    return sum(name == kind.__name__ for driver in served.drivers for _, name in driver.requests)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["database", "session", "transaction", "past", "past at a replica"])
def test_stream_reads_one_snapshot_in_batches(database: Database, source: str) -> None:
    session = database.with_session("first-primary")
    session.prepare("SELECT 1").run()
    with database.transaction() as transaction:
        reader: Any = {"database": database, "session": session, "transaction": transaction}.get(source)
        reader = reader or database.at(database.span().newest, anywhere=source != "past")
        with reader.prepare("SELECT i, i FROM t ORDER BY i").stream() as stream:
            batches = [next(stream)]
            (database if source.startswith("past") else reader).prepare("DELETE FROM t").run()
            batches += stream
    assert stream.columns == ("i", "i")
    assert [len(batch) for batch in batches] == [BATCH_ROWS] * 9 + [5]
    assert [row for batch in batches for row in batch] == [(one, one) for one in range(ROWS)]
    with pytest.raises(ParameterError, match="closed"):
        next(stream)


def test_async_stream(served: PythonSystem, database: Database) -> None:
    async def read() -> list[object]:
        statement = database.prepare(ALL)._inner
        await (await statement.stream()).close()
        async with await statement.stream() as stream:
            return [row async for row in stream.rows()]

    assert served.run(read) == EXPECTED


def test_result_of_one_batch_needs_no_cursor(served: PythonSystem, database: Database) -> None:
    requests = served.drivers[-1].requests
    assert [*database.prepare(f"{ALL} LIMIT {BATCH_ROWS}").stream()] == [EXPECTED[:BATCH_ROWS]]
    assert [*database.prepare(f"{ALL} LIMIT 0").stream()] == []
    assert not requests
    assert not cursors(served).has_open_cursors()


def test_batches_are_limited_by_bytes(database: Database) -> None:
    with database.prepare(WIDE).stream() as stream:
        assert [len(batch) for batch in stream] == [2] * 47 + [1]


def test_write_returns_all_rows_at_once(database: Database) -> None:
    assert [len(batch) for batch in database.prepare("DELETE FROM t RETURNING i").stream()] == [ROWS]


def test_fast_statement_with_a_large_result_gets_a_cursor(database: Database) -> None:
    statement = database.prepare(f"{ALL} LIMIT ?")
    for _ in range(3):  # the statement now runs on the event loop
        assert [*statement.bind(1).stream()] == [[(0,)]]
    assert len([*statement.bind(ROWS).stream()]) == 10


def test_columns_follow_a_schema_change(database: Database) -> None:
    for columns in (("i",), ("i", "j")):
        with database.prepare("SELECT * FROM t").stream() as stream:
            assert stream.columns == columns
            assert {len(row) for row in stream.rows()} == {len(columns)}
        database.exec(f"ALTER TABLE t ADD COLUMN {'j' * len(columns)}")


def test_session_has_seen_the_state_of_its_cursor(database: Database) -> None:
    writer, reader = database.with_session(), database.with_session("first-primary")
    writer.prepare("INSERT INTO t VALUES (-1)").run()
    with reader.prepare(STALLING).stream():
        assert reader.bookmark >= writer.bookmark
        assert reader.prepare("SELECT min(i) AS i FROM t").first("i") == -1


def test_forwarded_read_is_fetched_from_the_primary(database: Database) -> None:
    with database.with_session().prepare("SELECT i + 0 * changes() FROM t").stream() as stream:
        assert stream.meta.served_by == PRIMARY
        assert [*stream.rows()] == EXPECTED


def test_rows_arrive_while_the_statement_runs_and_close_stops_it(
    served: PythonSystem, database: Database
) -> None:
    with database.prepare(STALLING).stream() as stream:
        assert next(stream) + next(stream) == EXPECTED[:20]
        assert [query.statements[0].sql for query, _ in service(served).queries_in_progress()].count(
            STALLING
        ) >= 1
    wait_until(partial(is_released, served), 30)


def test_slow_batch_times_out(connection: dbapi.Connection) -> None:
    cursor = connection.execute(STALLING)
    cursor._reader._batch_timeout_seconds = 0.05  # type: ignore[union-attr]
    with pytest.raises(dbapi.DataError, match="next rows"):
        cursor.fetchall()


@pytest.mark.slow
def test_unread_cursor_holds_no_snapshot_and_no_connection(served: PythonSystem, database: Database) -> None:
    streams = [database.prepare(ALL).stream() for _ in range(2 * limits.MAX_CONCURRENT_SLOW_READS)]
    wait_until(lambda: not service(served)._dispatcher.read_pool.may_block_wal_restart, 30)
    database.exec("DELETE FROM t")

    async def checkpoint() -> int:
        primary = service(served)
        size: int = await primary._dispatcher.writer.run_maintenance(
            partial(primary._file.checkpoint, primary.position)
        )
        return size

    assert served.run(checkpoint) == 0
    assert all([*stream.rows()] == EXPECTED for stream in streams)


@pytest.mark.parametrize("constraint", ["always-primary", "first-primary"])
def test_late_error_is_raised_by_every_later_fetch(database: Database, constraint: str) -> None:
    session = database.with_session(constraint)
    session.prepare("SELECT 1").run()
    stream = session.prepare("SELECT json(iif(i = 90, 'x', i)) FROM t").stream()
    for _ in range(2):
        with pytest.raises(StatementError, match="malformed JSON"):
            list(stream)


def test_open_cursor_prevents_hibernation_and_moves(served: PythonSystem, database: Database) -> None:
    primary: Primary = service(served)
    with database.prepare(ALL).stream() as stream:
        wait_until(lambda: not cursors(served).running_queries and sent(served, FetchCursorBatchRequest), 30)
        assert primary.idle_timer.idle_seconds == 0
        assert not served.run(partial(primary.drain_queries, 5.0))
        assert [*stream.rows()] == EXPECTED
    wait_until(lambda: primary.idle_timer.idle_seconds > 0, 30)


def test_forgotten_cursor_is_closed(served: PythonSystem, connection: dbapi.Connection) -> None:
    connection.execute(ALL).fetchone()
    gc.collect(0)
    wait_until(partial(is_released, served), 30)
    kept = connection.execute(ALL)
    connection.execute("SELECT 1").close()
    kept.execute("SELECT 1")


def test_cursor_of_a_dead_client_expires(
    served: PythonSystem, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CURSOR_LEASE_SECONDS", 0.01)
    statement = database.prepare(STALLING)._inner._batched()
    cursor = served.run(partial(statement._ask, None)).answer.cursor
    wait_until(partial(is_released, served), 30)

    async def fetch() -> object:
        return await served.drivers[-1].send_transfer_request(PRIMARY, FetchCursorBatchRequest(cursor, 0), 30)

    with pytest.raises(CursorLost, match="expired"):
        served.run(fetch)


def test_client_renews_a_cursor_until_the_program_stops_reading(
    served: PythonSystem, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylite.router.query.cursor._RENEWALS_PER_CURSOR_LEASE_PERIOD", 10_000)
    renewals = sent(served, CursorKeepaliveRequest)
    stream = database.prepare(ALL).stream()
    wait_until(lambda: sent(served, CursorKeepaliveRequest) > renewals + 1, 30)
    monkeypatch.setattr(limits, "CURSOR_IDLE_SECONDS", 0.0)
    wait_until(partial(is_released, served), 30)
    with pytest.raises(CursorLost, match="read no row"):
        list(stream)


def test_lost_response_loses_no_rows(
    served: PythonSystem, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, request, lost = served.drivers[-1], served.drivers[-1].send_transfer_request, set[int]()

    async def lose_each_once(actor: str, message: Any, seconds: float) -> WireMessage | None:
        is_new = isinstance(message, FetchCursorBatchRequest) and message.batch_number not in lost
        driver.lost = {FetchCursorBatchRequest} if is_new else set()
        lost.add(getattr(message, "batch_number", -1))
        return await request(actor, message, seconds)

    monkeypatch.setattr(driver, "send_transfer_request", lose_each_once)
    monkeypatch.setattr(limits, "RETRY_DELAY_SECONDS", 0.001)
    assert [*database.prepare(ALL).stream().rows()] == EXPECTED


def test_number_of_cursors_is_limited(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CURSORS", 1)
    with database.prepare(ALL).stream(), pytest.raises(LimitExceeded, match="open cursors"):
        database.prepare(ALL).stream()


def test_disk_space_of_cursors_is_limited(
    served: PythonSystem, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    with database.transaction() as transaction, monkeypatch.context() as patch:
        patch.setattr(limits, "CURSOR_BYTES", 2 * limits.CURSOR_BATCH_BYTES)
        with pytest.raises(LimitExceeded, match="unread rows"):
            transaction.prepare(WIDE).stream()
    wait_until(partial(is_released, served), 30)  # until then, the failed cursor's batches count as unread
    free = limits.CURSOR_FREE_BYTES + 2 * limits.CURSOR_BATCH_BYTES
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    with database.transaction() as transaction, pytest.raises(StorageFull):
        transaction.prepare(WIDE).stream()


def test_reads_continue_on_a_full_disk(
    connection: dbapi.Connection, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    assert connection.execute(ALL).fetchall() == EXPECTED
    reset_for_new_query = ResultSizeLimiter.reset_for_new_query

    def start_with_a_low_limit(self: ResultSizeLimiter) -> None:
        reset_for_new_query(self)
        self._max_bytes = 4 * limits.CURSOR_BATCH_BYTES

    monkeypatch.setattr(ResultSizeLimiter, "reset_for_new_query", start_with_a_low_limit)
    with pytest.raises(StorageFull):
        database.prepare(WIDE).stream()


@pytest.mark.slow
def test_program_writes_and_commits_while_it_iterates(connection: dbapi.Connection) -> None:
    connection.execute("UPDATE t SET i = i WHERE i = 0")
    for count, (one,) in enumerate(connection.execute(ALL), 1):
        connection.execute("INSERT INTO t VALUES (?)", (one + 1000,))
        if not count % 40:
            connection.commit()
    assert count == ROWS
    connection.executemany("DELETE FROM t WHERE i = ?", connection.execute(ALL))
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)


def test_fetching_keeps_a_transaction_from_going_idle(
    served: PythonSystem, connection: dbapi.Connection
) -> None:
    connection.execute("BEGIN")
    cursor = connection.execute(ALL)
    transaction = service(served)._dispatcher.writer.open_transaction
    before = transaction.idle_deadline
    assert [*cursor.fetchmany(15), cursor.fetchone(), *cursor.fetchmany(40)] == EXPECTED[:56]
    assert transaction.idle_deadline > before
    assert cursor.fetchall() == EXPECTED[56:]
    assert cursor.fetchone() is None


def test_closing_a_connection_closes_its_cursors(served: PythonSystem, database: Database) -> None:
    connection = dbapi.connect(database, consistency="always-primary")
    cursor = connection.execute(STALLING)
    connection.close()
    wait_until(partial(is_released, served), 30)
    with pytest.raises(dbapi.ProgrammingError):
        cursor.fetchone()


@pytest.mark.slow
def test_pandas_and_sqlalchemy_fetch_only_what_they_need(served: PythonSystem, engine: Engine) -> None:
    with engine.connect() as connection:
        with connection.execute(text(STALLING).execution_options(yield_per=5)) as result:
            assert next(result.partitions(5)) == EXPECTED[:5]
        frames = pd.read_sql(text(STALLING), connection, chunksize=15)
        assert next(frames)["i"].tolist() == [*range(15)]
        del frames
    gc.collect()


def test_async_sqlalchemy_never_waits_on_its_loop(database: Database) -> None:
    registry.register("raylite.aio", "raylite.integrations.dbapi.sqlalchemy_dialect", "AsyncRayliteDialect")

    async def read() -> None:
        engine = create_async_engine("raylite+aio:///shop", connect_args={"name": database})
        async with engine.connect() as connection:
            result = await connection.execute(text(ALL))
            assert result.cursor._reader is None  # type: ignore[attr-defined]
            assert result.all() == EXPECTED
        async with AsyncSession(engine) as session:
            streamed = await session.stream(text(STALLING))
            assert await streamed.fetchmany(3) == EXPECTED[:3]
            await streamed.close()
        await engine.dispose()

    asyncio.run(read())


def test_later_batches_are_counted(served: PythonSystem, database: Database) -> None:
    sql = "SELECT i AS counted FROM t"
    [*database.prepare(sql).stream()]
    reports = service(served).process_context.usage_outbox.reports(ReportId())
    tally = reports[-1].samples[-1].statements[sql]
    assert (tally.runs, tally.returned) == (1, ROWS)
    assert tally.rows_read >= ROWS


@pytest.mark.slow
def test_restart_raises_instead_of_ending_the_result(
    served: PythonSystem, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CURSOR_RECONNECT_TIMEOUT_SECONDS", 0.0)
    with closing(dbapi.connect(database, consistency="first-primary")) as connection:
        connection.execute("SELECT 1")

        def read_from_replica() -> dbapi.Cursor | None:
            cursor = connection.execute(STALLING)
            return cursor if cursors(served, REPLICA).has_open_cursors() else None

        while (cursor := read_from_replica()) is None:
            pass
        stopped = cursors(served, REPLICA)
        served.run(partial(served.system.end, REPLICA))
        assert not [*stopped.batch_file_folder.glob("cursor-*")]
        for _ in range(2):
            with pytest.raises(dbapi.OperationalError, match="only a part of the result") as raised:
                cursor.fetchall()
            assert isinstance(raised.value.__cause__, CursorLost)

    async def restart() -> None:
        await served.system.start_replica("weur").wait_until_started()
        while service(served, REPLICA)._cursors is None:
            await asyncio.sleep(0.002)

    served.run(restart)
