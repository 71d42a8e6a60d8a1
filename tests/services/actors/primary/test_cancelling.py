"""Queries that somebody ends, and queries whose caller has gone."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from tests.services.statements import ENDLESS
from tests.services.system_cases import running
from tests.support.driver import Driver
from tests.support.local_system import LocalSystem

from raylite.actors.service.service import ActorService
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.client.database import AsyncDatabase
from raylite.gateway.http.ports import TargetDatabase
from raylite.gateway.http.request_session import HttpRequestDatabaseSession
from raylite.gateway.http.requests import StatementGroup
from raylite.protocol import limits
from raylite.protocol.errors import Cancelled, PartlyApplied, TransactionLost
from raylite.protocol.query import Query, Statement
from raylite.protocol.status import QueryInFlight
from raylite.router.query.router import Router

FILLED = f"INSERT INTO t (a) {ENDLESS}"

Scenario = Callable[[LocalSystem, AsyncDatabase], Coroutine[object, object, None]]


def run(tmp_path: Path, scenario: Scenario) -> None:
    async def whole() -> None:
        async with running(tmp_path) as system:
            system.start_replica("weur")
            database = Driver(system).database()
            await asyncio.wait_for(scenario(system, database), 30)

    asyncio.run(whole())


async def found(system: LocalSystem) -> tuple[ActorService, QueryInFlight]:
    """A query that has been under way for a while, and who runs it."""
    for _ in itertools.count():
        for service in (*system.surroundings.services.values(),):
            for one in await service.list_running_queries():
                if one.seconds > limits.SLOW_QUERY_THRESHOLD_SECONDS:
                    return service, one
        await asyncio.sleep(0.01)
    raise AssertionError("it looks for ever")


async def gone(system: LocalSystem) -> None:
    """Returns once nothing is under way."""
    while any([await one.list_running_queries() for one in system.surroundings.services.values()]):
        await asyncio.sleep(0.01)


def ended(asked: Callable[[AsyncDatabase], Awaitable[object]], kind: type[Exception]) -> Scenario:
    async def scenario(system: LocalSystem, database: AsyncDatabase) -> None:
        asking = asyncio.ensure_future(asked(database))
        service, one = await found(system)
        assert "WITH RECURSIVE" in one.sql
        await service.cancel_query(one.query_id)
        with pytest.raises(kind, match="cancelled"):
            await asking
        await gone(system)
        assert await database.prepare("SELECT count(*) FROM t").first("count(*)") == int(
            kind is PartlyApplied
        )
        await database.prepare("INSERT INTO t (a) VALUES (1)").run()  # the next query is another one

    return scenario


def test_a_read_is_cancelled(tmp_path: Path) -> None:
    run(tmp_path, ended(lambda database: database.prepare(ENDLESS).all(), Cancelled))


def test_a_read_of_a_session_is_cancelled(tmp_path: Path) -> None:
    run(tmp_path, ended(lambda database: database.with_session().prepare(ENDLESS).all(), Cancelled))


def test_of_a_write_that_is_cancelled_nothing_stays(tmp_path: Path) -> None:
    run(tmp_path, ended(lambda database: database.prepare(FILLED).run(), Cancelled))


def test_of_a_cancelled_script_what_ended_before_stays(tmp_path: Path) -> None:
    script = f"INSERT INTO t (a) VALUES (0); {FILLED}; INSERT INTO t (a) VALUES (2)"
    run(tmp_path, ended(lambda database: database.exec(script), PartlyApplied))


def test_a_transaction_that_waits_for_its_caller_is_shown_and_can_be_ended(tmp_path: Path) -> None:
    """All others wait for it, and were shown alone."""

    async def scenario(system: LocalSystem, database: AsyncDatabase) -> None:
        service = system.surroundings.services["primary:shop"]
        tx = database.transaction()
        await tx.prepare("INSERT INTO t (a) VALUES (?)").bind(1).run()
        (one,) = await service.list_running_queries()
        assert one.sql.endswith("began with) INSERT INTO t (a) VALUES (?)")
        await service.cancel_query(one.query_id)
        with pytest.raises(TransactionLost, match="cancelled"):
            await tx.commit()
        await gone(system)
        assert await database.prepare("SELECT count(*) FROM t").first("count(*)") == 0

    run(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("sql", [ENDLESS, FILLED])
@pytest.mark.parametrize("share", [0.1, 1.2])
def test_a_long_query_ends_when_its_caller_has_gone(tmp_path: Path, sql: str, share: float) -> None:
    """Also if it was no long one yet by then."""

    async def scenario(system: LocalSystem, database: AsyncDatabase) -> None:
        for asks in (database, database.with_session()):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(share * limits.LONG_QUERY_SECONDS):
                    await asks.prepare(sql).all()
            await gone(system)

    run(tmp_path, scenario)


@pytest.mark.slow
def test_no_read_over_http_runs_on_the_writer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some steps of SQLite's take for ever, and nothing interrupts them: `instr` of long texts."""
    runs, texts = PrimaryDatabaseFile.run_query, list[str]()

    def noted(self: PrimaryDatabaseFile, query: Query, *options: Any) -> JobResult:
        texts.extend([one.sql for one in query.statements])
        return runs(self, query, *options)

    monkeypatch.setattr(PrimaryDatabaseFile, "run_query", noted)

    async def scenario(system: LocalSystem, _: AsyncDatabase) -> None:
        driver = Driver(system)
        target = TargetDatabase(Router("shop", "weur", driver, driver), system.database_id)
        for may_write in (True, False):
            reader = HttpRequestDatabaseSession(target, None, may_write=may_write)
            asked = await reader.run([StatementGroup((Statement(f"SELECT {may_write:d} AS a"),))], Mock())
            assert asked.answer.results[0].rows == [(may_write,)]
        assert texts
        assert not [sql for sql in texts if sql.startswith("SELECT")]

    run(tmp_path, scenario)
