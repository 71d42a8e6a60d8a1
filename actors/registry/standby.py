"""The standby actor, which stands in for a lost registry or routing actor until Ray has restarted it.

A takeover starts no process and needs neither Ray's head nor cold storage (docs/internals/failover.md).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from functools import partial
from typing import Any, Final

import msgspec

from raylite.actors.host.guest import HostedActorEnvironment
from raylite.actors.primary.warm_file import check_readiness, update_primary_file
from raylite.actors.registry.registry import Registry
from raylite.actors.registry.supervision.node_watch import NodeWatch
from raylite.actors.registry.supervision.registry_failure import (
    FOLLOWER_PROBE_TIMEOUT_SECONDS,
    has_primary_lease_expired,
)
from raylite.actors.routing.routing import Routing
from raylite.actors.service.service import ActorService
from raylite.actors.storage.disk_probe import DiskProbe
from raylite.policies.failover import Candidate, NodeState, PrimaryReport, decide_failover
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.health import Readiness
from raylite.protocol.hosting import ActorNotHostedReply, is_primary_or_replica
from raylite.protocol.quorum import Member
from raylite.protocol.rebuilt import RecoveryPoint
from raylite.protocol.replication import messages as m
from raylite.protocol.standby import ClusterView
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    ROUTING_ACTOR_NAME,
    STANDBY_ACTOR_NAME,
    PrimaryConfig,
    Settings,
)
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime, token_hex
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.ports.cluster import ActorEnvironment, Cluster
from raylite.runtime.ports.registry import FinishChanges, GetClusterView, PublishRoutingTable, RegistryClient
from raylite.runtime.ports.rpc import actor_display_name
from raylite.runtime.ports.standby import NOTICE_POLL_SECONDS, StandbyNotice
from raylite.runtime.stream.handshake import Endpoint

_POLL_SECONDS: Final = 0.75
_SILENCE_SECONDS: Final = 1.75
"""Time since an actor's last response after which the standby may take over."""
_POLLS_BEFORE_TAKEOVER: Final = 2
"""One report can be stale, for example when followers have just returned."""
_NO_QUORUM_SECONDS: Final = 10.0
_FILE_UPDATE_SECONDS: Final = 3.0
"""Shortest interval between updates of the catalogue's file. Followers keep uploaded entries for much longer."""
_ENDPOINT_REFRESH_SECONDS: Final = 10.0
_TABLE_REQUEST_SECONDS: Final = 0.05


class Standby(ActorService):
    """Runs a `Registry` while the registry cannot serve, and a `Routing` while the routing actor is silent.

    Safety does not depend on these decisions. The catalogue's epochs fence one of two registries.
    """

    def __init__(
        self,
        config: PrimaryConfig,
        rebuilt: RecoveryPoint | None,
        cluster: Cluster,
        settings: Settings,
        environment: ActorEnvironment,
    ) -> None:
        super().__init__(STANDBY_ACTOR_NAME, config.region, settings, environment)
        self._config = config
        self._rebuilt = rebuilt
        self._cluster = cluster
        self._view: ClusterView | None = None
        self._has_file = False
        self._disk = DiskProbe(self.data_subdirectory(""))
        self._polls_against_registry = 0
        self._policy = b""
        self._responded_at: dict[str, float] = {}
        self._guests: dict[str, Registry | Routing] = {}
        self._calls: dict[asyncio.Task[Any], str] = {}
        self._release_registry = asyncio.Event()
        self._registry_released = asyncio.Event()
        self._notice = StandbyNotice(token_hex(8))
        self._notice_changed = asyncio.Event()
        self._node_watch = NodeWatch(
            cluster,
            lambda: self._view.probes_by_node if self._view else {},
            lambda: self._current_config().members,
            settings.config.lease_seconds,
        )
        for work in (
            self._poll_registry(),
            self._poll_routing(),
            self._stand_by_for_registry(),
            self._stand_by_for_routing(),
            self._collect_endpoints(),
            self._node_watch.run(),
            environment.actor_client.standby.follow(),
        ):
            self.spawn(work)

    # Calls

    async def watch(self, version: str) -> StandbyNotice:
        """Return the notice once it differs from `version`, or after `NOTICE_POLL_SECONDS`."""
        if version == self._notice.version:
            await wait_for_event(self._notice_changed, NOTICE_POLL_SECONDS)
        return self._notice

    async def call_guest(self, actor: str, method: str, *arguments: object) -> object:
        """Call the registry or the routing actor. Returns `ActorNotHostedReply` unless it runs here."""
        if actor not in self._guests:
            return ActorNotHostedReply()
        call = asyncio.create_task(getattr(self._guests[actor], method)(*arguments))
        self._calls[call] = actor
        call.add_done_callback(self._calls.pop)
        await asyncio.wait([call])
        if call.cancelled():
            raise Unreachable(actor_display_name(actor), "the actor moved during the call")
        return call.result()

    async def is_ready(self) -> bool:
        """Return whether this standby could take over without Ray's head and without cold storage."""
        return self._has_file and bool(self._node_watch.states)

    async def view_while_serving(self) -> ClusterView | None:
        """Return the view of the registry that runs here, which may still be opening. Return None without one."""
        registry = self._guests.get(REGISTRY_ACTOR_NAME)
        if not isinstance(registry, Registry):
            return None
        view, _ = await registry.perform(GetClusterView())
        return view or self._view

    async def hand_back(self) -> ClusterView | None:
        """Release the catalogue to a registry actor that has just started. Return the previous registry's view."""
        self._responded_at[REGISTRY_ACTOR_NAME] = boottime()
        registry = self._guests.get(REGISTRY_ACTOR_NAME)
        if isinstance(registry, Registry):
            await registry.perform(FinishChanges())
            view, _ = await registry.perform(GetClusterView())
            self._view = view or self._view
            self._release_registry.set()
            await self._registry_released.wait()
        return self._view

    # Standing by

    async def _poll_registry(self) -> None:
        """On Ray, these calls also restart a registry that is dead or hangs."""
        registry = RegistryClient(
            self.environment.actor_client.call_top_level_actor
        )  # never the one that runs here
        while True:
            with contextlib.suppress(Error):
                view, report = await registry.perform(GetClusterView())
                self._view = view or self._view
                self._responded_at[REGISTRY_ACTOR_NAME] = boottime()
                is_better = REGISTRY_ACTOR_NAME not in self._guests and await self._would_do_better(report)
                self._polls_against_registry = self._polls_against_registry + 1 if is_better else 0
            self._view = await self.view_while_serving() or self._view
            await asyncio.sleep(_POLL_SECONDS)

    def _current_config(self) -> PrimaryConfig:
        members = self._view.catalogue_members if self._view else self._config.members
        return msgspec.structs.replace(self._config, members=members)

    async def _would_do_better(self, report: PrimaryReport) -> bool:
        lease_seconds = self.settings.config.lease_seconds
        if not decide_failover(report, (), lease_seconds):
            return False
        readiness = await check_readiness(self, self._disk, self._current_config())
        own = [Candidate(self.name, readiness)] if readiness is Readiness.HAS_FILE else []
        decision = decide_failover(report, own, lease_seconds)
        return bool(decision and decision.successor)

    async def _poll_routing(self) -> None:
        routing = self._cluster.actor_proxy(
            Routing, ROUTING_ACTOR_NAME, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        )
        while True:
            with contextlib.suppress(Error):
                self._policy = await routing.pickled_policy()
                self._responded_at[ROUTING_ACTOR_NAME] = boottime()
            await asyncio.sleep(_POLL_SECONDS)

    async def _collect_endpoints(self) -> None:
        """Ask the actors where they listen. That also caches the Ray handles which a takeover needs."""

        async def ask(actor: str) -> Endpoint | None:
            try:
                return await self.environment.actor_client.ask_actor_for_endpoint(actor)
            except Error:
                return None

        asked: tuple[object, ...] = ()
        asked_at = -math.inf
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            if self._view is None:
                continue
            probes = self._view.probes_by_node
            dedicated = sorted(filter(is_primary_or_replica, self._view.nodes_by_actor))
            if (probes, dedicated) != asked or boottime() - asked_at >= _ENDPOINT_REFRESH_SECONDS:
                asked = probes, dedicated
                asked_at = boottime()
                actors = [actor for some in probes.values() for actor in some] + dedicated
                found = await asyncio.gather(*map(ask, actors))
                self._announce({actor: one for actor, one in zip(actors, found, strict=True) if one})

    async def _keep_file_current(self) -> None:
        position = None
        due_at = 0.0
        path = self.data_subdirectory(self._config.directory)
        while True:
            view = self._view
            if view is None or (view.catalogue_position == position and boottime() < due_at):
                await asyncio.sleep(_POLL_SECONDS)
                continue
            with contextlib.suppress(Error):
                await update_primary_file(
                    self.settings,
                    self._config.database_id,
                    path,
                    view.catalogue_members,
                    self.request_over_new_connection,
                )
                position = view.catalogue_position
                due_at = boottime() + limits.UNUSED_COPY_SECONDS / 10  # followers remove an unused file
            self._has_file = position == view.catalogue_position
            await asyncio.sleep(_FILE_UPDATE_SECONDS)

    def _seconds_until_silent(self, actor: str) -> float:
        return self._responded_at.get(actor, boottime()) + _SILENCE_SECONDS - boottime()

    async def _wait_for_silence(self, actor: str) -> None:
        while (seconds := self._seconds_until_silent(actor)) > 0:  # noqa: ASYNC110 - each response moves the deadline
            await asyncio.sleep(max(seconds, 0.01))

    def _is_registry_lost(self, view: ClusterView) -> bool:
        """Such a registry may still renew its lease at a minority, and the expiry can then never be shown."""
        watch = self._node_watch
        is_lost = watch.states.get(view.nodes_by_actor.get(REGISTRY_ACTOR_NAME, "")) is NodeState.LOST
        return (
            is_lost
            and watch.has_quorum
            and self._seconds_until_silent(REGISTRY_ACTOR_NAME) < -watch.lease_seconds
        )

    async def _wait_for_failed_registry(self) -> ClusterView:
        request = m.LogStatusRequest(self._config.database_id)
        seconds = self.settings.config.lease_seconds + FOLLOWER_PROBE_TIMEOUT_SECONDS

        async def status_after_lease(member: Member) -> object:
            # A second connection to another region would take several round trips more.
            with contextlib.closing(await self.dial(member.follower)) as connection:
                status = await connection.call(request, seconds)
                if isinstance(status, m.LogStatusReply) and status.lease_seconds_left > 0:
                    await asyncio.sleep(status.lease_seconds_left)
                    return await connection.call(request, seconds)
                return status

        self._polls_against_registry = 0
        while True:
            if self._view and (
                self._polls_against_registry >= _POLLS_BEFORE_TAKEOVER or self._is_registry_lost(self._view)
            ):
                return self._view
            if (left := self._seconds_until_silent(REGISTRY_ACTOR_NAME)) <= 0 and (
                self._view
                and await has_primary_lease_expired(self._view.catalogue_members, status_after_lease, seconds)
                and self._seconds_until_silent(REGISTRY_ACTOR_NAME) <= 0
            ):
                return self._view
            await asyncio.sleep(
                min(left + 0.001, limits.RETRY_DELAY_SECONDS) if left > 0 else limits.RETRY_DELAY_SECONDS
            )

    # Standing in

    async def _stand_by_for_registry(self) -> None:
        while True:
            updating = self.spawn(self._keep_file_current())
            view = await self._wait_for_failed_registry()
            updating.cancel()
            self._release_registry = asyncio.Event()
            self._registry_released.clear()
            registry = Registry(
                self._current_config(),
                self.settings,
                HostedActorEnvironment(
                    self.environment, partial(self._on_registry_ended, self._release_registry)
                ),
                self._cluster,
                view.follower_locations,
                self._rebuilt,
                inherited=(view, self._node_watch),
            )
            self._add_guest(REGISTRY_ACTOR_NAME, registry)
            watching = self.spawn(self._release_without_quorum())
            await self._release_registry.wait()
            watching.cancel()
            await self._stop_guest(REGISTRY_ACTOR_NAME)
            self._responded_at[REGISTRY_ACTOR_NAME] = boottime()
            self._registry_released.set()

    async def _release_without_quorum(self) -> None:
        """A lease that is renewed at a minority would keep the majority from replacing the registry actor."""
        polls = 0
        while polls * _POLL_SECONDS < _NO_QUORUM_SECONDS:
            await asyncio.sleep(_POLL_SECONDS)
            polls = 0 if self._node_watch.has_quorum else polls + 1
        self._release_registry.set()

    def _on_registry_ended(self, release: asyncio.Event, error: BaseException | None) -> None:
        if error is not None:
            log.log_guest_failure(REGISTRY_ACTOR_NAME, error)
        registry = self._guests.get(REGISTRY_ACTOR_NAME)
        if release is self._release_registry and isinstance(registry, Registry):
            release.set()
            registry.fence()

    async def _stand_by_for_routing(self) -> None:
        while True:
            await self._wait_for_silence(ROUTING_ACTOR_NAME)
            routing = Routing(_RoutingEnvironment(self.environment, self._policy))
            self._add_guest(ROUTING_ACTOR_NAME, routing)
            while self._seconds_until_silent(ROUTING_ACTOR_NAME) <= 0:
                if await routing.routing_table_version():
                    await asyncio.sleep(_POLL_SECONDS)
                else:
                    await self._request_routing_table()
            await self._stop_guest(ROUTING_ACTOR_NAME)
            await self._request_routing_table()

    async def _request_routing_table(self) -> None:
        await asyncio.sleep(_TABLE_REQUEST_SECONDS)  # the registry first learns where to send it
        with contextlib.suppress(Error):
            await self.environment.actor_client.registry.perform(
                PublishRoutingTable(), limits.LIVENESS_CHECK_TIMEOUT_SECONDS
            )

    def _add_guest(self, actor: str, guest: Registry | Routing) -> None:
        log.write_log_event(log.LogEvent("state", f"standing in for {actor_display_name(actor)}"))
        self._guests[actor] = guest
        self._announce(self._notice.endpoints)

    async def _stop_guest(self, actor: str) -> None:
        log.write_log_event(log.LogEvent("state", f"no longer standing in for {actor_display_name(actor)}"))
        guest = self._guests.pop(actor)
        self._announce(self._notice.endpoints)
        for call, called in self._calls.items():
            if called == actor:
                call.cancel()
        await guest.stop()

    def _announce(self, endpoints: dict[str, Endpoint]) -> None:
        if (tuple(self._guests), endpoints) != (self._notice.stands_in_for, self._notice.endpoints):
            self._notice = StandbyNotice(token_hex(8), tuple(self._guests), endpoints)
            self._notice_changed.set()
            self._notice_changed = asyncio.Event()


class _RoutingEnvironment:
    """Implements `RoutingActorEnvironment` for the standby's `Routing`, which serves routes and changes nothing."""

    def __init__(self, standby: ActorEnvironment, policy: bytes) -> None:
        self.actor_client = standby.actor_client
        self.crash_and_restart_actor = standby.crash_and_restart_actor
        self._policy = policy

    async def load_routing_policy(self) -> bytes:
        return self._policy

    async def store_routing_policy(self, policy: bytes) -> None:
        raise Unreachable(actor_display_name(ROUTING_ACTOR_NAME), "the actor is restarting")
