"""Links to actors that are there, and end each connection at once."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, cast

import pytest
from tests.support import virtual_loop

from raylite.actors.service.links import RECONNECT_BACKOFF, ReconnectingActorLink
from raylite.actors.service.service import ActorService


class Refused:
    """A connection that the other side has ended."""

    def __init__(self) -> None:
        self.close_reason_future = asyncio.get_running_loop().create_future()
        self.close_reason_future.set_result("it is not the primary, or not yet")

    def close(self) -> None:
        """It is."""


class Dialling:
    """A service of which only the dials matter."""

    def __init__(self) -> None:
        self.dials = 0

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return asyncio.create_task(work)

    async def dial(self, _actor: str, _handler: object) -> Refused:
        self.dials += 1
        await asyncio.sleep(0)
        return Refused()


@pytest.mark.slow
def test_an_actor_that_refuses_is_not_dialled_again_without_a_pause() -> None:
    async def body() -> None:
        service, waits = Dialling(), 8
        link = ReconnectingActorLink(
            cast(ActorService, service),
            "primary:shop",
            on_up=lambda _: None,
            on_down=lambda: None,
            handler=lambda _connection, _payload: None,
        )
        began = asyncio.get_running_loop().time()
        await asyncio.sleep(waits * RECONNECT_BACKOFF.first_delay_seconds)
        took = asyncio.get_running_loop().time() - began
        link.close()
        assert 1 <= service.dials <= 1 + took / (RECONNECT_BACKOFF.first_delay_seconds / 2)

    asyncio.run(body())


def test_on_demand_link_dials_only_when_wanted() -> None:
    async def body() -> None:
        service = Dialling()
        link = ReconnectingActorLink(
            cast(ActorService, service),
            "follower:0",
            on_up=lambda _: None,
            on_down=lambda: None,
            handler=lambda _connection, _payload: None,
            on_demand=True,
        )
        await asyncio.sleep(60)
        assert service.dials == 1
        link.trigger_reconnect_attempt()
        await asyncio.sleep(60)
        assert service.dials == 2
        link.close()
        await asyncio.sleep(0)

    virtual_loop.run(body())
