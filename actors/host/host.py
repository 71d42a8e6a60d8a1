"""The host actor, which runs many primaries and replicas in one process (docs/internals/hosts.md)."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Collection, Iterator
from typing import Final

import msgspec

from raylite.actors.host.followers import FollowerMonitor
from raylite.actors.host.guests import GuestSupervisor
from raylite.actors.host.load import BookmarkReporter, LoadSampler
from raylite.actors.host.monitor import GuestMonitor
from raylite.actors.host.uploads import flush_all
from raylite.actors.hosting import ProcessContext
from raylite.actors.platform import machine, threads
from raylite.actors.ports.cluster import ActorEnvironment
from raylite.actors.primary.primary import Primary
from raylite.actors.service.service import Service
from raylite.policies import limits
from raylite.policies.hosting import Assignments, GuestBookmarks, GuestMissing, HostReport
from raylite.policies.status import ActorStatus, QueryInFlight
from raylite.policies.system import Settings

FILE_DESCRIPTORS_PER_GUEST: Final = 16
"""File descriptors that are set aside for each guest."""
GUEST_BUFFER_BUDGET_BYTES: Final = 1 << 30
"""Budget for the guests' replication windows, idempotency keys and bookmark histories."""
_MEMORY_RELEASE_INTERVAL_SECONDS: Final = 10.0
"""Shortest interval at which the memory of closed guests is returned to the operating system."""
_HOST_FILE_DESCRIPTORS: Final = 256
"""File descriptors that a host's process keeps for Ray and for connections."""


class Host(Service):
    """An actor that runs the primaries and replicas that the registry assigns to it. It starts with none.

    Args:
        name: The actor's name.
        region: The region of the host and of its guests.
        settings: The system's settings.
        surroundings: The cluster.
        descriptors: The number of file descriptors that the guests may use. By default the host has its own process.
    """

    def __init__(
        self, name: str, region: str, settings: Settings, surroundings: ActorEnvironment, descriptors: int = 0
    ) -> None:
        super().__init__(name, region, settings, surroundings)
        descriptors = descriptors or machine.here.descriptor_limit() - _HOST_FILE_DESCRIPTORS
        self._capacity = max(1, min(settings.config.host_capacity, descriptors // FILE_DESCRIPTORS_PER_GUEST))
        self._hosting = ProcessContext.shared(self)
        self._report_due_event = asyncio.Event()
        self.guests = GuestSupervisor(self, self._hosting, self._report_due_event.set)
        self._followers = FollowerMonitor(self, self._primaries)
        self._load, self._bookmarks, self._monitor = LoadSampler(), BookmarkReporter(), GuestMonitor()
        self._report_due_event.set()
        self.spawn(self._followers.run())
        self.spawn(self._check_guests())
        self.spawn(self._release_memory())

    async def assign(self, change: Assignments) -> None:
        """Start and stop guests as the registry says. Return once the closed guests have released their directories."""
        await self.guests.assign(change)

    async def report(self, seconds: float, kept: Collection[str] = ()) -> HostReport:
        """Return the host's load and health report after `seconds`, or as soon as the registry must act.

        `kept` names guests that the registry cannot close for now. The list of idle guests leaves them out, because
        they would take the places of others.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._report_due_event.wait()
        self._report_due_event.clear()
        guests = self.guests
        idle, busy = self._load.sample(guests.running(), frozenset(kept))
        return HostReport(
            self._current_capacity(),
            guests.sync_request,
            tuple(guests.stuck),
            idle,
            busy,
            self._followers.silent,
        )

    async def bookmarks(self, source: str, version: int) -> GuestBookmarks:
        """Return the guests' log positions that changed since the earlier response that `source` and `version` name."""
        return self._bookmarks.changes_since(source, version, self.guests.running())

    async def call_guest(self, actor: str, method: str, *arguments: object) -> object:
        """Call a method of the named guest, as Ray would call it on a dedicated actor.

        Return `GuestMissing` if that guest does not run in this host.
        """
        service = await self.guests.wait_for(actor)
        return GuestMissing() if service is None else await getattr(service, method)(*arguments)

    def find_guest(self, actor: str) -> Service | None:
        """Return the running primary or replica with this name, or None."""
        return self.guests.find(actor)

    async def status(self) -> ActorStatus:
        """Return the host's state with the totals and problems of its guests."""
        own = ActorStatus(
            self.name,
            "host",
            self.region,
            os.getpid(),
            "serving",
            databases=len(self.guests),
            capacity=self._capacity,
            problems=self.port_problems(),
            work=msgspec.structs.replace(self.responder.work),
        )
        return self._monitor.summarize(own)

    async def busiest(self, pattern: str, names: Collection[str]) -> list[ActorStatus]:
        """Return the status of the busiest guests that match `pattern`, and of those of the named databases."""
        return await self._monitor.busiest(self.guests.running(), pattern, names)

    async def queries(self) -> list[QueryInFlight]:
        """Return the queries in progress of all guests."""
        return [query for guest in self.guests.running() for query in await guest.queries()]

    async def flush(self) -> dict[str, str]:
        """Upload the committed writes of all running primaries. Return the reasons for failures, by guest."""
        return await flush_all(self._primaries())

    def fence(self) -> None:
        """Stop serving at once, in the host and in all its guests."""
        self.guests.fence()
        super().fence()

    async def stop(self) -> None:
        """Stop the guests while they can still release their leases, then the host."""
        await self.guests.stop()
        await super().stop()
        await self._hosting.stop()

    def _current_capacity(self) -> int:
        """Return how many guests the host can hold.

        The number is reduced while the guests' buffers exceed their budget, so that idle guests hibernate.
        """
        buffer_bytes = sum(one.memory_bytes for one in self.guests.running())
        if buffer_bytes <= GUEST_BUFFER_BUDGET_BYTES:
            return self._capacity
        return max(1, min(self._capacity, len(self.guests) * GUEST_BUFFER_BUDGET_BYTES // buffer_bytes))

    def _primaries(self) -> Iterator[Primary]:
        return (one for one in self.guests.running() if isinstance(one, Primary))

    async def _check_guests(self) -> None:
        while True:
            await asyncio.sleep(limits.METRICS_SECONDS)
            await self._monitor.check(self.guests.running())

    async def _release_memory(self) -> None:
        """Periodically return the memory of closed guests to the operating system.

        glibc keeps freed memory in the arena of the thread that allocated it, and the next guest may use another.
        """
        closed = 0
        while True:
            await asyncio.sleep(_MEMORY_RELEASE_INTERVAL_SECONDS)
            if closed != self.guests.closed:
                closed = self.guests.closed
                await threads.run(machine.here.release_memory)
