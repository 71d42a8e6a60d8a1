"""The lifecycle of one primary or replica in a shared host, and its interface to the cluster."""

from __future__ import annotations

import asyncio
import enum
import math
from collections.abc import Callable
from functools import cached_property, partial
from pathlib import Path

from raylite.actors.hosting import SharedProcessResources
from raylite.actors.primary.hibernation import quiesce_timeout_error
from raylite.actors.primary.primary import Primary
from raylite.actors.primary.sleep import SleepRecord
from raylite.actors.replica.replica import Replica
from raylite.actors.service.service import ActorService
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.protocol import limits
from raylite.protocol.hosting import PrimaryOrReplicaConfig, primary_or_replica_name
from raylite.protocol.system import Node, PrimaryConfig
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.ports.cluster import ActorEnvironment
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.stream.connection import RequestHandler
from raylite.runtime.stream.group import LocalActorConnectionContext

PrimaryOrReplica = Primary | Replica


class HostedActorState(enum.IntEnum):
    """The lifecycle states of a hosted primary or replica. A restart creates a new `HostedActor` object.

    They are in order, except that a primary can alternate between RUNNING and ASLEEP.
    """

    UNOPENED = enum.auto()
    """The host has only the primary's assignment, which the registry must confirm before the primary starts."""
    WAITING_TO_START = enum.auto()
    """The guest starts as soon as it is its turn."""
    RUNNING = enum.auto()
    ASLEEP = enum.auto()
    """The host has only the primary's record and its clients' connections."""
    STOPPING = enum.auto()
    """The guest no longer serves requests, but its threads may still use its files."""
    STOPPED = enum.auto()
    """The guest has released its directory."""


class HostedActor:
    """A primary or replica that runs inside a host actor, from when the registry assigns it until it stops.

    Attributes:
        assignment_version: The version of the newest assignment that named this guest.
        consecutive_failures: How many times in a row the guest crashed or was fenced before this start.
        primary_or_replica: The `Primary` or `Replica` object, while the guest is RUNNING or STOPPING.
        connections: The guest's connections, from the first or from its start. They stay open while it sleeps.
        call_count: The calls through the host that are in progress.
        quiesce_timer: Ends a sleeping or unopened primary that the registry has quiesced. It never runs again.
        assigned_at: The `boottime` of the assignment, from which an unopened primary is idle.
        uploaded_at: The `boottime` at which the followers last proved that an unopened primary needs no upload.
        promised_epoch: The epoch that a quorum has promised to an unopened primary, to fence its predecessors.
    """

    def __init__(self, config: PrimaryOrReplicaConfig, version: int, failures: int = 0) -> None:
        self.name = primary_or_replica_name(config)
        self.config = config
        self.assignment_version = version
        self.consecutive_failures = failures
        self.state = HostedActorState.WAITING_TO_START
        self.primary_or_replica: PrimaryOrReplica | None = None
        self.connections: LocalActorConnectionContext | None = None
        self.call_count = 0
        self.quiesce_timer: asyncio.TimerHandle | None = None
        self.started_at = 0.0
        self.assigned_at = boottime()
        self.uploaded_at = -math.inf
        self.promised_epoch: int | None = None
        self._start_event: asyncio.Event | None = None

    # An event takes 800 bytes, so a sleeper has none.

    @cached_property
    def fencing_lock(self) -> asyncio.Lock:
        """Held while the host asks for `promised_epoch`, because two requests would preempt each other."""
        return asyncio.Lock()

    @cached_property
    def stopped_event(self) -> asyncio.Event:
        """Set in the state STOPPED."""
        return asyncio.Event()

    async def wait_for_start(self, seconds: float) -> None:
        """Wait at most `seconds` until a guest that has not started yet starts or stops."""
        self._start_event = self._start_event or asyncio.Event()
        await wait_for_event(self._start_event, seconds)

    def _end_waits_for_start(self) -> None:
        if self._start_event is not None:
            self._start_event.set()
            self._start_event = None

    @property
    def is_fenced(self) -> bool:
        """Whether the guest has started, and now rejects all requests."""
        return self.connections is not None and self.connections.connections.rejects_incoming_requests

    @property
    def is_in_use(self) -> bool:
        """Whether a call or a request awaits its response."""
        return self.call_count > 0 or (
            self.connections is not None
            and any(one.unanswered_incoming_count for one in self.connections.connections)
        )

    def start(
        self,
        host: ActorService,
        hosting: SharedProcessResources,
        ended: Callable[[HostedActor, BaseException | None], None],
        handler: RequestHandler,
        resumed: tuple[SleepRecord, DatabaseDirectory] | None = None,
    ) -> PrimaryOrReplica:
        """Create and start the primary or replica, or resume a sleeper.

        `ended` is called if it crashes, or exits because it was fenced. `handler` gets the requests on its connections.
        """
        on_ended = partial(ended, self)
        environment = HostedActorEnvironment(host.environment, on_ended)
        service: PrimaryOrReplica
        if isinstance(self.config, PrimaryConfig):
            service = Primary(self.config, host.settings, environment, hosting, resumed)
        else:
            service = Replica(self.config, host.settings, environment, hosting)
        self.connections = self.connections or LocalActorConnectionContext(
            service.identity, handler, on_ended
        )
        service.use_connections(self.connections)
        service.query_responder.share_statistics_with_host_actor(host.query_responder)
        self.primary_or_replica = service
        self.state = HostedActorState.RUNNING
        self._end_waits_for_start()
        return service

    def fall_asleep(self, record: SleepRecord) -> None:
        self.state = HostedActorState.ASLEEP
        self.config = record.config
        self.primary_or_replica = None

    def quiesce(self, end: Callable[[HostedActor, BaseException], None], *, rejects_requests: bool) -> None:
        """Keep a sleeping or unopened primary from running, and call `end` unless the registry closes it in time."""
        if rejects_requests:
            self.reject_requests()
        if self.quiesce_timer is not None:
            self.quiesce_timer.cancel()
        self.quiesce_timer = asyncio.get_running_loop().call_later(
            limits.RESTART_AFTER_QUIESCE_SECONDS, end, self, quiesce_timeout_error(self.name)
        )

    def reject_requests(self) -> None:
        if self.connections is not None:
            self.connections.connections.reject_incoming_requests(self.name)

    def fence(self) -> None:
        """Stop serving at once. From here on the primary or replica has no effect on other actors."""
        self.state = HostedActorState.STOPPING
        self._end_waits_for_start()
        if self.primary_or_replica is not None:
            self.primary_or_replica.fence()
        self.reject_requests()
        if self.quiesce_timer is not None:
            self.quiesce_timer.cancel()

    async def stop(self) -> None:
        """Wait for the primary's or replica's threads, close its files and unlock its directory.

        Call `fence` first.
        """
        if self.primary_or_replica is not None:
            await self.primary_or_replica.stop()
        elif self.connections is not None:
            await self.connections.connections.stop()
        self.state = HostedActorState.STOPPED
        self.primary_or_replica = None
        self.stopped_event.set()


class HostedActorEnvironment:
    """The `ActorEnvironment` of a guest: a primary or replica that runs inside a shared host actor.

    A call that would end a dedicated actor's process stops only this guest. The host actor keeps running.
    """

    def __init__(self, host: ActorEnvironment, ended: Callable[[BaseException | None], None]) -> None:
        self._host_environment = host
        self._on_guest_ended = ended

    @property
    def actor_client(self) -> PeerActorClient:
        """The client for calls to other actors, which all primaries and replicas in the host actor share."""
        return self._host_environment.actor_client

    def node(self) -> Node:
        return self._host_environment.node()

    def node_address(self) -> str:
        return self._host_environment.node_address()

    async def ping_head(self) -> None:
        await self._host_environment.ping_head()

    async def ensure_idle_ray_worker(self, mark: Path) -> None:
        """Do nothing. A hosted primary or replica restarts inside a host actor, so it needs no spare Ray worker."""

    def set_gauge(self, name: str, value: float, **tags: str) -> None:
        """Ignore the metric, because the host actor reports the totals of its primaries and replicas."""

    def start_logging_to_file(self, folder: Path, actor: str) -> None:
        """Do nothing, because a hosted primary or replica writes to its host actor's log file."""

    def request_actor_exit(self) -> None:
        """Stop this hosted primary or replica. The host actor keeps running."""
        self._on_guest_ended(None)

    def exit_actor_now(self) -> None:
        """Stop this hosted primary or replica. The host process does not exit."""
        self._on_guest_ended(None)

    def crash_and_restart_actor(self, error: BaseException) -> None:
        """Stop this hosted primary or replica after a fault. It is fenced by the time this method returns."""
        self._on_guest_ended(error)
