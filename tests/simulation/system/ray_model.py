"""A system in several regions, in which the code of `actors/cluster` runs on a model of Ray.

`System` replaces the `Cluster` port. This module replaces only Ray itself, so the real code chooses the nodes, restarts
actors, caches handles, waits for the head and finds the journals of returned nodes. The model has the supplied set-up:

- The head keeps its state over a restart, and never declares a node dead by itself.
- Each request to the head takes a round trip, and blocks while the head is out of reach.
- A node has a new id after each restart. Ray lists the old id until raylite removes it.
- A process learns of an actor's death only from the head. A killed actor runs until the head reaches its node.
"""

from __future__ import annotations

import asyncio
import contextvars
import enum
import random
import sys
import threading
from _thread import LockType
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from ray.exceptions import ActorDiedError, ActorUnavailableError, GetTimeoutError, RayError
from tests.simulation.system.loop import Process, Thread, running
from tests.simulation.system.machines import Node
from tests.simulation.system.network import ONE_WAY_SECONDS, Connected
from tests.simulation.system.system import (
    REGISTRY_ID,
    SYSTEM,
    Actor,
    Driver,
    SimulatedSurroundings,
    SyncedDisk,
    System,
)

from raylite.actors.cluster import (
    actor_environment,
    admission,
    dead_nodes,
    handle_cache,
    head,
    head_status,
    launch,
    node_probe,
    nodes,
    ray_calls,
    ray_private,
    restart_history,
    restarter,
)
from raylite.actors.cluster.ray_private import Raylet, RayletMiss
from raylite.actors.follower.follower import Follower
from raylite.actors.startup.data_directory import DirectoryContents, JournalDirectory
from raylite.policies.placement.followers import assign_follower_actors_to_nodes, choose_followers
from raylite.policies.placement.storage_nodes import (
    nodes_eligible_for_followers,
    recompute_follower_node_count_target,
)
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.system import (
    RAY_NAMESPACE,
    ROUTING_ACTOR_NAME,
    STORAGE_NODE_LABEL,
    RegistryStartArguments,
    Settings,
    SystemRecord,
    parse_follower_number,
)
from raylite.runtime.ports.peers import PeerActorClient

HEAD = "the head"
"""The name under which `RaySystem.calls` counts requests to the head."""
NODE_START_SECONDS = (1.0, 3.0)
"""Time that Ray takes to start on a machine."""
_RESTARTER_SCAN_SECONDS = 0.5


class Topology(NamedTuple):
    """The region and zone of each storage node, and the regions of the head and the bucket.

    A head that is not bare is the first storage node of its region.
    """

    storage: Sequence[tuple[str, str]]
    head_region: str
    is_head_bare: bool = False
    bucket_region: str = "enam"


class State(enum.StrEnum):
    """An actor's state in the head's table."""

    PENDING = "PENDING_CREATION"
    ALIVE = "ALIVE"
    DEAD = "DEAD"


class RayActor(Actor):
    """One creation of a named actor. `node` is the machine, and `node_id` the start of Ray on it."""

    def __init__(self, actor_id: str, recipe: restarter.ActorStartRecipe, node: Node) -> None:
        super().__init__(recipe.options["name"], None, node)
        self.id, self.recipe = actor_id, recipe
        self.node_id = self.death_reason = ""
        self.state = State.PENDING
        self.context = contextvars.Context()
        self.handles: list[Handle] = []
        self.replies: dict[asyncio.Future[Any], Handle] = {}
        """The calls that the current process is running."""


class Handle:
    """One process's handle of an actor. `state` is what the head last told that process."""

    def __init__(self, system: RaySystem, actor: RayActor, holder: Process) -> None:
        self.system, self.actor, self.holder, self.state = system, actor, holder, actor.state
        actor.handles.append(self)

    def __getattr__(self, method: str) -> Any:
        found = SimpleNamespace(remote=partial(self.system.send, self, method))
        setattr(self, method, found)
        return found


class PerProcess:
    """Stands for a global object, of which each simulated process has its own."""

    def __init__(self, make: Callable[[], object]) -> None:
        self._make, self._objects = make, dict[Process | None, object]()

    def __getattr__(self, name: str) -> Any:
        if (process := running.get()) not in self._objects:
            self._objects[process] = self._make()
        return getattr(self._objects[process], name)


class ProcessLock:
    """Stands for a global lock that is held during a request to the head. A real one would stop the simulator."""

    def __init__(self, loop: Connected) -> None:
        self._loop, self._holders = loop, set[Process | None]()

    def __enter__(self) -> None:
        while running.get() in self._holders:
            self._loop.park(0.05)
        self._holders.add(running.get())

    def __exit__(self, *_: object) -> None:
        self._holders.remove(running.get())


class Surroundings(SimulatedSurroundings, launch.RayRoutingEnvironment):
    """An actor's environment. Whatever `SimulatedSurroundings` lacks is the real code."""

    node = launch.RayRoutingEnvironment.node
    ping_head = launch.RayRoutingEnvironment.ping_head
    store_routing_policy = launch.RayRoutingEnvironment.store_routing_policy
    load_routing_policy = launch.RayRoutingEnvironment.load_routing_policy


class RaySystem(System):
    """A `System` with distances between its regions, and a model of Ray.

    Attributes:
        actors: The actors that have a name in the head's table.
        head: The head's machine.
        calls: The number of calls so far, by the called actor's name or `HEAD`.
        reply_delays: The seconds by which an actor's replies are late, by name.
        on_start: Callbacks that get each actor whose process has just started.
    """

    def __init__(
        self, loop: Connected, seed: int, directory: Path, *, topology: Topology, **options: Any
    ) -> None:
        places = [*topology.storage, *[(topology.head_region, "")] * topology.is_head_bare]
        super().__init__(loop, seed, directory, regions=[region for region, _ in places], **options)
        self.topology = topology
        machines = [*self.nodes.values()]
        for node, (region, zone) in zip(machines, places, strict=True):
            node.zone, self.network.regions[node.name] = zone, region
            self.bucket.round_trips[node.name] = 2 * ONE_WAY_SECONDS.get(
                (region, topology.bucket_region), 0.0
            )
        self.storage_nodes = machines[: len(topology.storage)]
        in_region = [node for node in machines if node.region == topology.head_region]
        self.head = in_region[-1 if topology.is_head_bare else 0]
        self.calls = Counter[str]()
        self.reply_delays: dict[str, float] = {}
        self.on_start: list[Callable[[RayActor], None]] = []
        self.journals: dict[str, Node] = {}
        """The machine that has each follower's journal."""
        self._node_ids = {node.name: self._new_node_id() for node in machines}
        """The id of each machine on which Ray runs."""
        self._listed = {self._node_ids[node.name]: node for node in machines}
        self._created: dict[str, RayActor] = {}
        self._owners: dict[Process, RayActor] = {}
        self._named_handles: dict[tuple[Process, str], Handle] = {}
        self._store: dict[bytes, Any] = {}
        self._held: list[tuple[Callable[[], object], Callable[[], object]]] = []
        self._parked: deque[Callable[[], object]] = deque()
        self._outside = contextvars.Context()
        self._replace_ray()

    async def _start_actors(self) -> None:
        """Follow `actors/cluster/system.py`, on machines with empty disks."""
        founder, call = self.driver("founder", self.head.region), ray_calls.call_top_level_actor

        async def start() -> None:
            live = await asyncio.to_thread(nodes.live_nodes)
            sites = assign_follower_actors_to_nodes(nodes_eligible_for_followers(live), {}, 0)
            goal = recompute_follower_node_count_target(live, {site.node for site in sites})
            for site in sites:
                await asyncio.to_thread(launch.start_follower, site, self.settings, call)
            await asyncio.to_thread(launch.start_routing_actor, call, sites=sites)
            chosen = choose_followers(REGISTRY_ID, sites, sites[0].region, self.settings.regions)
            await self._create_catalogue_log(founder.peers, chosen)
            record, members = SystemRecord(0, SYSTEM, REGISTRY_ID, ""), self.members
            plan = RegistryStartArguments(record, members, sites, self.settings, goal, members, len(sites))
            await asyncio.to_thread(nodes.store_registry_start_args, plan)
            await asyncio.to_thread(launch.start_registry, plan, call)

        await founder.start(start())
        self.end_program(founder)

    def driver(self, name: str, region: str, beside: str = "") -> Driver:
        self.network.regions[name] = region
        return super().driver(name, region, beside)

    def peer_client(self, process: Process) -> PeerActorClient:
        return actor_environment.make_ray_peer_client(ray_calls.call_top_level_actor)

    # Faults

    def in_region(self, region: str) -> list[str]:
        """Return the names of a region's machines and programs."""
        return [name for name, there in self.network.regions.items() if there == region]

    def cut_off(self, some: Collection[str], but: Collection[str] = ()) -> None:
        """Separate these machines and programs from all others, except from those in `but`."""
        self.network.cut(some, [name for name in self.network.regions if name not in (*some, *but)])

    def heal(self) -> None:
        """End all cuts."""
        self._outside.copy().run(self.network.heal)
        self._silence_machines_without_power()
        self._changed()

    def set_head_down(self, is_down: bool) -> None:
        """Stop or restart the head's control service. The actors on its machine keep running."""
        self.is_head_down = is_down
        self._changed()

    def power_off(self, name: str) -> None:
        self.nodes[name].up = False
        self.nodes[name].boots += 1
        self._silence_machines_without_power()
        self._stop_ray(name, power=True)

    def power_on(self, name: str) -> None:
        self.network.mute.discard(name)
        self.network.deaf.discard(name)
        self._outside.copy().run(super().power_on, name)
        self._later(self.loop.random.uniform(*NODE_START_SECONDS), self._start_ray, self.nodes[name])
        self._changed()

    def kill(self, name: str, *, power: bool = False) -> None:
        found = self.find(name)
        if found and found[0].process:
            self._end_process(found[0], "WORKER_DIED", power=power)

    def crashed(self, process: Process, error: BaseException) -> None:
        super().crashed(process, error)
        if process.alive:  # Ray has given its name away
            self._end_process(self._owners[process], "WORKER_DIED")

    def left(self, process: Process) -> None:
        self.note(f"{process.name} left")
        if process.alive:
            self._end_process(self._owners[process], "INTENDED_USER_EXIT")

    def _silence_machines_without_power(self) -> None:
        for silent in (self.network.mute, self.network.deaf):
            silent.update(name for name, node in self.nodes.items() if not node.up)

    # Time and reach

    def _later(self, seconds: float, action: Callable[..., object], *arguments: object) -> None:
        self.loop.call_later(seconds, action, *arguments, context=self._outside)

    def _when(self, condition: Callable[[], object], action: Callable[[], object]) -> None:
        """Run `action` now, or after the change that makes `condition` true."""
        if condition():
            action()
        else:
            self._held.append((condition, action))

    def _changed(self) -> None:
        """Let everything proceed that waits for a node, a link or an actor's state."""
        self._later(0.0, self._proceed)

    def _proceed(self) -> None:
        for actor in self._created.values():
            for handle in actor.handles:
                if handle.state is not actor.state and self._reaches_head(handle.holder.node):
                    handle.state = actor.state
        held, self._held = self._held, []
        for condition, action in held:
            self._when(condition, action)
        while self._parked:
            self._parked.popleft()()

    def _are_connected(self, one: str, other: str) -> bool:
        return not (self.network.is_cut(one, other) or self.network.is_cut(other, one))

    def _reaches_head(self, name: str) -> bool:
        is_running = self.head.name in self._node_ids and not self.is_head_down
        return is_running and self._are_connected(name, self.head.name)

    def _responds(self, node_id: str, caller: str) -> bool:
        """Return whether Ray still runs under this id, on a machine that `caller` reaches."""
        node = self._listed.get(node_id)
        return (
            bool(node) and self._node_ids.get(node.name) == node_id and self._are_connected(caller, node.name)
        )

    def _one_way(self, one: str, other: str) -> float:
        return self.network.latency() + self.network.distance(one, other)

    def _at_head(self, request: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that blocks until the head has answered `request`."""

        def ask(*arguments: object, **options: object) -> Any:
            node = running.get().node
            self.calls[HEAD] += 1
            self.loop.park(2 * self._one_way(node, self.head.name))
            while not self._reaches_head(node):
                self.loop.park(None, self._parked)
            return request(*arguments, **options)

        return ask

    # Nodes

    def _new_node_id(self) -> str:
        return self.loop.random.randbytes(28).hex()

    def _start_ray(self, node: Node) -> None:
        def register() -> None:
            if node.up and node.name not in self._node_ids:
                for old in [one for one, there in self._listed.items() if there is node is self.head]:
                    self._unregister(old)
                node_id = self._node_ids[node.name] = self._new_node_id()
                self._listed[node_id] = node
                self.note(f"Ray runs on {node.name} as {node_id[:8]}")
                self._changed()

        self._when(lambda: node is self.head or self._reaches_head(node.name), register)

    def _stop_ray(self, name: str, *, power: bool) -> None:
        self._node_ids.pop(name, None)
        for actor in [*self._created.values()]:
            if actor.process and actor.process.node == name:
                self._end_process(actor, "", power=power)
        self._changed()

    def _unregister(self, node_id: str) -> None:
        """Declare a node dead. If it still runs, it exits once it hears of that, and a service manager restarts it."""
        if (node := self._listed.pop(node_id, None)) is None:
            return
        self.note(f"Ray removes {node_id[:8]} of {node.name}")
        for actor in [*self._created.values()]:
            if actor.node_id == node_id and actor.state is State.ALIVE:
                self._record_death(actor, "NODE_DIED")

        def restart() -> None:
            if self._node_ids.get(node.name) == node_id:
                self._stop_ray(node.name, power=False)
                self._later(self.loop.random.uniform(*NODE_START_SECONDS), self._start_ray, node)

        self._when(lambda: self._reaches_head(node.name), restart)
        self._changed()

    def _node_records(self) -> list[dict[str, Any]]:
        return [
            {
                "NodeID": node_id,
                "Alive": True,
                "NodeManagerAddress": node.name,
                "Resources": {"CPU": 2.0} | ({"node:__internal_head__": 1.0} if node is self.head else {}),
                "Labels": self._labels(node),
            }
            for node_id, node in self._listed.items()
        ]

    def _labels(self, node: Node) -> dict[str, str]:
        is_storage = "true" if node in self.storage_nodes else "false"
        return {nodes.REGION_LABEL: node.region, nodes.ZONE_LABEL: node.zone, STORAGE_NODE_LABEL: is_storage}

    def _raylets(self) -> dict[str, Raylet]:
        """The table is in the order of the nodes' starts."""
        return {
            node_id: Raylet(node.name, 0, started, node is self.head)
            for started, (node_id, node) in enumerate(self._listed.items())
        }

    def _find_missing(
        self, raylets: Mapping[str, Raylet], origin: str, seconds: float
    ) -> dict[str, RayletMiss]:
        """Check raylets from the machine `origin`. This blocks for `seconds` if one of them is silent."""
        hosts = {node_id: one.host for node_id, one in raylets.items()}
        if all(self._are_connected(origin, host) for host in hosts.values()):
            seconds = 4 * max((self._one_way(origin, host) for host in hosts.values()), default=0.0)
        self.loop.park(seconds)
        return {
            node_id: "refuses" if self._are_connected(origin, host) else "silent"
            for node_id, host in hosts.items()
            if not self._responds(node_id, origin)
        }

    def _check_from_head(
        self, raylets: Mapping[str, Raylet], suspects: Collection[str], seconds: float
    ) -> dict[str, RayletMiss]:
        self._run_on_nodes([self._at_head(self._node_ids.get)(self.head.name)])
        return self._find_missing({one: raylets[one] for one in sorted(suspects)}, self.head.name, seconds)

    def _run_on_nodes(self, node_ids: Sequence[str]) -> dict[str, Node]:
        """Wait for a task on each node, which starts a process. Return the machines that have run theirs."""
        asked = {one: raylet for one, raylet in self._at_head(self._raylets)().items() if one in node_ids}
        missed = self._find_missing(asked, running.get().node, limits.NODE_DISK_SCAN_TIMEOUT_SECONDS)
        self.loop.park(self.loop.random.uniform(*self.start_seconds))
        return {one: self.nodes[raylet.host] for one, raylet in asked.items() if one not in missed}

    def _scan_disks(self, asked: Sequence[Any], *_: object, **__: object) -> dict[str, DirectoryContents]:
        def journals(node: Node) -> tuple[JournalDirectory, ...]:
            names = [name for name, there in self.journals.items() if there is node]
            return tuple(JournalDirectory(parse_follower_number(one), SYSTEM, one, one) for one in names)

        found = self._run_on_nodes([one.id for one in asked])
        return {node_id: DirectoryContents(journals=journals(node)) for node_id, node in found.items()}

    # Actors

    def _create(self, recipe: restarter.ActorStartRecipe) -> Handle | None:
        if recipe.options["name"] in self.actors:
            return None
        actor = RayActor(f"{len(self._created):x}", recipe, self.head)
        self._created[actor.id] = self.actors[actor.name] = actor
        self._schedule(actor)
        return self._handle(actor)

    def _feasible_node_ids(self, options: dict[str, Any]) -> list[str]:
        """Return the first group of listed nodes that an actor's scheduling options allow."""
        strategy = options["scheduling_strategy"]
        if strategy != "DEFAULT":
            if strategy.node_id in self._listed:
                return [strategy.node_id]
            if not strategy.soft:
                return []
        for choice in (options, *options.get("fallback_strategy", ())):
            selector = choice.get("label_selector", {}).get(nodes.NODE_ID_LABEL)
            if found := [one for one in self._listed if selector is None or one in selector]:
                return found
        return []

    def _schedule(self, actor: RayActor) -> None:
        """Ray takes a random node for an actor that needs no CPU, and waits for it as long as it is listed."""
        if not (feasible := self._feasible_node_ids(actor.recipe.options)):
            self._record_death(actor, "UNSCHEDULABLE")
            return
        node_id = actor.node_id = self.loop.random.choice(feasible)
        actor.node = self._listed[node_id]

        def can_start() -> bool:
            return self._reaches_head(actor.node.name) and self._responds(node_id, self.head.name)

        def is_decided() -> bool:
            return actor.state is State.DEAD or node_id not in self._listed or can_start()

        def start() -> None:
            if actor.state is State.DEAD:
                return
            if node_id not in self._listed:
                self._schedule(actor)
            elif can_start():
                self._start_process(actor)
            else:
                wait()

        def wait() -> None:
            self._when(is_decided, partial(self._later, self.loop.random.uniform(*self.start_seconds), start))

        wait()

    def _start_process(self, actor: RayActor) -> None:
        process = actor.process = Process(self.loop, actor.name, actor.node.name)
        self._owners[process] = actor
        actor.context = contextvars.Context()
        actor.context.run(running.set, process)
        actor.context.run(self._construct, actor, process)
        actor.state = State.ALIVE
        actor.up.set()
        self.note(f"{actor.name} runs on {actor.node.name}")
        self._changed()
        for callback in self.on_start:
            callback(actor)

    def _construct(self, actor: RayActor, process: Process) -> None:
        def on_this_node(argument: object) -> object:
            if isinstance(argument, actor_environment.RayActorEnvironment):
                return Surroundings(self, process)
            return self.settings_on(actor.node) if isinstance(argument, Settings) else argument

        _prepare_process, _name, service, _refuse_caller, *given = actor.recipe.arguments
        arguments = [*map(on_this_node, given)]
        if service is Follower:
            assert self.journals.setdefault(actor.name, actor.node) is actor.node, "its journal is elsewhere"
            if actor.name not in self.disks:
                self.disks[actor.name] = SyncedDisk(self.loop, 100 * self.seed + len(self.disks))
            arguments.append(self.disks[actor.name])
        actor.service = service(*arguments)
        if actor.name == ROUTING_ACTOR_NAME:
            Thread(self.loop, self._restart_actors, "restarter").start()

    def _restart_actors(self) -> None:
        """Follow `Restarter.run`, but wait for a change instead of polling."""
        keeper = restarter.Restarter(lambda name, cause, _: self.note(f"{name} is restarted: {cause}"))
        while True:
            keeper.refresh_watched_actors()
            self.loop.park(_RESTARTER_SCAN_SECONDS, self._parked)
            keeper.restart_dead_actors()

    def _end_process(self, actor: RayActor, reason: str, *, power: bool = False) -> None:
        """End an actor's process. With a `reason`, its node reports that to the head."""
        process, node_id = actor.process, actor.node_id
        if not (process and process.alive):
            return
        actor.up.clear()
        self._outside.copy().run(self._die, process, power=power)
        replies, actor.replies = actor.replies, {}
        for reply, handle in replies.items():
            self._refuse(handle, process.node, reply)

        def report() -> None:
            if (
                actor.process is process
                and actor.state is State.ALIVE
                and self._responds(node_id, self.head.name)
            ):
                self._record_death(actor, reason)

        if reason:
            self._later(
                self._one_way(process.node, self.head.name),
                self._when,
                partial(self._reaches_head, process.node),
                report,
            )

    def _record_death(self, actor: RayActor, reason: str) -> None:
        if actor.recipe.options["max_restarts"] and reason in ("NODE_DIED", "WORKER_DIED"):
            self._end_process(actor, "")
            actor.state = State.PENDING
            self._schedule(actor)
        else:
            actor.state, actor.death_reason = State.DEAD, reason
            del self.actors[actor.name]
        self._changed()

    def _kill(self, handle: Handle, **_: object) -> None:
        actor = handle.actor
        if actor.state is not State.DEAD:
            self.note(f"{handle.holder.name} kills {actor.name} on {actor.node.name}")
            self._record_death(actor, "RAY_KILL")
            handle.state = actor.state
            if actor.name in self.journals and not self.has_journal(actor.name):
                del self.journals[actor.name]
            end = partial(
                self._later, self._one_way(self.head.name, actor.node.name), self._end_process, actor, ""
            )
            self._when(partial(self._reaches_head, actor.node.name), end)

    def _handle(self, actor: RayActor) -> Handle:
        key = running.get(), actor.name
        if key not in self._named_handles or self._named_handles[key].actor is not actor:
            self._named_handles[key] = Handle(self, actor, running.get())
        return self._named_handles[key]

    def _get_actor(self, name: str, namespace: str) -> Handle:
        """A process asks the head only if it has no handle of that name, or knows that the actor is dead."""
        known = self._named_handles.get((running.get(), name))
        if known and known.state is not State.DEAD:
            return known
        if (actor := self._at_head(self.actors.get)(name)) is None:
            raise ValueError(f"no actor is named {name}")
        return self._handle(actor)

    def _actor_record(self, handle: Handle) -> dict[str, Any]:
        actor = handle.actor
        pid = actor.process.pid if actor.process else 0
        return {"State": str(actor.state), "Address": {"NodeID": actor.node_id}, "Pid": pid}

    def _death_reason(self, actor_id: str) -> tuple[str, str] | None:
        reason = self._created[actor_id].death_reason
        return (reason, "") if reason else None

    # Calls

    def send(self, handle: Handle, method: str, *arguments: object, protocol: int = 0) -> asyncio.Future[Any]:
        """Call an actor. As in Ray, a call waits for the actor's start and for the network, and cannot be cancelled."""
        actor, here, reply = handle.actor, handle.holder.node, self.loop.create_future()
        self.calls[actor.name] += 1

        def can_leave() -> bool:
            return handle.state is State.DEAD or (
                handle.state is State.ALIVE and self._are_connected(here, actor.node.name)
            )

        def leave() -> None:
            if handle.state is State.DEAD:
                _settle(reply, None, ActorDiedError())
            elif handle.holder.alive:
                self._later(self._one_way(here, actor.node.name), arrive, actor.process)

        def arrive(process: Process) -> None:
            if process.alive:
                actor.replies[reply] = handle
                self.loop.create_task(
                    self._run_call(handle, method, arguments, reply), context=actor.context.copy()
                )
            else:
                self._refuse(handle, process.node, reply)

        self._when(can_leave, leave)
        return reply

    async def _run_call(
        self, handle: Handle, method: str, arguments: Sequence[Any], reply: asyncio.Future[Any]
    ) -> None:
        actor, result, failure = handle.actor, None, None
        try:
            if method == "__ray_call__":
                result = await asyncio.to_thread(arguments[0], actor.service)
            elif method != "__ray_ready__":
                result = await getattr(actor.service, method)(*arguments)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - Ray sends it to the caller
            if not isinstance(error, Error | asyncio.CancelledError):
                self.guest_crashed(f"{actor.name}.{method}", error)
            failure = RayError(f"{type(error).__name__}: {error}")
            failure.cause = error
        if actor.replies.pop(reply, None):
            link = actor.node.name, handle.holder.node
            seconds = self._one_way(*link) + self.reply_delays.get(actor.name, 0.0)
            self._when(
                partial(self._are_connected, *link),
                partial(self._later, seconds, _settle, reply, result, failure),
            )

    def _refuse(self, handle: Handle, node: str, reply: asyncio.Future[Any]) -> None:
        """Fail a call to a dead process, once its machine resets the connection or the head reports the death."""
        here = handle.holder.node

        def fail() -> None:
            is_dead = handle.state is State.DEAD
            _settle(reply, None, ActorDiedError() if is_dead else ActorUnavailableError("reset", None))

        self._when(
            lambda: handle.state is not State.ALIVE or self._are_connected(here, node),
            partial(self._later, self._one_way(here, node), fail),
        )

    def _wait_for_results(self, replies: list[asyncio.Future[Any]], timeout: float) -> list[Any]:
        until = self.loop.now + timeout
        while not all(one.done() for one in replies):
            if self.loop.now >= until:
                raise GetTimeoutError
            self.loop.park(0.05)
        return [one.result() for one in replies]

    def _wait(
        self, replies: list[asyncio.Future[Any]], num_returns: int, timeout: float
    ) -> tuple[list, list]:
        until = self.loop.now + timeout
        while sum(one.done() for one in replies) < num_returns and self.loop.now < until:
            self.loop.park(0.05)
        return [one for one in replies if one.done()], [one for one in replies if not one.done()]

    # The seams

    def _replace_ray(self) -> None:
        """Each seed has its own process, so nothing is put back. Any other use of Ray raises `AttributeError`."""
        at_head, store, loop = self._at_head, self._store, self.loop
        random.seed(f"scheduling {self.seed}")
        context = SimpleNamespace(
            get_node_id=lambda: self._node_ids[running.get().node],
            get_node_labels=lambda: self._labels(self.nodes[running.get().node]),
        )
        ray = SimpleNamespace(
            is_initialized=lambda: True,
            nodes=at_head(self._node_records),
            get_actor=self._get_actor,
            kill=at_head(self._kill),
            get=self._wait_for_results,
            wait=self._wait,
            get_runtime_context=lambda: context,
            util=SimpleNamespace(
                list_named_actors=at_head(
                    lambda **_: [{"name": name, "namespace": RAY_NAMESPACE} for name in self.actors]
                )
            ),
        )
        for name, module in sys.modules.items():
            if name.startswith("raylite.actors.cluster."):
                if hasattr(module, "ray"):
                    module.ray = ray
                if hasattr(module, "run_in_daemon_thread"):
                    module.run_in_daemon_thread = partial(loop.run_in_executor, None)
                for lock in [key for key, one in vars(module).items() if isinstance(one, LockType)]:
                    setattr(module, lock, ProcessLock(loop))
        private = {
            "kv_get": at_head(store.get),
            "kv_put": at_head(store.__setitem__),
            "kv_delete": at_head(lambda key: store.pop(key, None) is not None),
            "kv_keys": at_head(lambda prefix: [key for key in store if key.startswith(prefix)]),
            "actor_id": lambda handle: handle.actor.id,
            "is_known_alive": lambda handle: handle.state is State.ALIVE,
            "is_known_dead": lambda handle: handle.state is State.DEAD,
        }
        _replace(
            ray_private,
            **private,
            actor_record=at_head(self._actor_record),
            live_raylets=at_head(self._raylets),
            unregister_node=at_head(lambda node_id, _reason: self._unregister(node_id)),
            draining_nodes=at_head(dict),
            autoscaler_node_types=dict,
        )
        _replace(
            restarter.RAY_RESTARTER_BACKEND,
            **private,
            create_actor=at_head(self._create),
            death_reason=at_head(self._death_reason),
        )
        _replace(restarter, cloudpickle=SimpleNamespace(dumps=lambda one: one, loads=lambda one: one))
        _replace(restart_history, add=lambda restart: None)
        _replace(handle_cache, actor_handle_cache=PerProcess(handle_cache.ActorHandleCache))
        _replace(
            head,
            head_monitor=PerProcess(lambda: head.HeadNodeMonitor(at_head(lambda: None), loop.time)),
            threading=SimpleNamespace(
                Lock=threading.Lock, Thread=lambda target, name, daemon: Thread(loop, target, name)
            ),
        )
        _replace(
            node_probe,
            find_missing=lambda raylets: self._find_missing(
                raylets, running.get().node, limits.LIVENESS_CHECK_TIMEOUT_SECONDS
            ),
        )
        _replace(dead_nodes, _ask_head=self._check_from_head)
        _replace(head_status, leaves_nodes_to_raylite=at_head(lambda: True))
        for module in (launch, ray_calls):
            _replace(module, _dead_node_remover=PerProcess(dead_nodes.DeadNodeRemover))
        _replace(admission, find_refusals=lambda *_: {})
        _replace(
            nodes,
            scan_data_directories=self._scan_disks,
            store_system_metadata=lambda asked, *_: len(self._run_on_nodes([one.id for one in asked])),
        )


def _replace(owner: object, **attributes: object) -> None:
    for name, value in attributes.items():
        assert hasattr(owner, name), f"{owner} no longer has {name}"
        setattr(owner, name, value)


def _settle(reply: asyncio.Future[Any], result: object, failure: Exception | None) -> None:
    if reply.done():
        return
    if failure is None:
        reply.set_result(result)
    else:
        reply.set_exception(failure)
