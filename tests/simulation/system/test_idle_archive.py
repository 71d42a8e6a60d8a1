"""The cold-storage requests of a database that is idle, or only woken briefly."""

from __future__ import annotations

import asyncio

import pytest
from tests.simulation.system.helpers import core_of, insert, rows, used
from tests.simulation.system.workload import prepared

from raylite.actors.cold.retention import RetentionPass
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.system import primary_actor_name

pytestmark = pytest.mark.slow

PRIMARY = primary_actor_name("shop")


def record_requests(system):
    """Return a list that receives each request for the objects of "shop"."""
    requests, database_id = [], core_of(system).database_id
    for operation in ("put", "read", "list", "delete"):
        send = getattr(system.bucket, operation)

        def recorded(name, *rest, operation=operation, send=send, **options):
            if database_id in name:
                requests.append(operation)
            return send(name, *rest, **options)

        setattr(system.bucket, operation, recorded)
    return requests


def test_idle_database_sends_no_request_and_a_restart_puts_one_object():
    async def use(system, driver):
        limits.DRILL_SECONDS, limits.COLD_SNAPSHOT_CHECK_SECONDS = 1e9, 1.0
        database = await prepared(driver, "shop")
        await insert(database, 1)
        await database.span()
        await asyncio.sleep(3)
        assert system.actors[PRIMARY].service.archive_manager._backlog_timer is None
        requests = record_requests(system)
        await asyncio.sleep(12)
        assert requests == []

        system.kill(PRIMARY)
        assert await rows(database) == [1]
        await asyncio.sleep(12)
        assert requests.count("put") == 1
        assert len(requests) <= 6  # an inspection and an upload, but no sweep

    used(use)


def test_overdue_sweep_runs_once_after_a_restart():
    async def use(system, driver):
        limits.DRILL_SECONDS = 1e9
        database = await prepared(driver, "shop")
        await database.span()
        database_id, sweep, swept = core_of(system).database_id, RetentionPass.delete_expired_history, []
        RetentionPass.delete_expired_history = lambda self: (
            swept.append(self._archive.database_id) or sweep(self)
        )
        for node in system.nodes.values():
            node.wall_us = 3 * 86_400 * 10**6
        for _ in range(2):
            system.kill(PRIMARY)
            await rows(database)
            await asyncio.sleep(3)
            assert swept.count(database_id) == 1

    used(use)


def test_steadily_written_database_sends_little_more_than_its_uploads():
    async def use(system, driver):
        limits.DRILL_SECONDS, limits.UPLOADS_BEFORE_MERGE = 1e9, 32
        database = await prepared(driver, "shop")
        await database.span()
        await asyncio.sleep(5)
        requests = record_requests(system)
        for number in range(40):
            await insert(database, number)
            await asyncio.sleep(1.5)
        assert 40 <= requests.count("put") + requests.count("list") <= 45
        assert requests.count("delete") >= 30

    used(use, config=Config(upload_seconds=0))
