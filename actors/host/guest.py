"""One primary or replica within a host, and the cluster as that service sees it."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable
from pathlib import Path

from raylite.actors.hosting import ProcessContext
from raylite.actors.ports.cluster import ActorEnvironment
from raylite.actors.ports.peers import Peers
from raylite.actors.primary.primary import Primary
from raylite.actors.replica.replica import Replica
from raylite.actors.service.service import Service
from raylite.policies.hosting import GuestConfig, guest_name
from raylite.policies.system import PrimaryConfig

GuestService = Primary | Replica


class GuestState(enum.IntEnum):
    """The states of a guest, in order. A guest that runs again is a new `Guest`."""

    WAITING = enum.auto()
    """The guest is assigned to the host, and has not started."""
    RUNNING = enum.auto()
    STOPPING = enum.auto()
    """The guest is fenced, and its threads may still use its files."""
    STOPPED = enum.auto()
    """The guest has released its directory."""


class Guest:
    """A primary or replica that runs inside a host, from its assignment until it stops.

    Attributes:
        version: The version of the newest assignment that named this guest.
        failures: How many runs in a row ended by themselves before this one.
        service: The service, while it is RUNNING or STOPPING.
        wait_ended_event: Set when the guest starts, or is stopped before it has started.
        stopped: Set in the state STOPPED.
    """

    def __init__(self, config: GuestConfig, version: int, failures: int = 0) -> None:
        self.name, self.config, self.version, self.failures = guest_name(config), config, version, failures
        self.state = GuestState.WAITING
        self.service: GuestService | None = None
        self.started_at = 0.0
        self.wait_ended_event, self.stopped = asyncio.Event(), asyncio.Event()

    def start(
        self, host: Service, hosting: ProcessContext, ended: Callable[[Guest, BaseException | None], None]
    ) -> GuestService:
        """Start the service. `ended` is called when the service crashes, or leaves because it was fenced."""
        surroundings = GuestSurroundings(host.surroundings, lambda error: ended(self, error))
        if isinstance(self.config, PrimaryConfig):
            self.service = Primary(self.config, host.settings, surroundings, hosting)
        else:
            self.service = Replica(self.config, host.settings, surroundings, hosting)
        self.service.responder.join_host(host.responder)
        self.state = GuestState.RUNNING
        self.wait_ended_event.set()
        return self.service

    def fence(self) -> None:
        """Stop serving at once. From here on the service has no effect on other actors."""
        self.state = GuestState.STOPPING
        self.wait_ended_event.set()
        if self.service is not None:
            self.service.fence()

    async def stop(self) -> None:
        """Wait for the fenced service's threads, close its files and release its directory."""
        if self.service is not None:
            await self.service.stop()
        self.state, self.service = GuestState.STOPPED, None
        self.stopped.set()


class GuestSurroundings:
    """The `ActorEnvironment` of a guest. What would end a dedicated actor's process ends only this run of the guest."""

    def __init__(self, host: ActorEnvironment, ended: Callable[[BaseException | None], None]) -> None:
        self._host, self._ended = host, ended

    @property
    def peers(self) -> Peers:
        """The other actors, which all guests of the host share."""
        return self._host.peers

    def host(self) -> str:
        """See `Surroundings.host`."""
        return self._host.host()

    async def ensure_spare_worker(self, mark: Path) -> None:
        """Do nothing, because a guest's successor needs no new process."""

    def set_gauge(self, name: str, value: float, **tags: str) -> None:
        """Do nothing, because the host reports the totals of its guests."""

    def start_log_file(self, folder: Path, actor: str) -> None:
        """Do nothing, because the host has opened the log."""

    def leave(self) -> None:
        """End this run of the guest."""
        self._ended(None)

    def exit(self) -> None:
        """End this run of the guest."""
        self._ended(None)

    def crash(self, error: BaseException) -> None:
        """End this run of the guest. The service is fenced when this method returns."""
        self._ended(error)
