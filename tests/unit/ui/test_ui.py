"""What the page makes of a system, without a browser."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NoReturn

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from raylite.client.monitoring.system import SystemStatus
from raylite.protocol.errors import Unreachable
from raylite.protocol.status import ActorStatus, Work
from raylite.ui.monitor import SystemMonitor, query_load_chart_series
from raylite.ui.serving import ACCESS_KEY_COOKIE_NAME, AccessKeyMiddleware


def status(*queries: int, problems: Sequence[str] = ()) -> SystemStatus:
    copies = [
        ActorStatus(
            "primary:shop", "primary", "enam", 1, "open", problems=tuple(problems), work=Work(queries[0])
        ),
        ActorStatus("replica:shop:weur", "replica", "weur", 2, "serving", work=Work(queries[1])),
    ]
    return SystemStatus(tuple(copies), (), 1)


def test_monitor_records_problems_and_the_rates_of_each_copy() -> None:
    answers: list[SystemStatus | Unreachable] = [
        status(0, 0),
        Unreachable("registry", "it is failing over"),
        status(10, 30, problems=["it is full"]),
    ]

    def ask() -> SystemStatus:
        answer = answers.pop(0)
        if isinstance(answer, SystemStatus):
            return answer
        raise answer

    async def body() -> None:
        monitor = SystemMonitor(ask)
        await monitor.poll_once()
        assert not monitor.query_load_history
        await monitor.poll_once()
        assert "failing over" in monitor.problems[0]
        await monitor.poll_once()
        assert monitor.problems == ["primary:shop: it is full"]
        lines = query_load_chart_series(
            monitor.query_load_history, "shop", lambda one: one.queries_per_second
        )
        assert list(lines) == ["enam primary", "weur replica"]
        assert lines["weur replica"][0][1] == pytest.approx(3 * lines["enam primary"][0][1], rel=0.01)

    asyncio.run(body())


def test_only_who_has_the_key_is_let_in() -> None:
    app = FastAPI()
    app.add_api_route("/", lambda: "hello")
    app.add_middleware(AccessKeyMiddleware, key="secret")
    with TestClient(app) as stranger:
        assert stranger.get("/").status_code == 403
        assert stranger.get("/?key=guessed").status_code == 403
        assert (
            stranger.get("/", headers={"cookie": f"{ACCESS_KEY_COOKIE_NAME}-80=guessed"}).status_code == 403
        )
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
