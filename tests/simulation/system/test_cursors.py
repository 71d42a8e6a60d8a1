"""Cursors under faults: the output gate, broken connections and a failover."""

from __future__ import annotations

import asyncio

import pytest
from tests.simulation.system.cursor_rows import ALL, EXPECTED, filled
from tests.simulation.system.helpers import core_of, insert, until, used
from tests.simulation.system.system import Driver, System

from raylite.protocol.errors import CursorLost
from raylite.protocol.system import primary_actor_name

pytestmark = pytest.mark.slow


def test_cursor_waits_for_a_quorum_of_the_writes_that_it_has_read() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await filled(driver)
        cursors = system.service(primary_actor_name("shop"))._cursors
        for disk in system.disks.values():
            disk.sync_seconds = 0.5
        commit_index = core_of(system).leader.commit_index
        write = asyncio.create_task(insert(database, 11))
        await until(lambda: commit_index.uncommitted_chunk_count)
        opening = asyncio.create_task(database.prepare(ALL).stream())
        await until(cursors.has_open_cursors)
        assert commit_index.uncommitted_chunk_count, "the statement has read a write that has no quorum"
        async with await opening as stream:
            assert not commit_index.uncommitted_chunk_count
            assert [row async for row in stream.rows()] == [*EXPECTED, (11,)]
        await write

    used(use)


def test_cursor_survives_broken_connections_and_reports_a_failover() -> None:
    async def use(system: System, driver: Driver) -> None:
        database, found = await filled(driver), list[object]()
        cursors = system.service(primary_actor_name("shop"))._cursors
        async for batch in await database.prepare(ALL).stream():
            found += batch
            await asyncio.sleep(system.network.latency())
            system.network.reset(driver.process)
        assert found == EXPECTED
        await until(lambda: not cursors.has_open_cursors() and not [*cursors.batch_file_folder.iterdir()], 90)

        stream = await database.prepare(ALL).stream()
        assert await anext(stream) == EXPECTED[:2]
        system.kill(primary_actor_name("shop"))
        with pytest.raises(CursorLost):
            [batch async for batch in stream]
        assert [row async for row in (await database.prepare(ALL).stream()).rows()] == EXPECTED

    used(use)
