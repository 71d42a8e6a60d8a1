"""Cold storage outages and gaps, and the timestamps that time travel relies on."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

import pytest
from tests.simulation.system import defects
from tests.simulation.system.checker import checker
from tests.simulation.system.helpers import (
    core_of,
    insert,
    played,
    rows,
    uploaded,
    used,
)
from tests.simulation.system.mutation import Defect, mutation_test
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors.cold.object_store import translate_error
from raylite.protocol import limits
from raylite.protocol.errors import (
    NotAllowed,
    Overloaded,
    Unreachable,
)
from raylite.protocol.system import primary_actor_name

pytestmark = pytest.mark.slow


def test_queries_continue_during_verification() -> None:
    async def use(system: System, driver: Driver) -> None:
        limits.WAL_PAUSE_BYTES, limits.WAL_CHECKPOINT_BYTES = 64 << 10, 16 << 10
        database = await prepared(driver, "shop")
        await insert(database, 0)
        system.bucket.seconds = 20.0
        verifying = asyncio.create_task(database.verify())
        for number in range(1, 60):
            began = system.loop.now
            with checker("writes are not paused", Overloaded):
                await insert(database, number)
            assert await rows(database)
            assert system.loop.now - began < 1.0
        system.bucket.seconds = 0.02
        assert not (await verifying).problems

    used(use)


def test_replica_starts_while_cold_storage_denies_access() -> None:
    async def scenario(system: System) -> None:
        driver = system.driver("client", "weur")

        async def use() -> None:
            system.bucket.error = NotAllowed("Reading the bucket", "Renew the credentials.")
            database = await prepared(driver, "shop")
            await insert(database, 1)
            session = database.with_session()
            with checker("a replica serves", TimeoutError):
                async with asyncio.timeout(30):
                    while (await session.prepare("SELECT n FROM t").all()).meta.served_by_primary:
                        await asyncio.sleep(0.1)
            assert not system.crashes

        await driver.start(use())

    played(scenario)


def test_uploads_resume_from_a_snapshot_after_a_gap() -> None:
    """The followers have trimmed the lost entries. Without a snapshot, uploads and then writes would stop."""

    async def use(system: System, driver: Driver) -> None:
        limits.WAL_CHECKPOINT_BYTES = 1
        database = await prepared(driver, "shop")
        for number in range(3):
            await insert(database, number)
            await database.span()  # has it uploaded: a segment each
        await asyncio.sleep(limits.LOG_COMPACTION_DELAY_SECONDS + 5)
        segments = [one for one in system.bucket.objects if f"{core_of(system).database_id}/log/" in one]
        del system.bucket.objects[sorted(segments)[-2]]
        system.kill(primary_actor_name("shop"))
        await insert(database, 3)
        verified = await database.verify()
        assert verified.bookmark
        system.power_off(system.actors[primary_actor_name("shop")].node.name)
        assert await rows(database) == [0, 1, 2, 3]

    used(use)


def test_wrong_primary_clock_does_not_change_timestamps() -> None:
    """An entry dated an hour ahead would be missing from time travel for that hour."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        states: list[tuple[float, list[int]]] = []
        for number, hours in enumerate((0, 1, 0, -1, 0, 1, 0)):
            node = system.actors[primary_actor_name("shop")].node
            node.wall_us = hours * 3_600_000_000
            if number > 3:  # the next primary begins with a wrong clock
                system.kill(primary_actor_name("shop"))
            await insert(database, number)
            await asyncio.sleep(10)
            node.wall_us = 0
            states.append((system.machine.wall_us() / 1e6, await rows(database)))
            await asyncio.sleep(10)
        for when, there in states:
            past = await database.at(datetime.fromtimestamp(when, UTC))
            with checker("timestamps"):
                assert [
                    int(str(row[0])) for row in await past.prepare("SELECT n FROM t ORDER BY n").raw()
                ] == there

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("hours", [2, -2])
def test_timestamps_recover_when_a_shared_clock_is_corrected(hours: int) -> None:
    """On a single machine, a primary can start while every clock is wrong."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")

        def set_clocks(wrong_by: int) -> None:
            for node in system.nodes.values():
                node.wall_us = wrong_by * 3_600_000_000

        async def use() -> None:
            database = await prepared(driver, "shop")
            await insert(database, 0)
            await asyncio.sleep(30)
            states = [(system.machine.wall_us() / 1e6, [0])]
            await asyncio.sleep(30)
            set_clocks(hours)
            system.kill(primary_actor_name("shop"))
            await insert(database, 1)
            set_clocks(0)
            await asyncio.sleep(30)
            for number in range(2, 6):
                await insert(database, number)
                await asyncio.sleep(10)
                states.append((system.machine.wall_us() / 1e6, await rows(database)))
                await asyncio.sleep(10)
            for when, there in [*states[1:], *(states[:1] if hours > 0 else [])]:
                past = await database.at(datetime.fromtimestamp(when, UTC))
                assert await rows(past) == there

        await driver.start(use())

    played(scenario)


@pytest.mark.slow
def test_segment_that_the_store_has_damaged_is_found_by_the_merge_and_repaired():
    async def use(system, driver):
        limits.DRILL_SECONDS, limits.COLD_SNAPSHOT_CHECK_SECONDS = 1e9, 1.0
        database = await prepared(driver, "shop")
        await uploaded(database, range(2))
        name = max(one for one in system.bucket.objects if f"{database._executor.database_id}/log/" in one)
        data, written_at = system.bucket.objects[name]
        system.bucket.objects[name] = data[:-40] + bytes(40), written_at
        await uploaded(database, range(2, 7))
        await asyncio.sleep(15)
        assert not (await database.verify()).problems
        assert not system.service("primary:shop").archive_manager.upload_state().failure_reason

    used(use)


@pytest.mark.slow
def test_restore_whose_download_fails_has_a_known_outcome():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        bookmark = (await database.span()).newest
        await uploaded(database, [1])

        async def download(*_):
            raise translate_error("s3://bucket", OSError("connection reset"))

        system.service("primary:shop").archive_manager.rewind = download
        with pytest.raises(Unreachable, match="connection reset"):
            await database.restore(bookmark)

    used(use)


test_it_is_noticed_that = mutation_test(
    Defect(
        "entries are dated by a clock that steps",
        defects.dates_by_its_clock,
        test_wrong_primary_clock_does_not_change_timestamps,
        "timestamps",
    ),
    Defect(
        "a snapshot is held while cold storage is waited for",
        defects.holds_snapshots_for_long,
        test_queries_continue_during_verification,
        "writes are not paused",
    ),
    Defect(
        "a replica cannot start while cold storage refuses access",
        defects.needs_cold_storage,
        test_replica_starts_while_cold_storage_denies_access,
        "a replica serves",
    ),
)
