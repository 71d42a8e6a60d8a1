"""What is under way for a caller of the HTTP API ends when he leaves."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest
from starlette.requests import Request
from starlette.types import Message
from tests.support.router_world import DATABASE, PRIMARY, READ, WRITE, World
from tests.support.virtual_loop import run

from raylite.gateway.http.budget import TICKET_KEY, Budget, Ticket
from raylite.gateway.http.ports import TargetDatabase
from raylite.gateway.http.reading import CancelOnDisconnect, RejectedRequest
from raylite.gateway.http.request_session import HttpRequestDatabaseSession
from raylite.gateway.http.requests import StatementGroup
from raylite.protocol import limits
from raylite.protocol.errors import NoReply, OutcomeUnknown, StorageFull
from raylite.protocol.query import Statement


async def cancel_on_disconnect(request, work):
    with CancelOnDisconnect(request):
        return await work


def test_what_takes_long_is_cancelled_once_its_caller_has_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LONG_QUERY_SECONDS", 0.01)
    messages: list[Message] = [{"type": "http.request"}, {"type": "http.disconnect"}]
    ended: list[str] = []

    async def receive() -> Message:
        return messages.pop(0)

    async def query() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            ended.append("the query")

    async def case() -> None:
        with pytest.raises(RejectedRequest, match="the client disconnected"):
            await cancel_on_disconnect(
                Request({"type": "http", TICKET_KEY: Ticket(Budget().client("a"), "a")}, receive), query()
            )
        assert ended == ["the query"]

    asyncio.run(case())


def test_what_ends_while_its_caller_waits_is_the_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LONG_QUERY_SECONDS", 0.01)

    async def receive() -> Message:
        await asyncio.sleep(60)
        raise AssertionError("nobody says more")

    async def query(seconds: float) -> float:
        await asyncio.sleep(seconds)
        return seconds

    async def case() -> None:
        for seconds in (0.0, 0.05):
            assert (
                await cancel_on_disconnect(
                    Request({"type": "http", TICKET_KEY: Ticket(Budget().client("a"), "a")}, receive),
                    query(seconds),
                )
                == seconds
            )

    asyncio.run(case())


def test_the_request_after_a_write_of_unknown_outcome_asks_the_primary() -> None:
    async def case() -> None:
        world = World()
        target = TargetDatabase(world.router(), DATABASE)
        world.on(PRIMARY, NoReply("it", "the connection ended"), StorageFull("/data", "no space left"))
        first = HttpRequestDatabaseSession(target, "first-unconstrained")
        with pytest.raises(OutcomeUnknown):
            await first.run([StatementGroup((Statement(WRITE),))], Mock())
        await HttpRequestDatabaseSession(target, first.bookmark).run(
            [StatementGroup((Statement(READ),))], Mock()
        )
        assert world.actors == [PRIMARY, PRIMARY, PRIMARY]

    run(case())
