"""Streams that are cut, at the side where bytes arrive: held until the cut is over, or the connection ends."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import Any

from tests.chaos.rules import Cut, World

from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.runtime.stream.connection import Connection
from raylite.runtime.stream.handshake import Endpoint, Identity
from raylite.runtime.stream.server import connect

Dial = Callable[..., Awaitable[Connection]]


def wrong_connection(world: World, kind: type = Connection) -> type:
    """The class to have in the place of `Connection`, or of `MultiplexedSocket`."""

    class Here(kind):
        """What arrives while a cut lasts is taken after it, in order, as TCP would have it; so is the end."""

        _held: deque[bytes]
        _ended: Exception | None
        _has_ended: bool

        def data_received(self, data: bytes) -> None:
            held = self._queue()
            held.append(data)
            if len(held) == 1:
                self._take_held()

        def connection_lost(self, exc: Exception | None) -> None:
            if self._queue() and self.is_open:
                self._has_ended, self._ended = True, exc
            else:
                super().connection_lost(exc)

        def _queue(self) -> deque[bytes]:
            if not hasattr(self, "_held"):
                self._held, self._ended, self._has_ended = deque(), None, False
            return self._held

        def _take_held(self) -> None:
            """Hands on what is held, unless a cut lasts; looks again when that is over."""
            while self._held and self.is_open:
                cut = world.cut(self.peer.actor_name, world.me)
                if cut is not None and not cut.breaks:
                    asyncio.get_running_loop().call_later(cut.until - time.monotonic(), self._take_held)
                    return
                if cut is not None:
                    self.abort("a campaign cut it")
                    break
                with (
                    suppress(RuntimeError) if self._has_ended else nullcontext()
                ):  # no answer goes there any more
                    super().data_received(self._held[0])
                self._held.popleft()
            self._held.clear()
            if self._has_ended:
                self._has_ended = False
                super().connection_lost(self._ended)

    return Here


def dialling(world: World, connect: Dial = connect) -> Dial:
    """The function to have in the place of `connect`: through a cut nobody gets a hello."""

    async def dial(identity: Identity, endpoint: Endpoint, *arguments: Any, **others: Any) -> Connection:
        until = time.monotonic() + others.get("seconds", limits.CONNECT_TIMEOUT_SECONDS)
        while (cut := _between(world, endpoint.host_actor or endpoint.actor)) is not None:
            if cut.breaks or cut.until > until:
                await asyncio.sleep(0 if cut.breaks else until - time.monotonic())
                raise Unreachable(str(endpoint), "a campaign cut it")
            await asyncio.sleep(cut.until - time.monotonic())
        return await connect(identity, endpoint, *arguments, **others)

    return dial


def _between(world: World, actor: str) -> Cut | None:
    """A hello needs both ways."""
    return world.cut(world.me, actor) or world.cut(actor, world.me)
