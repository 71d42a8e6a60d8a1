"""Wakes databases on request."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Final

from raylite.actors.registry.databases import Databases
from raylite.actors.registry.followers import Surveyor
from raylite.actors.registry.ports import Cluster
from raylite.actors.registry.reconciler import Reconciler, has_listed_replicas
from raylite.actors.service import Hold, Service
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Error, Overloaded, Unreachable
from raylite.policies.system import primary_name

_WAIT_SECONDS: Final = limits.CALL_SECONDS / 2
"""Time that a wake waits for its turn. The caller gets the reason before its own call times out."""
_WAKES_AT_ONCE: Final = 64
"""Wakes that use the catalogue and the hosts at a time. One group commit holds that many writes."""
_WAITING_WAKES: Final = 10_000

Outcome = asyncio.Future[DatabaseEntry | Error]


class Waking:
    """Wakes databases. A wake goes on if its caller gives up, and concurrent callers share it.

    Only a few dedicated actors start at a time. A hundred starting processes would take the CPU time that the followers
    and the registry need to keep their leases.
    """

    def __init__(
        self, databases: Databases, reconciler: Reconciler, cluster: Cluster, surveyor: Surveyor, hold: Hold
    ) -> None:
        self._databases, self._reconciler, self._cluster = databases, reconciler, cluster
        self._surveyor, self._hold = surveyor, hold
        self._outcomes: dict[str, Outcome] = {}
        self._room = asyncio.Semaphore(_WAKES_AT_ONCE)
        self._starting = 0
        self._turn = asyncio.Condition()

    async def wake(self, name: str, *, briefly: bool = False) -> DatabaseEntry:
        """See `Registry.wake`, and `Reconciler.activation` for `briefly`."""
        if name not in self._outcomes:
            entry, run = self._databases.active(name), self._reconciler.primary_run(name)
            if entry and run and run.is_started:
                return entry
            if len(self._outcomes) >= _WAITING_WAKES:
                raise Overloaded(f"{_WAITING_WAKES:,} databases are waiting to wake.", _WAITING_WAKES)
            self._outcomes[name] = asyncio.get_running_loop().create_future()
            self._hold(self._wake(name, self._outcomes[name], briefly=briefly))
        outcome = await asyncio.shield(self._outcomes[name])
        if isinstance(outcome, Error):
            raise outcome
        return outcome

    async def width(self) -> int:
        """Return the number of dedicated databases that may start at a time."""
        return limits.WOKEN_AT_ONCE * max(1, len(await self._surveyor.nodes(cached=True)))

    async def _wake(self, name: str, outcome: Outcome, *, briefly: bool) -> None:
        def finish(result: DatabaseEntry | Error) -> None:
            if not outcome.done():
                del self._outcomes[name]
                outcome.set_result(result)

        try:
            async with contextlib.AsyncExitStack() as turn:
                entry, is_woken = await self._start_primary(name, turn, briefly=briefly)
                finish(entry)
                if not is_woken:
                    return
                if entry.host:
                    if has_listed_replicas(entry):
                        self._reconciler.schedule(name)
                    return
                await self._until_up(limits.START_SECONDS / 2, primary_name(name))
            await self._start_replicas(entry)
        except Error as error:
            finish(error)
        finally:
            finish(Unreachable("the registry", "it stopped before the database was awake"))

    async def _start_primary(
        self, name: str, turn: contextlib.AsyncExitStack, *, briefly: bool
    ) -> tuple[DatabaseEntry, bool]:
        """Return the active entry, and whether this call woke the database. A dedicated one takes a `turn`."""
        async with self._databases.locked(name):
            if entry := self._databases.active(
                name
            ):  # the caller should learn why the primary does not start
                await self._reconciler.reconcile(name, replicas=False)
                return entry, False
            async with self._room:
                entry = await self._databases.get(name)
            async with self._reconciler.activation(entry, briefly=briefly) as active:
                if not active.host:
                    await turn.enter_async_context(self._turn_to_start(primary_name(name), _WAIT_SECONDS))
                async with self._room:
                    entry = await self._databases.commit(active)
            await self._reconciler.reconcile(name, replicas=False)
            return entry, True

    async def _start_replicas(self, entry: DatabaseEntry) -> None:
        """Start dedicated replicas after their primary, because starting processes delay each other."""
        try:
            async with self._turn_to_start(f"database {entry.name!r}", limits.START_SECONDS):
                async with self._databases.locked(entry.name):
                    await self._reconciler.reconcile(entry.name)
                await self._until_up(limits.CALL_SECONDS, *(one.actor for one in entry.route.replicas))
        except Error:
            self._reconciler.schedule(entry.name)

    async def _until_up(self, seconds: float, *actors: str) -> None:
        waits = (self._cluster.actor(Service, one, seconds=seconds).up() for one in actors)
        await asyncio.gather(*waits, return_exceptions=True)

    @contextlib.asynccontextmanager
    async def _turn_to_start(self, what: str, seconds: float) -> AsyncGenerator[None]:
        width = await self.width()
        async with self._turn:
            try:
                async with asyncio.timeout(seconds):
                    await self._turn.wait_for(lambda: self._starting < width)
            except TimeoutError:
                reason = (
                    f"timed out after {seconds:g} s waiting for other databases to wake from hibernation "
                    f"({self._starting} in progress)"
                )
                raise Unreachable(what, reason) from None
            self._starting += 1
        try:
            yield
        finally:
            self._starting -= 1
            async with self._turn:
                self._turn.notify_all()
