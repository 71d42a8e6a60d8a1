"""A planned move or a failover fails no request that can continue, and applies each one once."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from datetime import UTC, datetime
from itertools import count

import pytest
from tests.simulation.system.drains import NODE, drained, hibernate, populated
from tests.simulation.system.helpers import insert, rows, until, used
from tests.simulation.system.moves import PRIMARY, move
from tests.simulation.system.placement import ask, created
from tests.simulation.system.residency import created as created_in

from raylite.actors.features.files import imports
from raylite.actors.features.files.imports import ImportJob
from raylite.actors.primary.restore_job import RestoreJob
from raylite.client.features.files import importing
from raylite.client.features.files.requests import TransferRequestSender
from raylite.policies.placement.location import LocationRequest
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import CursorLost, DrainIncomplete, OutcomeUnknown, TransactionLost
from raylite.runtime.platform.machine import wall_seconds
from raylite.runtime.ports.registry import StartDrain

pytestmark = pytest.mark.slow


async def script(database, number, folder):
    await database.exec(f"INSERT INTO t VALUES ({number}); SELECT 1")


async def query(database, number, folder):
    await insert(database, number)


async def import_file(database, number, folder):
    path = folder / f"{number}.sql"
    path.write_text(f"INSERT INTO t VALUES ({number});")
    await database.import_file(path)


async def load(database, number, folder):
    path = folder / f"{number}.csv"
    path.write_text(f"n\n{number}\n")
    await database.load("t", path)


def insert_row(transaction, number):
    transaction.execute("INSERT INTO t VALUES (?)", [number])


async def call(database, number, folder):
    await database.call(insert_row, number)


async def export(database, number, folder):
    await insert(database, number)
    await database.export(folder / f"{number}.db")
    with contextlib.closing(sqlite3.connect(folder / f"{number}.db")) as exported:
        assert exported.execute("SELECT n FROM t WHERE n = ?", [number]).fetchall() == [(number,)]


@contextlib.asynccontextmanager
async def requesting(request, database, folder, clients=3):
    """Send requests without a pause during the block. None may fail, be lost or be applied twice."""
    numbers, stop = count(), asyncio.Event()

    async def client():
        while not stop.is_set():
            await request(database, next(numbers), folder)
            await asyncio.sleep(0.02)

    async with asyncio.TaskGroup() as group:
        for _ in range(clients):
            group.create_task(client())
        yield
        stop.set()
    assert await rows(database) == [*range(next(numbers))]


def before_fence(system, driver, work):
    """Start a request just before the primary stops, so that it is in flight then. Return the list of its task."""
    primary, tasks = system.service(PRIMARY), []
    fence = primary.fence

    def fenced():
        if not tasks:
            tasks.append(driver.start(work()))
        fence()

    primary.fence = fenced
    return tasks


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("request_", [script, query, call, import_file, load, export])
def test_requests_survive_promotion_and_demotion(request_, tmp_path):
    async def use(system, driver):
        database = await created(driver, "shop", placement="shared")
        system.network.delay = (0.005, 0.02)
        async with requesting(request_, database, tmp_path):
            for _ in range(2):
                await asyncio.sleep(0.5)
                await move(system, driver)

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("placement", ["shared", "dedicated"])
@pytest.mark.parametrize("cause", ["placement", "node drain", "hibernation"])
def test_script_in_flight_to_a_stopping_primary_is_retried(placement, cause):
    async def use(system, driver):
        (database,) = await populated(system, driver, shop=placement)
        tasks = before_fence(system, driver, lambda: script(database, 1, None))
        if cause == "placement":
            await move(system, driver)
        elif cause == "node drain":
            await ask(driver, StartDrain(NODE))
            await drained(driver)
        else:
            await hibernate(system, driver, "shop")
        await tasks[0]
        assert await rows(database) == [1]

    used(use)


def test_backlog_of_scripts_does_not_prevent_a_move():
    async def use(system, driver):
        database = await created(driver, "shop", placement="dedicated")
        system.service(PRIMARY)._dispatcher.writer._start_queued_jobs = lambda: (
            None
        )  # its queue never advances
        scripts = asyncio.gather(*(script(database, number, None) for number in range(5)))
        await asyncio.sleep(0.1)
        async with asyncio.timeout(10):
            await move(system, driver)
        await scripts
        assert await rows(database) == [*range(5)]

    used(use)


def test_script_in_flight_at_a_crash_is_not_retried():
    async def use(system, driver):
        database = await created(driver, "shop", placement="dedicated")
        position = (primary := system.service(PRIMARY)).position
        primary._dispatcher._send_held_response = lambda *arguments: None
        running = asyncio.create_task(script(database, 1, None))
        await until(lambda: primary.position != position)
        system.kill(PRIMARY)
        with pytest.raises(OutcomeUnknown):
            await running
        assert await rows(database) == [1]

    used(use)


@pytest.mark.parametrize("request_", ["import", "restore"])
def test_request_outlasts_a_move_that_is_abandoned(request_, tmp_path):
    async def use(system, driver):
        database = await created(driver, "shop", placement="shared")
        session = database.with_session()
        await insert(session, 1)
        primary = system.service(PRIMARY)
        drains = []

        def drain_during(owner, method):
            """Make the primary reject requests for a second, from just before it gets this one."""
            original = getattr(owner, method)

            async def draining(*arguments):
                if not drains:
                    drains.append(1)
                    primary._dispatcher.rejects_queries_until = system.loop.now + 1
                return await original(*arguments)

            setattr(owner, method, draining)

        if request_ == "import":
            drain_during(imports.ImportRequestHandler, "_run_import")
            await import_file(database, 2, tmp_path)
        else:
            await insert(database, 2)
            drain_during(primary, "restore")
            await database.restore(session.bookmark)
        assert drains
        assert await rows(database) == ([1, 2] if request_ == "import" else [1])

    used(use)


def test_move_waits_for_the_checksum_of_an_import(tmp_path):
    async def use(system, driver):
        database = await created(driver, "shop", placement="dedicated")
        compare, comparing = imports.FileImport.verify_digest, asyncio.Event()

        async def slowly(self, digest):
            comparing.set()
            await asyncio.sleep(1)
            await compare(self, digest)

        imports.FileImport.verify_digest = slowly
        running = asyncio.create_task(import_file(database, 1, tmp_path))
        await comparing.wait()
        await move(system, driver)
        await running
        assert await rows(database) == [1]

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("request_", [import_file, export])
def test_long_transfer_starts_again_after_a_move(request_, tmp_path):
    async def use(system, driver):
        database = await created(driver, "shop", placement="dedicated")
        ask_way = TransferRequestSender.send_read_only_request

        async def opened_slowly(way, request, kind):
            reply, TransferRequestSender.send_read_only_request = await ask_way(way, request, kind), ask_way
            await asyncio.sleep(1.5 * database.seconds)
            await move(system, driver)
            return reply

        TransferRequestSender.send_read_only_request = opened_slowly
        await request_(database, 1, tmp_path)
        assert await rows(database) == [1]

    used(use)


def test_primary_that_is_drained_before_it_opens_admits_nothing():
    async def use(system, driver):
        database = await created(driver, "shop", placement="dedicated")
        old = system.service(PRIMARY)
        system.kill(PRIMARY)
        await until(lambda: system.service(PRIMARY) not in (None, old))
        assert system.service(PRIMARY)._dispatcher is None
        assert await driver.peers.call(PRIMARY, "drain_queries", 1.0)
        running = asyncio.create_task(script(database, 1, None))
        await asyncio.sleep(10)
        assert system.service(PRIMARY)._dispatcher is not None
        assert not running.done()
        await move(system, driver)
        await running

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("obstacle", ["cursor", "transaction"])
def test_scripts_survive_a_node_drain_that_cannot_wait(obstacle):
    async def use(system, driver):
        limits.CURSOR_BATCH_BYTES, limits.CURSOR_FREE_BYTES, limits.DRAIN_TRANSACTION_SECONDS = 256, 0, 1.0
        (database,) = await populated(system, driver, shop="shared")
        system.network.delay = (0.005, 0.02)

        async def transact():
            async with database.transaction() as transaction:
                while True:
                    await transaction.execute("SELECT 1")
                    await asyncio.sleep(1)

        async def obstruct():
            if obstacle == "cursor":
                numbers = (
                    "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 99) SELECT n FROM c"
                )
                async with await database.prepare(numbers).stream():
                    await drained(driver)
                return
            with pytest.raises(TransactionLost):
                await transact()

        async with requesting(script, database, None):
            await asyncio.gather(ask(driver, StartDrain(NODE)), obstruct())
            await drained(driver)

    used(use)


def test_node_drain_waits_for_a_running_import(tmp_path):
    async def use(system, driver):
        (database,) = await populated(system, driver, shop="dedicated")
        load = ImportJob.run

        def slowly(*arguments):
            system.loop.park(5 * limits.DRAIN_TRANSACTION_SECONDS)
            return load(*arguments)

        ImportJob.run = slowly
        running = asyncio.create_task(import_file(database, 1, tmp_path))
        await asyncio.sleep(1)
        await ask(driver, StartDrain(NODE))
        with pytest.raises(DrainIncomplete, match="waits for a running script, import or restore"):
            await drained(driver, seconds=4 * limits.DRAIN_TRANSACTION_SECONDS)
        await running
        await drained(driver)
        assert await rows(database) == [1]

    used(use)


async def read_the_past(database, bookmark):
    assert await rows(await database.at(bookmark)) == [1]


async def read_at_a_time(database, _):
    assert await rows(await database.at(datetime.fromtimestamp(wall_seconds(), UTC))) == [1, 2]


async def span(database, bookmark):
    assert (await database.span()).newest > bookmark


async def fork(database, bookmark):
    assert await rows(await database.fork("copy", bookmark)) == [1]


async def verify(database, _):
    assert not (await database.verify()).problems


async def restore(database, bookmark):
    undo = (await database.restore(bookmark)).undo
    assert (await rows(database), await rows(await database.at(undo))) == ([1], [1, 2])


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("request_", [read_the_past, read_at_a_time, span, fork, verify, restore])
@pytest.mark.parametrize("event", ["crash", "move"])
@pytest.mark.parametrize("placement", ["shared", "dedicated"])
def test_request_that_waits_for_cold_storage_continues_at_the_next_primary(request_, event, placement):
    async def use(system, driver):
        database = await created(driver, "shop", placement=placement)
        session, old = database.with_session(), system.service(PRIMARY)
        old.archive_manager._uploader.schedule.begin_due_upload_action = lambda _: None
        old.archive_manager._uploader.schedule.next_attempt_at = lambda: None
        await insert(session, 1)
        await insert(database, 2)
        running = asyncio.create_task(request_(database, session.bookmark))
        await asyncio.sleep(1)
        assert not running.done()
        if event == "crash":
            system.kill(system.find(PRIMARY)[0].name)
        else:  # a forced drain leaves such requests running
            old.drain_queries = lambda *_: asyncio.sleep(0, True)
            await move(system, driver)
        async with asyncio.timeout(25):
            await running

    used(use)


def test_long_verification_continues_after_a_crash():
    async def use(system, driver):
        database = await created(driver, "shop", placement="dedicated")
        system.service(PRIMARY).time_travel.verify_restore = lambda: asyncio.sleep(1000)
        running = asyncio.create_task(verify(database, None))
        await asyncio.sleep(limits.ACTOR_START_TIMEOUT_SECONDS + 1)
        system.kill(PRIMARY)
        await running

    used(use)


@pytest.mark.parametrize("moment", ["download", "commit"])
def test_restore_in_flight_at_a_crash_applies_once(moment):
    async def use(system, driver):
        database = await created(driver, "shop", placement="dedicated")
        await insert(database, 1)
        bookmark = (await database.span()).newest
        await insert(database, 2)
        primary, reached = system.service(PRIMARY), asyncio.Event()
        send = primary._dispatcher._send_held_response
        if moment == "download":
            primary.archive_manager.rewind = lambda *_: reached.set() or asyncio.sleep(1000)
        else:
            primary._dispatcher._send_held_response = lambda job, *rest: (
                reached.set() if isinstance(job, RestoreJob) else send(job, *rest)
            )
        running = asyncio.create_task(restore(database, bookmark))
        await reached.wait()
        system.kill(PRIMARY)
        await running

    used(use)


def test_upload_of_many_parts_starts_again_after_a_move(tmp_path, monkeypatch):
    """One part fails while the client is still reading others, which it then cancels."""
    monkeypatch.setattr(limits, "TRANSFER_PART_BYTES", 4)

    async def use(system, driver):
        database = await created(driver, "shop", placement="shared")
        read, old = importing._read_upload_part, system.service(PRIMARY)

        def slowly(path, offset):
            if system.service(PRIMARY) is old:
                system.loop.park(30 if offset else 15)
            return read(path, offset)

        monkeypatch.setattr(importing, "_read_upload_part", slowly)
        running = asyncio.create_task(import_file(database, 1, tmp_path))
        await asyncio.sleep(1)
        await move(system, driver)
        await running
        assert await rows(database) == [1]

    used(use)


def test_import_starts_again_if_its_primary_stops_during_the_upload(tmp_path):
    async def use(system, driver):
        database = await created(driver, "shop", placement="shared")
        write = imports.FileImport.write_uploaded_part

        async def interrupted(upload, request):
            imports.FileImport.write_uploaded_part = write
            upload.cancellation_token.cancel()  # as the stop of a primary does
            upload.cancellation_token.raise_if_cancelled_or_expired()

        imports.FileImport.write_uploaded_part = interrupted
        await import_file(database, 1, tmp_path)
        assert await rows(database) == [1]

    used(use)


@pytest.mark.filterwarnings("ignore:Database .* cannot survive")
@pytest.mark.parametrize("placement", ["shared", "dedicated"])
def test_open_cursor_delays_a_move_between_regions_only_briefly(placement):
    async def use(system, driver):
        limits.CURSOR_BATCH_BYTES, limits.CURSOR_FREE_BYTES = 256, 0
        database = await created_in(driver, "shop", LocationRequest())
        await database.move("enam")
        numbers = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT 999) SELECT n FROM c"
        async with await database.prepare(numbers).stream() as stream:
            began = system.loop.now
            async with asyncio.timeout(3 * limits.DRAIN_TRANSACTION_SECONDS):
                await database.move("weur")
            assert system.loop.now - began >= limits.DRAIN_TRANSACTION_SECONDS
            with pytest.raises(CursorLost):
                [batch async for batch in stream]

    used(use, config=Config(placement=placement), resident=True)


def test_export_of_a_table_starts_again_after_a_crash(tmp_path):
    async def use(system, driver):
        limits.CURSOR_BATCH_BYTES, limits.CURSOR_FREE_BYTES = 256, 0
        database = await created(driver, "shop", placement="dedicated")
        await database.execute("CREATE TABLE u (n)")
        await database.executemany("INSERT INTO u VALUES (?)", [[number] for number in range(999)])
        steps = []

        def crash_once(step):
            steps.append(step)
            if len(steps) == 1:
                system.kill(PRIMARY)

        await database.export(tmp_path / "t.csv", table="u", progress=crash_once)
        assert (tmp_path / "t.csv").read_text().split() == ["n", *map(str, range(999))]
        assert [one.name for one in tmp_path.iterdir()] == ["t.csv"]

    used(use)


def test_queued_restore_continues_at_the_next_primary():
    async def use(system, driver):
        database = await created(driver, "shop", placement="shared")
        await insert(database, 1)
        bookmark = (await database.span()).newest
        await insert(database, 2)
        primary, queued = system.service(PRIMARY), asyncio.Event()
        writer = primary._dispatcher.writer
        submit = writer.submit

        def hold_restore(job):
            if isinstance(job, RestoreJob):
                writer._start_queued_jobs = queued.set
            submit(job)

        writer.submit, primary.drain_queries = hold_restore, lambda *_: asyncio.sleep(0, True)
        running = asyncio.create_task(restore(database, bookmark))
        await queued.wait()
        await move(system, driver)
        await running

    used(use)
