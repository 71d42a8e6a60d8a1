"""Redirects calls to the standby while it stands in for the registry or the routing actor.

Only Ray's head can give an actor's name to another process. Each client and host therefore keeps a long poll open at
the standby, which also keeps the standby's handle usable without the head (docs/internals/failover.md).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence
from typing import Any, Final

import msgspec

from raylite.policies.backoff import Backoff
from raylite.protocol.errors import Error, Unavailable, Unreachable
from raylite.protocol.operations import Effect
from raylite.protocol.system import REGISTRY_ACTOR_NAME, STANDBY_ACTOR_NAME
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.rpc import (
    ActorMethodCaller,
    actor_display_name,
    is_actor_not_running_error,
    operation_in_call,
    route_calls_through_process,
)
from raylite.runtime.stream.handshake import Endpoint

NOTICE_POLL_SECONDS: Final = 5.0
_CHECK_TIMEOUT_SECONDS: Final = 1.0
_POLL_BACKOFF: Final = Backoff(0.25, 3.0)
_TAKEOVER_REASON: Final = "the actor did not respond, and the standby has taken over"
_READING_METHODS: Final = ("status", "watch")


class StandbyNotice(msgspec.Struct, frozen=True):
    """The actors that the standby stands in for, and where followers, hosts and dedicated actors last listened."""

    version: str = ""
    stands_in_for: tuple[str, ...] = ()
    endpoints: dict[str, Endpoint] = {}


class StandbyLink:
    """One process's knowledge of the standby. Any event loop may use it."""

    def __init__(self, call_process: ActorMethodCaller) -> None:
        self._call = call_process
        self._pending: dict[asyncio.Timeout, tuple[str, asyncio.AbstractEventLoop]] = {}
        self._stale_at = 0.0
        self.notice = StandbyNotice()

    async def follow(self) -> None:
        """Keep `notice` current until cancelled."""
        failures = 0
        while True:
            if await self._fetch_notice(self.notice.version, NOTICE_POLL_SECONDS + _CHECK_TIMEOUT_SECONDS):
                failures = 0
            else:
                await asyncio.sleep(_POLL_BACKOFF.delay_seconds(failures, 1))
                failures += 1

    async def _fetch_notice(self, known_version: str, seconds: float) -> bool:
        try:
            self.notice = await self._call(STANDBY_ACTOR_NAME, "watch", known_version, seconds=seconds)
        except Error:
            # A busy standby can be late for a long poll. The next poll has no version, so it is answered at once.
            actors = self.notice.stands_in_for if known_version else ()
            self.notice = StandbyNotice("", actors, self.notice.endpoints)
        self._stale_at = boottime() + NOTICE_POLL_SECONDS + _CHECK_TIMEOUT_SECONDS
        if not self.notice.version:
            return False
        for call, (actor, loop) in self._pending.copy().items():
            if actor in self.notice.stands_in_for:
                with contextlib.suppress(RuntimeError):  # the caller's loop has closed
                    loop.call_soon_threadsafe(self._abort, call)
        return True

    async def call(self, actor: str, method: str, /, *arguments: object, seconds: float) -> Any:
        """Call the registry or the routing actor, or the standby in its place.

        After a takeover during the call, a request that is safe to repeat goes to the standby. Any other one fails.
        """
        if (
            actor == REGISTRY_ACTOR_NAME and boottime() >= self._stale_at
        ):  # a command, for example, does not `follow`
            self._stale_at = boottime() + _CHECK_TIMEOUT_SECONDS
            await self._fetch_notice("", min(seconds, _CHECK_TIMEOUT_SECONDS))
        call_standby = route_calls_through_process(self._call, STANDBY_ACTOR_NAME)
        if actor in self.notice.stands_in_for:
            try:
                return await call_standby(actor, method, *arguments, seconds=seconds)
            except Unreachable as error:
                if error.what != actor or not is_actor_not_running_error(error):
                    raise
        try:
            async with self.fail_at_takeover(actor):
                return await self._call(actor, method, *arguments, seconds=seconds)
        except Unreachable as error:
            effect = _effect_of_call(method, arguments)
            if error.reason != _TAKEOVER_REASON or effect is Effect.ACTS_ONCE:
                raise
            interruption = error
        try:
            return await call_standby(actor, method, *arguments, seconds=seconds)
        except Unavailable as error:
            if effect is Effect.READS:
                raise
            raise interruption from error  # the refusal would deny that the first attempt made the change

    @contextlib.asynccontextmanager
    async def fail_at_takeover(self, actor: str) -> AsyncGenerator[None]:
        """Cancel the block and raise `Unreachable` if the standby takes over from `actor`."""
        try:
            async with asyncio.timeout(None) as call:
                self._pending[call] = actor, asyncio.get_running_loop()
                try:
                    yield
                finally:
                    self._pending.pop(call, None)
        except TimeoutError:
            raise Unreachable(actor_display_name(actor), _TAKEOVER_REASON) from None

    def _abort(self, call: asyncio.Timeout) -> None:
        if self._pending.pop(call, None):
            call.reschedule(0)


def _effect_of_call(method: str, arguments: Sequence[object]) -> Effect:
    if operation := operation_in_call(arguments):
        return operation.effect
    return Effect.READS if method in _READING_METHODS else Effect.ACTS_ONCE
