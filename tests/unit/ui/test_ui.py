"""What the page makes of a system, without a browser."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import NoReturn

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from raylite.client.monitoring.system import SystemStatus
from raylite.protocol.catalogue import DatabaseEntry, DatabasePage, describe_database
from raylite.protocol.errors import Unreachable
from raylite.protocol.patterns import name_matches_glob
from raylite.protocol.status import ActorStatus, LocationStatus, Work
from raylite.ui.monitor import DATABASES_PER_PAGE, SystemMonitor
from raylite.ui.serving import ACCESS_KEY_COOKIE_NAME, AccessKeyMiddleware


def status(*queries: int, problems: Sequence[str] = ()) -> SystemStatus:
    copies = [
        ActorStatus(
            "primary:shop", "primary", "enam", 1, "open", problems=tuple(problems), work=Work(queries[0])
        ),
        ActorStatus("replica:shop:weur", "replica", "weur", 2, "serving", work=Work(queries[1])),
    ]
    return SystemStatus(tuple(copies), (), 1)


def test_what_is_watched_is_rates_by_copy_and_all_databases_asleep_or_not() -> None:
    answers: list[SystemStatus | Unreachable] = [
        status(0, 0),
        Unreachable("registry", "it is failing over"),
        status(10, 30, problems=["it is full"]),
    ]
    known = [entry(name) for name in ("shop", *(f"quiet-{n}" for n in range(2 * DATABASES_PER_PAGE)))]

    def ask(names: Sequence[str]) -> SystemStatus:
        answer = answers.pop(0)
        if isinstance(answer, SystemStatus):
            return answer
        raise answer

    async def send(listing) -> DatabasePage:
        found = sorted(
            (
                one
                for one in known
                if name_matches_glob(one.name, listing.pattern) and one.name > listing.after
            ),
            key=lambda one: one.name,
        )
        return DatabasePage(
            tuple(describe_database(one, LocationStatus()) for one in found[: listing.limit]), len(found)
        )

    async def body() -> None:
        monitor = SystemMonitor(ask, SimpleNamespace(send=send))
        await monitor.poll_once()
        assert not monitor.query_load_history
        await monitor.poll_once()
        assert "failing over" in monitor.problems[0]
        await monitor.poll_once()
        assert monitor.problems == ["primary:shop: it is full"]
        first = await monitor.list_databases()
        busiest = [load for load, _ in first.rows]
        assert (busiest[0].database, len(busiest)) == ("shop", DATABASES_PER_PAGE + 1)
        assert busiest[0].replica_query_fraction == pytest.approx(0.75)
        assert [(one.database, place) for one, place in (await monitor.list_databases("quiet-399")).rows] == [
            ("quiet-399", "dedicated")
        ]
        second = await monitor.list_databases("", first.next_page_cursor)
        last = await monitor.list_databases("", second.next_page_cursor)
        listed = {load.database for one in (first, second, last) for load, _ in one.rows}
        assert (listed, last.next_page_cursor) == ({one.name for one in known}, "")
        lines = monitor.query_load_chart_series("shop", lambda one: one.queries_per_second)
        assert list(lines) == ["enam primary", "weur replica"]
        assert lines["weur replica"][0][1] == pytest.approx(3 * lines["enam primary"][0][1], rel=0.01)

    asyncio.run(body())


def entry(name: str) -> DatabaseEntry:
    return DatabaseEntry(f"id of {name}", name, None, "enam", (), "disabled", 0)


def test_only_who_has_the_key_is_let_in() -> None:
    app = FastAPI()
    app.add_api_route("/", lambda: "hello")
    app.add_middleware(AccessKeyMiddleware, key="secret")
    with TestClient(app) as stranger:
        assert stranger.get("/").status_code == 403
        assert stranger.get("/?key=guessed").status_code == 403
        assert stranger.get("/", headers={"cookie": f"{ACCESS_KEY_COOKIE_NAME}=guessed"}).status_code == 403
    with TestClient(app) as known:
        assert known.get("/?key=secret").json() == "hello"
        assert known.get("/").json() == "hello"
        cookie = known.get("/?key=secret", follow_redirects=False).headers["set-cookie"]
        assert "HttpOnly" in cookie
        assert "SameSite=strict" in cookie


def test_monitor_reports_an_unexpected_error_and_polls_again() -> None:
    def fail(*_: object) -> NoReturn:
        seen.append(monitor.poll_error)
        raise RuntimeError("broken")

    async def poll_twice() -> None:
        polling = asyncio.create_task(monitor.run())
        while len(seen) < 2 and not polling.done():
            await asyncio.wait([polling], timeout=0.01)
        polling.cancel()

    seen: list[str] = []
    monitor = SystemMonitor(fail, every=0)
    asyncio.run(asyncio.wait_for(poll_twice(), 60))
    assert seen[:2] == ["", "The figures on this page could not be refreshed: RuntimeError('broken')"]
