"""A write that is sent again to another primary takes effect once. In one process, without Ray."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from pathlib import Path

import pytest
from tests.services.actors.compacting import begin, restarted, run, trimmed
from tests.support.cold_system import ColdSystem, archiving_of
from tests.support.local_system import LocalSystem

from raylite.actors.replica.replica import Replica
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import StatementError
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES, Answer, Query
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection

KEY = b"k" * IDEMPOTENCY_KEY_BYTES
INSERT = "INSERT INTO t VALUES (77) RETURNING n + 1"


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOG_COMPACTION_DELAY_SECONDS", 0.1)


async def send(system: LocalSystem, *, actor: str = "primary:shop", sql: str = INSERT) -> Answer:
    return await system.query(actor, sql, key=KEY)


async def is_there_once(system: LocalSystem, first: Answer) -> None:
    again = await send(system)
    assert again.results == first.results
    assert again.bookmark >= first.bookmark
    count = await system.query("primary:shop", "SELECT count(*) FROM t WHERE n = 77")
    assert count.results[0].rows == [(1,)]


@pytest.mark.slow
def test_the_next_primary_knows_it_whatever_it_begins_with(tmp_path: Path) -> None:
    async def case(system: ColdSystem) -> None:
        primary, _ = await begin(system)
        first = await send(system)
        await is_there_once(system, first)
        for directory in ("primary", "elsewhere"):
            primary = await restarted(system, directory)
            await is_there_once(system, first)
        place = Bookmark.parse(first.bookmark)
        await archiving_of(primary).upload_log_through(place)
        await trimmed(system, place)
        await restarted(system, "with what only cold storage holds")
        await is_there_once(system, first)

    run(tmp_path, case)


def test_a_replica_forwards_it_with_its_key(tmp_path: Path) -> None:
    async def case(system: ColdSystem) -> None:
        await begin(system)
        replica = system.start_replica("weur")
        first = await send(system, actor=replica.name)
        assert first.primary
        await is_there_once(system, first)

    run(tmp_path, case)


@pytest.mark.slow
def test_a_replica_that_has_waited_leaves_the_primary_the_rest_of_the_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waited, left, ask = 0.05, list[float](), Connection.request

    async def never_reached(_replica: Replica, _bookmark: str) -> bool:
        await asyncio.sleep(waited)
        return False

    def not_yet(_replica: Replica, _query: Query) -> None:
        return None

    def note(connection: Connection, payload: WireMessage, seconds: float) -> Awaitable[WireMessage | None]:
        if isinstance(payload, Query):
            left.append(payload.seconds)
        return ask(connection, payload, seconds)

    async def case(system: ColdSystem) -> None:
        await begin(system)
        replica = system.start_replica("weur")
        await system.query(replica.name, "SELECT 1")
        monkeypatch.setattr(Connection, "request", note)
        monkeypatch.setattr(Replica, "_wait_for_bookmark", never_reached)
        monkeypatch.setattr(Replica, "_start_local_read_if_ready", not_yet)
        await send(system, actor=replica.name)

    run(tmp_path, case)
    asked, forwarded = left
    assert 0 < forwarded <= asked - waited


@pytest.mark.slow
def test_what_a_second_attempt_failed_with_stays_so_for_a_late_first(tmp_path: Path) -> None:
    async def case(system: ColdSystem) -> None:
        await begin(system)
        for _ in range(2):
            with pytest.raises(StatementError, match="no such table: u"):
                await system.query("primary:shop", "INSERT INTO u VALUES (1)", key=KEY, repeated=True)
            await system.query("primary:shop", "CREATE TABLE IF NOT EXISTS u (n)")
        with pytest.raises(StatementError, match="no such table: u"):
            await send(system, sql="INSERT INTO u VALUES (1)")

    run(tmp_path, case)
