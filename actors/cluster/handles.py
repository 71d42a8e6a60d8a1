"""The actors of the system on Ray: how each is started, what it knows of its surroundings, and calls by name."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import traceback
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, TypeVar

import ray as _ray
from ray.exceptions import RayActorError, RayError

from raylite.actors.cluster import (
    compatibility,
    drain_requests,
    head,
    nodes,
    restart_history,
    restarter,
)
from raylite.actors.cluster.handle_cache import HandleCache
from raylite.actors.cluster.locations import Locations, through_host
from raylite.actors.cluster.ray_actors import actor as actor_of
from raylite.actors.cluster.ray_actors import (
    asked,
    cause_of,
    find,
    first_answer,
    forwarder,
    keep_spare,
    kill_named,
    named,
    named_or_restarting,
    on_node,
    set_gauge,
)
from raylite.actors.cluster.scheduling import on_held_nodes
from raylite.actors.cluster.survey import followers_of
from raylite.actors.core import messages as m
from raylite.actors.follower.follower import Follower
from raylite.actors.host.host import Host
from raylite.actors.platform import log
from raylite.actors.platform.executor import DaemonExecutor
from raylite.actors.ports.cluster import Survey, Whereabouts
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.registry import Registry
from raylite.actors.registry.supervision import restarts
from raylite.actors.registry.supervision.liveness import Failure, FailureDetector
from raylite.actors.registry.supervision.supervisor import registry_failure
from raylite.actors.replica.replica import Replica
from raylite.actors.routing.routing import Routing
from raylite.actors.service.registry_client import Registrar, RegistryClient
from raylite.actors.service.rpc import NOT_RUNNING, is_not_running, remote
from raylite.actors.service.service import actor_in_words
from raylite.actors.stream.codec import decode_payload, encode_payload
from raylite.actors.stream.hello import Endpoint
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, RoutingTable
from raylite.policies.errors import Error, OutcomeUnknown, Unreachable
from raylite.policies.hosting import HOST_PREFIX, GuestBookmarks
from raylite.policies.placement.storage_nodes import HELD_NODES, SurveyScope
from raylite.policies.quorum import Member, Members
from raylite.policies.status import ActorStatus
from raylite.policies.system import (
    NAMESPACE,
    REGISTRY,
    REGISTRY_DATABASE,
    ROUTING,
    Node,
    PrimaryConfig,
    RegistryPlan,
    ReplicaConfig,
    Settings,
    Site,
    copy_directory,
    follower_number,
    primary_name,
    replica_name,  # fmt: skip
)
from raylite.policies.versions import PROTOCOL

ray: Any = _ray  # Ray leaves parts of its API untyped

T = TypeVar("T")


async def call(actor: str, method: str, *arguments: object, seconds: float = limits.CALL_SECONDS) -> Any:
    """Call a method of a named actor or guest. Raise the method's `Error`, or `Unreachable`.

    The method may have run when the call raises `Unreachable`.
    """
    return await _locations.call(actor, method, *arguments, seconds=seconds)


async def call_process(
    actor: str, method: str, *arguments: object, seconds: float = limits.CALL_SECONDS
) -> Any:
    """As `call`, for an actor that has its own process. A registry that hangs is replaced meanwhile."""
    try:
        async with asyncio.timeout(seconds):
            if (handle := _handles.get(actor)) is None:
                with head.watch.request():
                    handle = await asyncio.get_running_loop().run_in_executor(_lookups, _found, actor)
                _handles.put(actor, handle)
            guard = {"protocol": PROTOCOL} if actor in (REGISTRY, ROUTING) else {}  # see `_start_guarded`
            reply = getattr(handle, method).remote(*arguments, **guard)
            return await (_unless_it_hangs(handle, reply) if actor == REGISTRY else reply)
    except RayActorError as error:
        reason = f"the actor is not running or cannot be reached ({type(error).__name__})"
        raise Unreachable(actor_in_words(actor), reason) from error
    except TimeoutError as error:
        raise Unreachable(
            actor_in_words(actor), f"no response to the {method!r} request within {seconds:g} s"
        ) from error
    except RayError as error:
        raise cause_of(error, actor) from error


_handles = HandleCache()
_locations = Locations(call_process)


@contextlib.contextmanager
def changing(name: str) -> Generator[None]:
    """Around a call that changes this database: without an answer nobody can say whether it did."""
    try:
        yield
    except Unreachable as error:
        raise OutcomeUnknown(
            name, f"raylite could not confirm the requested change ({error.summary})"
        ) from error


_lookups = DaemonExecutor(8, "raylite-lookup")
"""With Ray's head away each lookup blocks for long: that takes no thread from anybody else."""


def _found(actor: str) -> Any:
    """The actor of this name. A registry that somebody ended, and then could not start anew, is started."""
    if not ray.is_initialized():  # asked for an actor, Ray would start a cluster by itself
        raise Unreachable(
            actor_in_words(actor),
            "the actor cannot be reached, because this process has disconnected from the Ray cluster",
            "Connect to raylite again.",
        )
    try:
        return ray.get_actor(actor, namespace=NAMESPACE)
    except ValueError:
        plan = nodes.recall() if actor == REGISTRY else None
        if plan is None:
            raise Unreachable(actor_in_words(actor), NOT_RUNNING) from None
        return start_registry(plan)


async def _unless_it_hangs(registry: Any, reply: Any) -> Any:
    """The registry's reply; raises `Unreachable` once this very registry was found to hang, and replaced."""
    waiting = asyncio.ensure_future(reply)
    try:
        while not (await asyncio.wait([waiting], timeout=limits.REGISTRY_WAIT_SECONDS))[0]:
            revival = _revival(registry)  # it needs Ray's head, and the reply does not
            await asyncio.wait([waiting, revival], return_when=asyncio.FIRST_COMPLETED)
            if revival.done() and revival.result():
                raise Unreachable(
                    actor_in_words(REGISTRY), "the actor did not respond and has been restarted"
                )
        return waiting.result()
    finally:
        waiting.cancel()


_revivals: dict[tuple[asyncio.AbstractEventLoop, Any], asyncio.Task[bool]] = {}


def _revival(registry: Any) -> asyncio.Task[bool]:
    """Return the check that all waiting calls share. It outlives them, because a replacement must not stop midway."""
    key = asyncio.get_running_loop(), registry
    if key not in _revivals:
        _revivals[key] = asyncio.create_task(_revive(registry))
        _revivals[key].add_done_callback(lambda _: _revivals.pop(key))
    return _revivals[key]


async def _revive(registry: Any) -> bool:
    try:
        return await _replace_hung_registry(registry)
    except Unreachable:  # Ray's head is down, so no actor could start
        return False


async def _replace_hung_registry(registry: Any) -> bool:
    plan = await asked(nodes.recall)
    if plan is None:
        return False

    async def responds() -> bool:
        with contextlib.suppress(RayError):  # another process has replaced the actor, or it has died
            await registry.status.remote(protocol=PROTOCOL)
        return True

    async def inspect(member: Member) -> object:
        request = encode_payload(m.Inspect(plan.record.registry_id))
        return decode_payload(await call(member.follower, "ask", request))

    def replace(failure: Failure) -> None:
        is_first = nodes.whereabouts(registry) == failure.process  # many callers can notice one hang
        ray.kill(registry, no_restart=True)
        start_registry(plan, failure.process.node)
        if is_first:
            restarts.listeners.add(restart_history.add)  # this process may be a client
            restarts.report(REGISTRY, failure.cause)

    detector = FailureDetector(RayCluster(plan.settings), lambda: plan.sites)
    failure = await registry_failure(detector, responds, plan.members, inspect)
    if failure is not None:
        await asked(replace, failure)
    return failure is not None


class Calls:
    """Calls of actors by name. A simulation has others, and the rest of what follows in common."""

    async def call_process(
        self, actor: str, method: str, *arguments: object, seconds: float = limits.CALL_SECONDS
    ) -> Any:
        """See `call_process`."""
        return await call_process(actor, method, *arguments, seconds=seconds)

    async def call(
        self, actor: str, method: str, *arguments: object, seconds: float = limits.CALL_SECONDS
    ) -> Any:
        """As `call_process`."""
        return await self.call_process(actor, method, *arguments, seconds=seconds)


class RaySurroundings(Calls):
    """The cluster around an actor or a driver."""

    @cached_property
    def locations(self) -> Locations:
        """The hosts of the guests that this process has called."""
        return Locations(self.call_process)

    async def call(
        self, actor: str, method: str, *arguments: object, seconds: float = limits.CALL_SECONDS
    ) -> Any:
        """See `call`."""
        return await self.locations.call(actor, method, *arguments, seconds=seconds)

    async def endpoint(self, actor: str) -> Endpoint:
        """Where the actor of this name listens now; raises `Unreachable`."""
        return await first_answer(partial(self._endpoint, actor), actor)

    async def _endpoint(self, actor: str) -> Endpoint:
        # A first call of an actor needs Ray's head. The routing actor has called every primary, replica and host.
        if head.watch.is_slow and _handles.get(actor) is None and _handles.get(ROUTING) is not None:
            return await remote(Routing, self.call, ROUTING, limits.CONNECT_SECONDS).endpoint_of(actor)
        return await self.ask_endpoint(actor)

    async def ask_endpoint(self, actor: str) -> Endpoint:
        """See `Statuses.ask_endpoint`."""
        found: Endpoint = await self.call(actor, "endpoint", seconds=limits.CONNECT_SECONDS)
        return found

    async def process_of(self, actor: str, *, refresh: bool) -> str:
        """See `Surroundings.process_of`."""
        return await self.locations.process_of(actor, refresh=refresh)

    def host(self) -> str:
        """The address of this node that other nodes reach."""
        return str(ray.util.get_node_ip_address())

    async def report_missing(self, database: str) -> None:
        """Tell the registry that this database's primary is missed; does not raise."""
        with contextlib.suppress(Error):
            await self.call(REGISTRY, "report_missing", database)

    async def report_silent(self, database_ids: Sequence[str]) -> Sequence[str]:
        """See `Surroundings.report_silent`."""
        try:
            unknown: Sequence[str] = await self.call(REGISTRY, "report_silent", tuple(database_ids))
        except Error:
            return ()
        return unknown

    @property
    def registrar(self) -> Registrar:
        """See `Surroundings.registrar`."""
        return RegistryClient(self.call)

    async def keep_spare(self, mark: Path) -> None:
        """See `Surroundings.keep_spare`."""
        await keep_spare(mark, partial(asked, nodes.run_in_new_worker))

    def gauge(self, name: str, value: float, **tags: str) -> None:
        """See `Surroundings.gauge`."""
        set_gauge(name, value, tags)

    def keep_log(self, folder: Path, actor: str) -> None:
        """See `Surroundings.keep_log`."""
        log.keep(folder, actor)

    def leave(self) -> None:
        """End this actor without a restart. Ray accepts such an exit only inside one of the actor's own calls."""
        ray.get_runtime_context().current_actor.leave.remote()

    def exit(self) -> None:
        """What `leave` comes to, inside the actor's own method."""
        ray.actor.exit_actor()

    def crash(self, error: BaseException) -> None:
        """End this process at once, with the error in its log. The actor is then restarted."""
        log.note(log.Event("end", f"{type(error).__name__}: {error}"))
        log.close(limits.LAST_WORDS_SECONDS)
        traceback.print_exception(error, file=sys.stderr)
        sys.stderr.flush()
        os._exit(1)


class RayCluster(Calls):
    """Starts and ends actors by name."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def actor(
        self, kind: Callable[..., T], name: str, *, host: str = "", seconds: float = limits.CALL_SECONDS
    ) -> T:
        """See `Cluster.actor`."""
        return remote(kind, through_host(self.call, host), name, seconds)

    async def start_host(
        self, name: str, region: str, node: str = "", avoid: str = "", *, strictly: bool = False
    ) -> None:
        """See `Cluster.start_host`."""
        options = await asked(partial(on_held_nodes, region, avoid, strictly=strictly, node=node))
        actor = actor_of(forwarder(Host), name, options)
        await asked(actor.remote, name, region, self._settings, RaySurroundings())

    async def hosts(self) -> Sequence[str]:
        """See `Cluster.hosts`."""
        return await asked(named_or_restarting, HOST_PREFIX)

    async def start_primary(
        self, config: PrimaryConfig, avoid: str = "", *, strictly: bool = False, node: str = ""
    ) -> None:
        """See `Cluster.start_primary`."""
        options = await asked(partial(on_held_nodes, config.region, avoid, strictly=strictly, node=node))
        actor = actor_of(forwarder(Primary), primary_name(config.database), options)
        await asked(actor.remote, config, self._settings, RaySurroundings())

    async def start_replica(
        self, entry: DatabaseEntry, region: str, avoid: str = "", *, strictly: bool = False
    ) -> None:
        """See `Cluster.start_replica`."""
        directory = self.directory(entry.database_id, f"replica-{region}")
        config = ReplicaConfig(entry.database_id, entry.name, region, directory)
        # A replica may run on the head, where drivers can read its file in-process.
        options = await asked(partial(on_held_nodes, region, avoid, strictly=strictly, off_head=False))
        actor = actor_of(forwarder(Replica), replica_name(entry.name, region), options)
        await asked(actor.remote, config, self._settings, RaySurroundings())

    async def kill(self, actor: str) -> None:
        """See `Cluster.kill`."""
        await asked(kill_named, actor)

    async def copies(self) -> Sequence[str]:
        """See `Cluster.copies`."""
        kinds = "primary:", "replica:"
        return [name for kind in kinds for name in await asked(named_or_restarting, kind)]

    async def whereabouts(self, actor: str) -> Whereabouts:
        """See `Cluster.whereabouts`."""

        def look_up() -> Whereabouts:
            if (handle := find(actor)) is not None:
                return nodes.whereabouts(handle)
            return Whereabouts(starting=restarter.has_recipe(actor))

        return await asked(look_up)

    async def publish(self, table: RoutingTable) -> None:
        """See `Cluster.publish`."""
        try:
            await self.call(ROUTING, "publish", table)
        except Unreachable as error:
            if not is_not_running(error):
                raise
            await asked(start_routing)
            await self.call(ROUTING, "publish", table)

    async def published(self) -> int:
        """See `Cluster.published`."""
        return int(await self.call(ROUTING, "published", seconds=limits.REGISTRY_SECONDS))

    async def replace_routing(self) -> None:
        """See `Cluster.replace_routing`."""
        node = (await self.whereabouts(ROUTING)).node
        await self.kill(ROUTING)
        await asked(start_routing, node)

    async def nodes(self) -> list[Node]:
        """See `Cluster.nodes`."""
        return await asked(nodes.live_nodes)

    async def start_followers(self, sites: Sequence[Site]) -> None:
        """See `Cluster.start_followers`."""
        there = await asked(named, "follower:")
        for site in sites:
            if site.follower not in there:
                await asked(start_follower, site, self._settings)

    async def survey(self, sites: Sequence[Site], *, spare: bool, scope: SurveyScope = HELD_NODES) -> Survey:
        """See `Cluster.survey`."""
        start = partial(start_follower, settings=self._settings)
        return await asked(
            partial(followers_of, spare=spare, scope=scope), tuple(sites), self._settings, start
        )

    async def note_registry_members(self, members: Members) -> None:
        """See `Cluster.note_registry_members`."""
        await asked(nodes.remember_members, members)

    async def draining(self) -> Mapping[str, bool]:
        """See `Cluster.draining`."""
        return await asked(drain_requests.draining)

    async def request_drain(self, node: str, is_requested: bool) -> None:
        """See `Cluster.request_drain`."""
        await asked(drain_requests.set_requested, node, is_requested)

    async def gateways(self) -> Sequence[str]:
        """See `Cluster.gateways`."""
        return await asked(named, "gateway:")

    async def move_gateway(self, name: str, node: str) -> None:
        """See `Cluster.move_gateway`."""
        with contextlib.suppress(Error):  # a gateway that does not respond must go too
            await self.call(name, "hand_over", node, seconds=limits.START_SECONDS + limits.CALL_SECONDS)
        await self.kill(name)

    def directory(self, database_id: str, role: str) -> str:
        """See `Cluster.directory`."""
        return copy_directory(database_id, role)


def start_follower(site: Site, settings: Settings) -> Any:
    """A follower actor on the node that has, or gets, its directory; on no other."""
    directory = os.path.join("followers", str(follower_number(site.follower)))
    actor = actor_of(forwarder(Follower), site.follower, on_node(site.node))
    return actor.remote(site.follower, site.region, directory, settings, RaySurroundings())


def start_registry(plan: RegistryPlan, avoid: str = "") -> Any:
    """The registry actor, the one that lives if one does. avoid: a node where it should not be, if there is another."""
    cluster = RayCluster(plan.settings)
    registry_id = plan.record.registry_id
    directory = cluster.directory(registry_id, "primary")
    config = PrimaryConfig(registry_id, REGISTRY_DATABASE, plan.members, plan.sites[0].region, directory)
    arguments = config, plan.settings, RaySurroundings(), cluster, plan.sites, plan.record.rebuilt
    return _start_guarded(Registry, REGISTRY, on_held_nodes(avoid=avoid), *arguments)


def replace_registry(node: str) -> None:
    """See `Statuses.replace_registry`. If this process dies midway, the registry's next caller starts it."""
    plan, handle = nodes.recall(), find(REGISTRY)
    if plan is not None and handle is not None and nodes.node_of(handle) == node:
        ray.kill(handle, no_restart=True)
        start_registry(plan, node)


def start_routing(avoid: str = "", sites: Sequence[Site] = ()) -> Any:
    """Start the routing actor, as `start_registry` does. See `on_held_nodes` for `sites`."""
    return _start_guarded(Routing, ROUTING, on_held_nodes(avoid=avoid, sites=sites), RayStatuses())


def _start_guarded(service: type, name: str, options: dict[str, Any], *arguments: object) -> Any:
    """Start an actor that refuses calls without the keyword `protocol=PROTOCOL`."""
    actor = actor_of(compatibility.guarded(service), name, options)
    return actor.remote(service, compatibility.refusal_of_unversioned, *arguments)


class RayStatuses(RaySurroundings):
    """What the routing actor needs of the cluster."""

    async def status(self, actor: str) -> ActorStatus:
        """See `Statuses.status`."""
        found: ActorStatus = await self.call(actor, "status", seconds=limits.STATUS_SECONDS)
        return found

    async def bookmarks(self, host: str, source: str, version: int) -> GuestBookmarks:
        """See `Statuses.bookmarks`."""
        return await remote(Host, self.call, host, limits.STATUS_SECONDS).bookmarks(source, version)

    async def report_lost(self, actor: str) -> None:
        """See `Statuses.report_lost`."""
        with contextlib.suppress(Error):
            await self.call(REGISTRY, "report_lost", actor)

    async def replace_registry(self, node: str) -> None:
        """See `Statuses.replace_registry`."""
        await asked(replace_registry, node)

    async def keep_policy(self, policy: bytes) -> None:
        """See `Statuses.keep_policy`."""
        await asked(nodes.keep_policy, policy)

    async def kept_policy(self) -> bytes:
        """See `Statuses.kept_policy`."""
        return await asked(nodes.kept_policy)
