"""Sends a call for a primary or replica to its dedicated actor, or to the host that runs it."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

from raylite.actors.platform.machine import boottime
from raylite.actors.registry.registry import Registry
from raylite.actors.service.rpc import NOT_RUNNING, Call, is_not_running, remote
from raylite.policies import limits
from raylite.policies.errors import Error, Unreachable
from raylite.policies.hosting import GuestMissing, is_copy
from raylite.policies.lru import SqlCache
from raylite.policies.system import REGISTRY

_REMEMBERED_GUESTS: Final = 10_000
_BATCH_SECONDS: Final = 0.1
"""Pause after a batch of lookups, during which the next batch gathers."""


def through_host(call: Call, host: str) -> Call:
    """Return a function that calls the guests of one host. Without a host, return `call`."""

    async def call_guest(
        actor: str, method: str, /, *arguments: object, seconds: float = limits.CALL_SECONDS
    ) -> Any:
        try:
            result = await call(host, "call_guest", actor, method, *arguments, seconds=seconds)
        except Unreachable as error:
            if error.what != host:
                raise
            raise Unreachable(actor, error.reason) from error
        if isinstance(result, GuestMissing):
            raise Unreachable(actor, NOT_RUNNING)
        return result

    return call_guest if host else call


class Locations:
    """Remembers the hosts of guests. `call_process` reaches only actors that have a process of their own."""

    def __init__(self, call_process: Call) -> None:
        self._call_process = call_process
        self._hosts: SqlCache[str] = SqlCache(_REMEMBERED_GUESTS)
        self._pending: dict[str, None] = {}
        self._batch: asyncio.Task[None] | None = None
        self._sending = asyncio.Lock()
        self._sent_at = -_BATCH_SECONDS

    def remember(self, actor: str, host: str) -> None:
        """Record where a primary or replica runs. The host of a dedicated actor is ""."""
        self._hosts.put(actor, host)

    def host_of(self, actor: str) -> str:
        """Return the last known host of a primary or replica, or ""."""
        return self._hosts.get(actor, "")

    async def process_of(self, actor: str, *, refresh: bool) -> str:
        """See `Surroundings.process_of`. Use this method on one event loop only.

        Lookups share calls to the registry. Hundreds of replicas lose their primaries together when a host dies, and
        a call for each would starve the registry.
        """
        if refresh or actor not in self._hosts:
            self._pending[actor] = None
            if self._batch is None:
                self._batch = asyncio.create_task(self._look_up_pending())
            await asyncio.shield(self._batch)
        return self.host_of(actor) or actor

    async def _look_up_pending(self) -> None:
        async with self._sending:
            await asyncio.sleep(self._sent_at + _BATCH_SECONDS - boottime())
            actors, self._pending, self._batch = tuple(self._pending), {}, None
            with contextlib.suppress(Error):  # the last known locations stay
                registry = remote(Registry, self._call_process, REGISTRY, limits.REGISTRY_SECONDS)
                for actor, host in zip(actors, await registry.locate_all(actors), strict=True):
                    self.remember(actor, host)
            self._sent_at = boottime()

    async def call(
        self, actor: str, method: str, /, *arguments: object, seconds: float = limits.CALL_SECONDS
    ) -> Any:
        """Call any actor. The registry is asked only if a primary or replica is not where it was last."""
        known = self.host_of(actor)
        try:
            return await through_host(self._call_process, known)(actor, method, *arguments, seconds=seconds)
        except Unreachable as error:
            if not (is_copy(actor) and is_not_running(error)):
                raise
            try:
                registry = remote(
                    Registry, self._call_process, REGISTRY, min(seconds, limits.REGISTRY_SECONDS)
                )
                host = await registry.locate(actor)
            except Unreachable:
                raise error from None
            if host == known:
                raise
        self.remember(actor, host)
        return await through_host(self._call_process, host)(actor, method, *arguments, seconds=seconds)
