"""A complete system in one process, on one event loop and without Ray, for tests, notebooks and small programs.

It has the same actors and files as any other system, so `raylite up` can open its data directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from raylite.actors.cold.recovery import log_start_after_recovery
from raylite.actors.follower.follower import Follower
from raylite.actors.host.host import Host
from raylite.actors.local.restarts import RestartScheduler
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.registry import Registry
from raylite.actors.routing.routing import Routing
from raylite.actors.service.service import ActorService
from raylite.actors.startup import data_format
from raylite.actors.startup.cold_location import claim_cold_storage
from raylite.actors.startup.configs import (
    registry_primary_config,
    relative_follower_directory,
)
from raylite.actors.startup.data_directory import DataDirectory
from raylite.actors.startup.machine_check import check_local_ports_and_disk
from raylite.actors.startup.processes import process_class_and_arguments
from raylite.policies.placement.actors import Wish
from raylite.policies.placement.storage_nodes import DEFAULT_JOURNAL_SCAN_SCOPE, JournalScanScope
from raylite.protocol import limits
from raylite.protocol.catalogue import RoutingTable
from raylite.protocol.config import config_with_overrides
from raylite.protocol.errors import Error, NotAllowed, Unreachable
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.hosting import PROCESS_NAME_PREFIXES, PrimaryOrReplicaConfig
from raylite.protocol.quorum import Member, Members
from raylite.protocol.rebuilt import RecoveryPoint
from raylite.protocol.regions import Regions
from raylite.protocol.replication import messages as m
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    ROUTING_ACTOR_NAME,
    FollowerLocation,
    Node,
    PrimaryConfig,
    Settings,
    SystemRecord,
    follower_actor_name,
)
from raylite.runtime.platform import machine
from raylite.runtime.ports.actors import (
    DatabaseProcessMethods,
    PrimaryMethods,
    QueryServerMethods,
    RoutingActorMethods,
)
from raylite.runtime.ports.cluster import ActorProcessState, DiskScanResult
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.registry import CollectUsage, RegistryClient, RegistryPort, WaitUntilReady
from raylite.runtime.ports.rpc import (
    ACTOR_NOT_RUNNING_REASON,
    actor_display_name,
    make_actor_proxy,
    request_display_name,
    route_calls_through_process,
)
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message
from raylite.runtime.stream.handshake import derive_auth_key

ActorInterfaceT = TypeVar("ActorInterfaceT")

LOCAL_NODE_ID = "local"
"""The id of a local system's only node, and the name of its region."""
_LOOPBACK_ADDRESS = "127.0.0.1"


class LocalSystem:
    """A raylite system without Ray, whose actors are objects on the event loop that awaited `start`.

    Other event loops may call the actors too.
    """

    def __init__(self, data_directory_path: Path) -> None:
        self._data_directory = DataDirectory(data_directory_path)
        self._factories: dict[str, Callable[[_LocalActorEnvironment], Any]] = {}
        self._environments: dict[str, _LocalActorEnvironment] = {}
        self._actors_by_name: dict[str, Any] = {}
        self._stop_tasks: set[asyncio.Task[None]] = set()
        self._restart_scheduler = RestartScheduler()
        self._is_stopping = False

    async def start(self, overrides: Mapping[str, float | str] | None = None) -> Settings:
        """Start the in-process system: create it, or reopen the one in the data directory.

        `overrides` changes the stored settings. See `start_system` for the errors.
        """
        self._loop = asyncio.get_running_loop()
        await asyncio.to_thread(data_format.check_stored_format_versions, self._data_directory.path)
        self._data_directory.lock()
        await asyncio.to_thread(self._data_directory.wait_until_journals_unlocked)
        # Validate the overrides before anything is changed.
        wanted = config_with_overrides(overrides, self._data_directory.read_config())
        disks = (self._data_directory.read_contents(),)
        found = self._data_directory.find_installation_identity(disks)
        record = found or self._data_directory.ensure_installation_identity(disks)
        key = derive_auth_key(record.secret.encode(), record.system_id)
        cold = claim_cold_storage(self._data_directory, record, "", wanted.jurisdictions)
        self._data_directory.ensure_installation_identity(disks)
        path = str(self._data_directory.path)
        regions = Regions()
        retention = self._data_directory.update_cold_retention_seconds(0)
        settings = Settings(
            record.system_id,
            path,
            key,
            regions,
            False,
            (LOCAL_NODE_ID,),
            cold,
            0.0,
            retention,
            self._data_directory.update_config(overrides),
        )
        await asyncio.to_thread(check_local_ports_and_disk, settings, _LOOPBACK_ADDRESS)
        stored = [one.follower_number for one in self._data_directory.read_contents().journals]
        names = [follower_actor_name(number) for number in sorted({*range(limits.FOLLOWERS), *stored})]
        for name in names:
            self._start_follower(name, settings)
        # Wait until their journals are open.
        await asyncio.gather(*(self.call_top_level_actor(name, "endpoint") for name in names))
        members = (
            self._data_directory.read_initial_registry_followers()
            or await self._create_registry_membership(record, names)
        )
        base = log_start_after_recovery(record.rebuilt, members) if record.rebuilt else None
        answers = [
            await self._call_follower(
                one.follower, m.BootstrapLogRequest(record.registry_id, one.incarnation, members, base)
            )
            for one in members.current
        ]
        data_format.check_followers_support_format(answers)
        sites = tuple(FollowerLocation(name, LOCAL_NODE_ID, LOCAL_NODE_ID) for name in names)
        cluster = _LocalCluster(self, settings)
        config = registry_primary_config(record.registry_id, members, LOCAL_NODE_ID)
        self.start_routing_actor()
        self.start_actor(
            REGISTRY_ACTOR_NAME,
            lambda environment: Registry(config, settings, environment, cluster, sites, record.rebuilt),
        )
        await RegistryClient(self.call_top_level_actor).perform(
            WaitUntilReady(), limits.ACTOR_START_TIMEOUT_SECONDS
        )
        return settings

    def _start_follower(self, name: str, settings: Settings) -> None:
        self.start_actor(
            name,
            lambda environment: Follower(
                name, LOCAL_NODE_ID, relative_follower_directory(name), settings, environment
            ),
        )

    async def _create_registry_membership(self, record: SystemRecord, names: Sequence[str]) -> Members:
        joined = [await self._call_follower(name, m.CreateLogRequest(record.registry_id)) for name in names]
        named = zip(names, joined, strict=True)
        members = Members(
            tuple(Member(name, one.incarnation) for name, one in named if isinstance(one, m.CreateLogReply))
        )
        self._data_directory.store_initial_registry_followers(members)
        return members

    async def _call_follower(self, follower: str, message: m.FollowerRequest) -> object:
        answer: bytes = await self.call_top_level_actor(follower, "ask", encode_wire_message(message))
        return decode_wire_message(answer)

    def start_actor(self, name: str, make: Callable[[_LocalActorEnvironment], Any]) -> None:
        """Create an actor with the factory `make`, unless an actor with this name is already running."""
        if name not in self._actors_by_name:
            self._restart_scheduler.cancel(name)
            self._environments[name] = _LocalActorEnvironment(self, name)
            self._factories[name] = make
            self._actors_by_name[name] = make(self._environments[name])

    def start_routing_actor(self) -> None:
        """Start the routing actor, unless it is running."""
        self.start_actor(ROUTING_ACTOR_NAME, Routing)

    async def stop_actor(self, name: str) -> None:
        """Stop an actor, without a restart."""
        self._restart_scheduler.cancel(name)
        if name in self._actors_by_name:
            await self._remove_and_fence_actor(name).stop()

    def stop_actor_if_same_instance(self, name: str, environment: _LocalActorEnvironment) -> None:
        """Stop an actor at its own request. A newer instance with the same name keeps running.

        The environment object identifies the instance that made the request.
        """
        if self._environments.get(name) is environment:
            self._start_actor_stop_task(self._remove_and_fence_actor(name).stop())

    def crash_and_restart_actor(
        self, name: str, environment: _LocalActorEnvironment, error: BaseException
    ) -> None:
        """Simulate a crash of an actor's process: fence the actor, then restart it.

        The environment object identifies the instance to crash.
        """
        if self._environments.get(name) is environment:
            traceback.print_exception(error)
            make = self._factories[name]
            self._start_actor_stop_task(
                self._stop_and_schedule_restart(name, self._remove_and_fence_actor(name), make)
            )

    def _remove_and_fence_actor(self, name: str) -> Any:
        service = self._actors_by_name.pop(name)
        del self._factories[name], self._environments[name]
        if isinstance(service, ActorService | Registry):
            service.fence()
        return service

    async def _stop_and_schedule_restart(
        self, name: str, service: Any, make: Callable[[_LocalActorEnvironment], Any]
    ) -> None:
        await service.stop()
        if not self._is_stopping:
            self._restart_scheduler.schedule(name, lambda: self.start_actor(name, make))

    def _start_actor_stop_task(self, work: Any) -> None:
        task = self._loop.create_task(work)
        self._stop_tasks.add(task)
        task.add_done_callback(self._stop_tasks.discard)

    @property
    def process_names(self) -> list[str]:
        """The names of the actors that run databases."""
        return [name for name in self._actors_by_name if name.startswith(PROCESS_NAME_PREFIXES)]

    def is_actor_running(self, name: str) -> bool:
        return name in self._actors_by_name

    async def call_top_level_actor(
        self, actor: str, method: str, *arguments: object, seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS
    ) -> Any:
        """Call a method of a named top-level actor, from any event loop. Implements `ActorMethodCaller`.

        It does not reach the primaries and replicas that run inside a host actor.
        """
        work = self._invoke_actor_method(actor, method, arguments)
        try:
            async with asyncio.timeout(seconds):
                if asyncio.get_running_loop() is self._loop:
                    return await work
                return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))
        except TimeoutError:
            reason = (
                f"no response to the {request_display_name(method, arguments)} request within {seconds:g} s"
            )
            raise Unreachable(actor_display_name(actor), reason) from None

    async def _invoke_actor_method(self, actor: str, method: str, arguments: Sequence[object]) -> Any:
        service = self._actors_by_name.get(actor)
        if service is None:
            raise Unreachable(actor_display_name(actor), ACTOR_NOT_RUNNING_REASON)
        try:
            return await getattr(service, method)(*arguments)
        except Error:
            raise
        except Exception as error:
            raise Unreachable(
                actor_display_name(actor),
                f"the {request_display_name(method, arguments)} request failed with {type(error).__name__}: {error}",
            ) from error

    async def stop(self) -> None:
        """Stop all actors, and then unlock the data directory.

        Actors stop before those that they call, so the followers stop last.
        """
        self._is_stopping = True
        self._restart_scheduler.cancel_all()
        if self.is_actor_running(REGISTRY_ACTOR_NAME):
            with contextlib.suppress(Error):
                await RegistryClient(self.call_top_level_actor).perform(CollectUsage())
        for name in [
            REGISTRY_ACTOR_NAME,
            *self.process_names,
            ROUTING_ACTOR_NAME,
            *self._actors_by_name,
        ]:
            await self.stop_actor(name)
        await asyncio.gather(*self._stop_tasks, return_exceptions=True)
        self._data_directory.unlock()


class _LocalActorEnvironment:
    """Implements `ActorEnvironment` and `RoutingActorEnvironment` without Ray.

    Each start of an actor gets a new one.
    """

    def __init__(self, system: LocalSystem, name: str) -> None:
        self._system = system
        self._actor_name = name
        self.actor_client = PeerActorClient(system.call_top_level_actor)

    def node(self) -> Node:
        return Node(LOCAL_NODE_ID, "")

    def node_address(self) -> str:
        return _LOOPBACK_ADDRESS

    async def ping_head(self) -> None:
        """Do nothing, because a local system has no head."""

    async def ensure_idle_ray_worker(self, marker: Path) -> None:
        """Do nothing, because a local system runs all actors in this process and needs no Ray workers."""

    def start_logging_to_file(self, folder: Path, actor: str) -> None:
        """Do nothing, because the actors write to the program's own log."""

    def set_gauge(self, name: str, value: float, **tags: str) -> None:
        """Do nothing, because metrics are exported through Ray, which a local system does not use."""

    def request_actor_exit(self) -> None:
        self._system.stop_actor_if_same_instance(self._actor_name, self)

    def exit_actor_now(self) -> None:
        self._system.stop_actor_if_same_instance(self._actor_name, self)

    def crash_and_restart_actor(self, error: BaseException) -> None:
        self._system.crash_and_restart_actor(self._actor_name, self, error)

    async def store_routing_policy(self, policy: bytes) -> None:
        """Do nothing, because the routing actor keeps the policy in memory and lives as long as the system."""

    async def load_routing_policy(self) -> bytes:
        return b""


class _LocalCluster:
    """Implements `Cluster` on one node, which never drains and has no gateway."""

    def __init__(self, system: LocalSystem, settings: Settings) -> None:
        self._system = system
        self._settings = settings

    def actor_proxy(
        self,
        kind: Callable[..., ActorInterfaceT],
        name: str,
        *,
        process: str | None = None,
        seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS,
    ) -> ActorInterfaceT:
        return make_actor_proxy(
            kind,
            route_calls_through_process(self._system.call_top_level_actor, process or name),
            name,
            seconds,
        )

    async def start_process(self, name: str, wish: Wish, guest: PrimaryOrReplicaConfig | None = None) -> None:
        # The hosts share half of the process's file descriptors. The rest is for the program and the other actors.
        descriptors = (
            machine.current_machine.file_descriptor_limit() // 2 // self._settings.config.hosts_per_node
        )

        def create(environment: _LocalActorEnvironment) -> object:
            kind, arguments = process_class_and_arguments(
                name, wish.region, guest, self._settings, environment, descriptors
            )
            return kind(*arguments)

        self._system.start_actor(name, create)

    async def process_names(self) -> Sequence[str]:
        return self._system.process_names

    async def start_standby(self, config: PrimaryConfig, rebuilt: RecoveryPoint | None, node: str) -> None:
        raise Unreachable("the standby", "a local system has no second node")

    async def kill_actor(self, actor: str) -> None:
        await self._system.stop_actor(actor)

    async def actor_process_state(self, actor: str) -> ActorProcessState:
        return (
            ActorProcessState(LOCAL_NODE_ID, pid=os.getpid())
            if self._system.is_actor_running(actor)
            else ActorProcessState()
        )

    async def publish_routing_table(self, table: RoutingTable) -> None:
        await self.actor_proxy(Routing, ROUTING_ACTOR_NAME).publish(table)

    async def routing_table_version(self) -> int:
        return await self.actor_proxy(
            Routing, ROUTING_ACTOR_NAME, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        ).routing_table_version()

    async def replace_routing_actor(self, apart_from: Node | None = None) -> None:
        await self.kill_actor(ROUTING_ACTOR_NAME)
        self._system.start_routing_actor()

    async def live_nodes(self) -> list[Node]:
        return [Node(LOCAL_NODE_ID, LOCAL_NODE_ID)]

    async def draining_nodes(self) -> Mapping[str, bool]:
        return {}

    async def set_node_drain_requested(self, node: str, is_requested: bool) -> None:
        if is_requested:
            raise NotAllowed(
                "draining a node of a `raylite.local()` system", "Such a system has no Ray nodes."
            )

    async def gateway_names(self) -> Sequence[str]:
        return ()

    async def start_gateway(self, node: str, options: GatewayOptions) -> None:
        """Do nothing, because a local system opens no HTTP port, whatever its catalogue records."""

    async def move_registry(self, helper: str, source: str, node: str = "") -> None:
        """Do nothing, because there is no other node."""

    async def remove_dead_nodes(self, alive: Collection[str], *, has_quorum: bool) -> bool:
        return False

    async def move_gateway(self, name: str, node: str) -> None:
        """Do nothing, because there is no gateway."""

    async def start_followers(self, sites: Sequence[FollowerLocation]) -> None:
        """Do nothing, because no follower of a local system is ever stopped permanently."""

    async def scan_disks_and_start_followers(
        self,
        sites: Sequence[FollowerLocation],
        *,
        spare: bool,
        scope: JournalScanScope = DEFAULT_JOURNAL_SCAN_SCOPE,
    ) -> DiskScanResult:
        return DiskScanResult(tuple(sites))

    async def remove_follower(self, follower: str) -> None:
        raise AssertionError("a local system has no extra follower")

    async def store_registry_members(self, members: Members) -> None:
        """Do nothing. A local system always has the same five followers, so their names need not be stored."""


if TYPE_CHECKING:  # calls by name rely on each actor class implementing its interface

    def _interfaces(
        registry: Registry, primary: Primary, host: Host, routing: Routing
    ) -> tuple[
        RegistryPort,
        PrimaryMethods,
        DatabaseProcessMethods,
        RoutingActorMethods,
        QueryServerMethods,
    ]:
        return registry, primary, host, routing, host
