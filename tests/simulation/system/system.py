"""A whole system on simulated nodes: the real services, and beneath them what stands for Ray, disks and a bucket."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import os
import traceback
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from itertools import permutations
from pathlib import Path
from random import Random
from typing import Any, TypeVar

import msgspec
from tests.simulation.system import broken_disks
from tests.simulation.system.loop import Device, Loop, Process, running
from tests.simulation.system.machines import Node, Simulated
from tests.simulation.system.network import Connected
from tests.simulation.system.store import ADDRESS, Bucket
from tests.support.log_disk import Disk

from raylite.actors.cold import keys, marker
from raylite.actors.cold.recovery import log_start_after_recovery
from raylite.actors.follower.follower import Follower
from raylite.actors.follower.ownership import SEGMENT_FILE_SUFFIX
from raylite.actors.registry.registry import Registry
from raylite.actors.registry.standby import Standby
from raylite.actors.registry.supervision.liveness import FailureDetector
from raylite.actors.registry.supervision.registry_failure import detect_registry_failure
from raylite.actors.routing.routing import Routing
from raylite.actors.startup.configs import (
    registry_primary_config,
    relative_follower_directory,
)
from raylite.actors.startup.processes import process_class_and_arguments
from raylite.client.database import AsyncDatabase
from raylite.client.handles import open_database_handle
from raylite.client.runtime import Runtime
from raylite.policies.placement.actors import Wish, rank_nodes
from raylite.policies.placement.storage_nodes import DEFAULT_JOURNAL_SCAN_SCOPE, JournalScanScope
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, RoutingTable
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import DatabaseExists, Error, Unreachable
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX, PROCESS_NAME_PREFIXES
from raylite.protocol.jurisdictions import parse_jurisdictions
from raylite.protocol.operations import CreateDatabase
from raylite.protocol.quorum import Member, Members
from raylite.protocol.regions import Regions
from raylite.protocol.replication import messages as m
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    ROUTING_ACTOR_NAME,
    STANDBY_ACTOR_NAME,
    FollowerLocation,
    Settings,
    SystemRecord,
    follower_actor_name,
)
from raylite.protocol.system import Node as Named
from raylite.runtime.platform import machine
from raylite.runtime.ports.cluster import ActorProcessState, DiskScanResult
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.registry import LookUp
from raylite.runtime.ports.rpc import ACTOR_NOT_RUNNING_REASON, make_actor_proxy, route_calls_through_process
from raylite.runtime.stream.codec import WireMessage, decode_wire_message, encode_wire_message

T = TypeVar("T")

REGIONS = ("enam", "weur", "apac")
NODES = 6
JURISDICTIONS = f"east=weur,apac@{ADDRESS}-east;eu=weur@{ADDRESS}-eu"
SYSTEM, REGISTRY_ID = "system", "0123456789abcdef0123456789abcdef"
START_SECONDS = (0.05, 0.4)
"""How long an actor's process takes to come up."""
RESTART_SECONDS = (0.3, 1.5)
"""How soon Ray brings up an actor whose process died."""
NOTICE_SECONDS = 2.0
"""A call of an actor whose process died meanwhile fails within this time."""


class SyncedDisk(Disk):
    """A follower's disk; syncs take their time, which `sync_seconds` bounds.

    Reads queue. Each takes `read_seconds`, and more by its size. The default rate includes the checksums.
    """

    read_seconds = 0.00002
    read_bytes_per_second = 200e6

    def __init__(self, loop: Loop, seed: int) -> None:
        super().__init__(seed)
        self.loop = loop
        self.sync_seconds = 0.003
        self.bytes_read = 0
        self._reads = Device(loop)

    def pread(self, descriptor: int, size: int, offset: int) -> bytes:
        data = super().pread(descriptor, size, offset)
        self.bytes_read += len(data)
        self._reads.occupy(self.read_seconds + len(data) / self.read_bytes_per_second)
        return data

    def fdatasync(self, descriptor: int) -> None:
        self.loop.park(self.loop.random.uniform(0.0002, self.sync_seconds))
        super().fdatasync(descriptor)

    def damage(self, chance: Random) -> None:
        """Flips a bit of something that was written."""
        segments = {path: inode for path, inode in self._names.items() if path.suffix == SEGMENT_FILE_SUFFIX}
        written = {path: len(inode.cache.rstrip(b"\0")) for path, inode in segments.items()}
        if found := [path for path, size in written.items() if size]:
            path = chance.choice(found)
            self.flip(path, chance.randrange(written[path]), 1 << chance.randrange(8))


class Actor:
    """A named actor: how its processes are made, and the one that lives or is to come. up: it has one that runs."""

    def __init__(self, name: str, make: Callable[[Node, SimulatedSurroundings], object], node: Node) -> None:
        self.name, self.make, self.node = name, make, node
        self.process: Process | None = None
        self.service: Any = None
        self.within: Sequence[str] = ()
        self.up = asyncio.Event()


class System:
    """Nodes, actors by name, and what stands for Ray. crashes: of processes that ended themselves, in words.

    drains: the draining nodes, each with whether Ray drains it; stopped: the followers that the registry has ended.
    noted: what happened from outside, with its time, for whoever reads a failed seed.
    """

    def __init__(
        self,
        loop: Connected,
        seed: int,
        directory: Path,
        *,
        cold: bool = True,
        rest_seconds: float = 0.0,
        config: Config = DEFAULT_CONFIG,
        resident: bool = False,
        regions: Sequence[str] = (),
    ) -> None:
        self.is_resident = resident
        regions = regions or [REGIONS[n % 3] for n in range(NODES)]
        if resident:
            config = msgspec.structs.replace(config, jurisdictions=JURISDICTIONS)
        self.loop, self.seed, self.directory = loop, seed, directory
        self.network = loop.network
        self.nodes = {f"node-{n}": Node(f"node-{n}", region) for n, region in enumerate(regions)}
        self.machine = Simulated(loop, self.nodes, seed)
        self.actors: dict[str, Actor] = {}
        self.disks: dict[str, SyncedDisk] = {}
        self.bucket = Bucket(loop, machine.wall_seconds)
        self.buckets = {ADDRESS: self.bucket} | {
            one.cold: Bucket(loop, machine.wall_seconds, one.cold)
            for one in parse_jurisdictions(config.jurisdictions)
        }
        self.settings = Settings(
            SYSTEM,
            str(directory),
            b"k" * 32,
            Regions(),
            cold=ADDRESS if cold else "",
            hibernate_seconds=rest_seconds,
            config=config,
        )
        self.members = Members(())
        self.rebuilt = None
        self.start_seconds = START_SECONDS
        self.is_head_down = self.do_callers_replace_registry = False
        self._checking_registry: set[Process] = set()
        self.node_notice_seconds = 0.0
        """How long Ray takes to notice that a node is gone."""
        self._lost_at: dict[str, float] = {}
        self._handles: set[tuple[Process, Process | None]] = set()
        self.drains: dict[str, bool] = {}
        self.stopped: dict[str, Actor] = {}
        self.noted: list[str] = []
        self.crashes: list[str] = []

    def note(self, what: str) -> None:
        """Notes that something happened."""
        self.noted.append(f"{self.loop.now - 1000:.3f} {what}")

    async def start(self) -> None:
        """Founds a system: five followers have the registry's log, then the registry starts."""
        is_encrypted = self.is_resident and self.seed % 2 == 0
        for one in self.settings.cold_stores:
            bucket = self.buckets[one.cold or ADDRESS]
            if is_encrypted:
                os.environ[keys.KEY_VARIABLE] = "5a" * 32  # each seed has its own process
                keys.accept_newest_operator_key(bucket)
            marker.claim_store(bucket, marker.OwnerMarker(SYSTEM, REGISTRY_ID, is_encrypted, one.name))
        await self._start_actors()

    def destroy(self) -> None:
        """Lose every process, every disk and cold storage."""
        for name in [*self.actors]:
            self.end(name)
        for lost in (self.disks, self.stopped, self.buckets):
            lost.clear()
        self.directory /= "successor"
        self.directory.mkdir()

    async def recover(self, record: SystemRecord, cold: str) -> None:
        """After `destroy`, start the system that has taken over the bucket `cold`."""
        self.bucket, self.rebuilt = self.buckets[cold], record.rebuilt
        self.settings = msgspec.structs.replace(
            self.settings, system_id=record.system_id, cold=cold, data_dir=str(self.directory)
        )
        await self._start_actors()

    async def _start_actors(self) -> None:
        for node in self.nodes:
            self.start_follower(node)
        followers = [*map(follower_actor_name, range(limits.FOLLOWERS))]
        await self._create_catalogue_log(self.driver("founder", "enam").peers, followers)
        self.start_routing()
        self.start_registry()

    async def _create_catalogue_log(self, peers: PeerActorClient, followers: Sequence[str]) -> None:
        joined: list[Member] = []
        for name in followers:
            while not isinstance(
                answer := await self.told(peers, name, m.CreateLogRequest(REGISTRY_ID)), m.CreateLogReply
            ):
                await asyncio.sleep(0.05)  # its journal is not open yet
            joined.append(Member(name, answer.incarnation))
        self.members = Members(tuple(joined))
        base = log_start_after_recovery(self.rebuilt, self.members) if self.rebuilt else None
        for member in joined:
            await self.told(
                peers,
                member.follower,
                m.BootstrapLogRequest(REGISTRY_ID, member.incarnation, self.members, base),
            )

    async def told(
        self, peers: PeerActorClient, follower: str, message: m.FollowerRequest
    ) -> WireMessage | None:
        """What a follower answers."""
        answer: bytes = await peers.call(follower, "ask", encode_wire_message(message), seconds=60.0)
        return decode_wire_message(answer) if answer else None

    def driver(self, name: str, region: str, beside: str = "") -> Driver:
        """A process outside the system's nodes that uses it. beside: a node whose files it sees nevertheless."""
        settings = self.settings_on(self.nodes[beside]) if beside else self.settings
        return Driver(self, Process(self.loop, name, name), region, settings)

    def peer_client(self, process: Process) -> PeerActorClient:
        """Return the client through which a process calls actors."""
        return PeerActorClient(partial(self.call, process))

    # Actors

    def start_follower(self, node: str, extra: str = "") -> None:
        """Start a node's follower, or an extra one with this name. An extra one has a disk of its own."""
        name, disk = extra or follower_actor_name(int(node.rpartition("-")[2])), extra or node
        self.disks.setdefault(disk, SyncedDisk(self.loop, self.seed * NODES + len(self.disks)))

        def make(there: Node, surroundings: SimulatedSurroundings) -> Follower:
            directory = relative_follower_directory(name)
            return Follower(
                name, there.region, directory, self.settings_on(there), surroundings, self.disks[disk]
            )

        self.begin(name, make, self.nodes[node])

    def has_journal(self, follower: str) -> bool:
        """Return whether a follower with a disk of its own has any file there."""
        return bool(self.disks[follower]._names)

    def start_registry(self, avoid: str = "", preferred: str = "") -> None:
        sites = tuple(self.sites)

        def make(node: Node, surroundings: SimulatedSurroundings) -> Registry:
            config = registry_primary_config(REGISTRY_ID, self.members, node.region)
            cluster = SimulatedCluster(self)
            return Registry(config, self.settings_on(node), surroundings, cluster, sites, self.rebuilt)

        self.begin(REGISTRY_ACTOR_NAME, make, self.somewhere(Wish(avoid=avoid, node=preferred)))

    def start_routing(self, avoid: str = "", apart_from: Named | None = None) -> None:
        self.begin(
            ROUTING_ACTOR_NAME,
            lambda node, surroundings: Routing(surroundings),
            self.somewhere(Wish(avoid=avoid, apart_from=apart_from)),
        )

    @property
    def sites(self) -> list[FollowerLocation]:
        """Where followers run."""
        return [
            FollowerLocation(name, actor.node.name, actor.node.region)
            for name, actor in (self.actors | self.stopped).items()
            if name.startswith("follower:")
        ]

    @property
    def staying_sites(self) -> list[FollowerLocation]:
        """The sites on nodes that do not drain."""
        return [site for site in self.sites if site.node not in self.drains]

    @property
    def guests(self) -> dict[str, tuple[Actor, Any]]:
        """The host and the service of each running guest, by name. A sleeping or unopened one has none."""
        found = {}
        for name, actor in self.actors.items():
            if name.startswith(HOST_ACTOR_NAME_PREFIX) and actor.up.is_set():
                supervisor = actor.service.guest_supervisor
                found |= {service.name: (actor, service) for service in supervisor.running_guests()}
                found |= dict.fromkeys((*supervisor.sleep.sleepers, *supervisor.unopened), (actor, None))
        return found

    def find(self, name: str) -> tuple[Actor, Any] | None:
        """Return the actor whose process runs this name, and the service, which is None before its first start."""
        actor = self.actors.get(name)
        return self.guests.get(name) or (None if actor is None else (actor, actor.service))

    def service(self, name: str) -> Any:
        """Return the service of an actor or guest, or None. A sleeper is resumed for that."""
        host, service = self.guests.get(name, (None, None))
        if host is not None and service is None and not host.process.paused:
            self.run_in(host, host.service.guest_supervisor._resume_named, name)
        return found[1] if (found := self.find(name)) else None

    def run_in(self, actor: Actor, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function as part of an actor's process."""
        context = contextvars.copy_context()
        context.run(running.set, actor.process)
        return context.run(function, *arguments)

    def crash_guest(self, name: str) -> None:
        """Make a guest fail as after a fault. Its host keeps running."""
        actor, _ = self.guests[name]
        supervisor, fault = actor.service.guest_supervisor, Unreachable(name, "a simulated fault")
        self.run_in(actor, supervisor._on_guest_ended, supervisor._assigned_guests[name], fault)

    def guest_crashed(self, name: str, error: BaseException) -> None:
        """Record a guest's failure. This stands in for the log."""
        self.crashes.append(f"{name}: {type(error).__name__}: {error}")
        where = "" if isinstance(error, Error) else "".join(traceback.format_exception(error)[-4:])
        self.note(f"crash of the guest {self.crashes[-1]}\n{where}".strip())

    def settings_on(self, node: Node) -> Settings:
        """Each node has a disk of its own."""
        return msgspec.structs.replace(self.settings, data_dir=str(self.directory / node.name))

    def somewhere(self, wish: Wish) -> Node:
        """Return one of the best nodes that are up, as `actors/cluster/scheduling.py` does."""
        alive = [one for one in self.nodes.values() if one.up and one.region in (wish.within or [one.region])]
        if caller := running.get():  # on Ray, the caller probes the nodes
            cuts = self.network.cuts
            alive = [one for one in alive if cuts.isdisjoint(permutations((caller.node, one.name)))] or alive
        if wish.node and self.nodes[wish.node] in alive and wish.node not in self.drains:
            return self.nodes[wish.node]
        alive = [node for node in alive if node.name not in self.drains] or alive
        if not alive:
            raise Unreachable("Ray", "no node is up")
        best = rank_nodes(wish, [Named(one.name, one.region) for one in alive], self.settings.regions)[0]
        return self.nodes[self.loop.random.choice(best).id]

    def begin(
        self,
        name: str,
        make: Callable[[Node, SimulatedSurroundings], object],
        node: Node,
        within: Sequence[str] = (),
    ) -> None:
        """Starts an actor unless there is one of that name."""
        if name not in self.actors:
            self.actors[name] = Actor(name, make, node)
            self.actors[name].within = within
            self._soon(self.loop.random.uniform(*self.start_seconds), name)

    def _soon(self, seconds: float, name: str) -> None:
        actor = self.actors[name]
        self.loop.call_later(seconds, self._spawn, actor, context=contextvars.Context())

    def _spawn(self, actor: Actor) -> None:
        if self.actors.get(actor.name) is not actor or (actor.process and actor.process.alive):
            return
        if self.is_head_down or (not actor.node.up and self.seems_up(actor.node)):
            self._soon(1.0, actor.name)
            return
        if not actor.node.up and actor.name == STANDBY_ACTOR_NAME:  # it is pinned, so Ray gives it up
            self.end(actor.name)
            return
        if not actor.node.up and not actor.name.startswith("follower:"):
            with contextlib.suppress(Unreachable):
                actor.node = self.somewhere(Wish(actor.node.region, tuple(actor.within)))
        if not actor.node.up:
            self._soon(1.0, actor.name)
            return
        process = actor.process = Process(self.loop, actor.name, actor.node.name)
        contextvars.copy_context().run(self._make, actor, process)
        actor.up.set()

    def _make(self, actor: Actor, process: Process) -> None:
        running.set(process)
        actor.service = actor.make(actor.node, SimulatedSurroundings(self, process))

    def end(self, name: str) -> None:
        """Ends an actor for good."""
        actor = self.actors.pop(name, None)
        if actor is not None:
            actor.up.set()  # Ray fails the calls that wait for its start
            if actor.process is not None:
                self._die(actor.process)

    def kill(self, name: str, *, power: bool = False) -> None:
        """As SIGKILL, or as if its machine lost power; Ray starts it anew. A guest takes its host with it."""
        actor = self.actors.get(name) or self.guests.get(name, (None,))[0]
        if actor is None or actor.process is None or not actor.process.alive:
            return
        name = actor.name
        actor.up.clear()
        self._die(actor.process, power=power)
        self._soon(self.loop.random.uniform(*RESTART_SECONDS), name)

    def _die(self, process: Process, *, power: bool = False) -> None:
        if not process.alive:
            return
        process.kill()
        self.network.end(process, power=power)
        if process.name.startswith("follower:"):
            disk = self.disks.get(process.name) or self.disks[process.node]
            disk.lose_power() if power else disk.kill()

    def power_off(self, name: str) -> None:
        """A machine is gone, with all that runs there and what its disk had not synced."""
        node = self.nodes[name]
        node.up = False
        self._lost_at[name] = self.loop.now
        node.boots += 1
        for actor in list(self.actors.values()):
            if actor.process is not None and actor.process.node == name:
                self.kill(actor.name, power=True)

    def seems_up(self, node: Node) -> bool:
        """Whether Ray lists the node as alive."""
        return node.up or self.loop.now < self._lost_at.get(node.name, 0.0) + self.node_notice_seconds

    async def reach_head(self) -> None:
        """Wait for Ray's head, as every request to it does."""
        await asyncio.sleep(self.network.latency())
        until = self.loop.now + limits.ACTOR_START_TIMEOUT_SECONDS
        while self.is_head_down:
            if self.loop.now >= until:
                raise Unreachable("Ray", "a request to the cluster timed out")
            await asyncio.sleep(0.5)

    def power_on(self, name: str) -> None:
        """It is back."""
        self.nodes[name].up = True
        self.network.power_on(name)

    def lose_disk(self, name: str) -> None:
        """A follower's machine comes back with an empty disk."""
        self.kill(follower_actor_name(int(name.rpartition("-")[2])))
        self.disks[name] = SyncedDisk(self.loop, self.seed + 7919 * len(self.noted))

    def break_disk(self, name: str) -> None:
        """Fail every later write to a node's disk. Its processes keep running."""
        self.disks[name]._step = broken_disks.fail
        broken_disks.make_read_only(self.directory / name)

    def crashed(self, process: Process, error: BaseException) -> None:
        """A process ended itself."""
        what = f"{process.name}: {type(error).__name__}: {error}"
        self.crashes.append(what)
        where = "" if isinstance(error, Error) else "".join(traceback.format_exception(error)[-4:])
        self.note(f"crash of {what}\n{where}".strip())
        if self._lives(process):
            self.kill(process.name)

    def end_program(self, driver: Driver) -> None:
        """A program ends, as with SIGKILL."""
        self._die(driver.process)

    def left(self, process: Process) -> None:
        """A process ended itself for good."""
        self.note(f"{process.name} left")
        if self._lives(process):
            self.end(process.name)
            if process.name == REGISTRY_ACTOR_NAME:  # on Ray, its next caller starts it
                self.start_registry()

    def _lives(self, process: Process) -> bool:
        actor = self.actors.get(process.name)
        return actor is not None and actor.process is process

    async def call(
        self,
        caller: Process,
        actor: str,
        method: str,
        *arguments: object,
        seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS,
    ) -> Any:
        """Call an actor's method, with the delays and failures of a Ray call."""
        timer = None
        if actor == REGISTRY_ACTOR_NAME and self.do_callers_replace_registry:
            check = partial(self._replace_registry_if_hung, caller)
            timer = self.loop.call_later(
                limits.REGISTRY_RESPONSE_WAIT_SECONDS, lambda: self.loop.create_task(check())
            )
        try:
            async with asyncio.timeout(seconds):
                return await self._called(caller, actor, method, arguments)
        except TimeoutError:
            raise Unreachable(actor, f"no answer to {method} within {seconds:g} s") from None
        finally:
            if timer:
                timer.cancel()

    async def _replace_registry_if_hung(self, caller: Process) -> None:
        """Do what a caller of the registry does on Ray."""
        registry = self.actors.get(REGISTRY_ACTOR_NAME)

        async def responds() -> object:
            is_replaced = self.actors.get(REGISTRY_ACTOR_NAME) is not registry
            return is_replaced or await self.call(caller, REGISTRY_ACTOR_NAME, "status")

        async def inspect(member: Member) -> object:
            request = encode_wire_message(m.LogStatusRequest(REGISTRY_ID))
            return decode_wire_message(await self.call(caller, member.follower, "ask", request))

        if caller not in self._checking_registry:
            self._checking_registry.add(caller)
            with contextlib.suppress(Error):
                detector = FailureDetector(SimulatedCluster(self), lambda: self.sites)
                failure = await detect_registry_failure(detector, responds, self.members, inspect)
                if failure and self.actors.get(REGISTRY_ACTOR_NAME) is registry:
                    self.note(f"{caller} replaces the registry on {registry.node.name}")
                    self.end(REGISTRY_ACTOR_NAME)
                    self.start_registry(registry.node.name)
            self._checking_registry.discard(caller)

    async def _called(self, caller: Process, name: str, method: str, arguments: Sequence[object]) -> Any:
        await asyncio.sleep(2 * self.network.latency())
        actor = self.actors.get(name)
        if self.is_head_down and (actor is None or (caller, actor.process) not in self._handles):
            await self.reach_head()  # only the head can look up a name
            actor = self.actors.get(name)
        if actor is None:
            raise Unreachable(name, ACTOR_NOT_RUNNING_REASON)
        await actor.up.wait()
        if self.actors.get(name) is not actor:
            raise Unreachable(name, "no such actor answers (ActorDiedError)")
        process = actor.process
        assert process is not None, "it is up"
        self._handles.add((caller, process))
        while self.network.is_cut(caller.node, process.node) or self.network.is_cut(
            process.node, caller.node
        ):
            await asyncio.sleep(0.1)
        context = contextvars.copy_context()
        context.run(running.set, process)
        task = context.run(self.loop.create_task, _answered(actor.service, method, arguments))
        await asyncio.wait({task, process.died}, return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            await asyncio.sleep(self.loop.random.uniform(0, NOTICE_SECONDS))
            raise Unreachable(name, "no such actor answers (ActorDiedError)")
        await asyncio.sleep(self.network.latency())
        while (process.node, caller.node) in self.network.cuts:
            await asyncio.sleep(0.1)
        return task.result()


async def _answered(service: Any, method: str, arguments: Sequence[object]) -> Any:
    try:
        return await getattr(service, method)(*arguments)
    except Error:
        raise
    except Exception as error:
        raise Unreachable(method, f"{type(error).__name__}: {error}") from error


class SimulatedSurroundings:
    """Implements `Surroundings` and `RoutingActorEnvironment` for one simulated process."""

    def __init__(self, system: System, process: Process) -> None:
        self._system, self._process = system, process
        self.actor_client = system.peer_client(process)

    def node(self) -> Named:
        return Named(self._process.node, self._system.nodes[self._process.node].region)

    def node_address(self) -> str:
        return self._process.node

    async def ping_head(self) -> None:
        await self._system.reach_head()

    async def ensure_idle_ray_worker(self, mark: Path) -> None:
        """Processes start fast enough."""

    def start_logging_to_file(self, folder: Path, actor: str) -> None:
        """Nobody reads it."""

    def set_gauge(self, name: str, value: float, **tags: str) -> None:
        """Nobody looks."""

    def request_actor_exit(self) -> None:
        self._system.left(self._process)

    def exit_actor_now(self) -> None:
        self._system.left(self._process)

    def crash_and_restart_actor(self, error: BaseException) -> None:
        self._system.crashed(self._process, error)

    async def store_routing_policy(self, policy: bytes) -> None:
        """There is none."""

    async def load_routing_policy(self) -> bytes:
        return b""


class SimulatedCluster:
    """Implements `Cluster` on the simulated nodes."""

    def __init__(self, system: System) -> None:
        self._system = system

    def actor_proxy(self, kind, name, *, process=None, seconds=limits.ACTOR_CALL_TIMEOUT_SECONDS):
        return make_actor_proxy(
            kind, route_calls_through_process(self.call_process, process or name), name, seconds
        )

    async def call_process(
        self, actor: str, method: str, *arguments: object, seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS
    ) -> Any:
        process = running.get()
        assert process is not None, "the registry calls"
        return await self._system.call(process, actor, method, *arguments, seconds=seconds)

    async def start_process(self, name, wish, guest=None):
        def create(node, surroundings):
            kind, arguments = process_class_and_arguments(
                name, wish.region, guest, system.settings_on(node), surroundings, 1 << 20
            )
            return kind(*arguments)

        system = self._system
        await system.reach_head()
        system.begin(name, create, system.somewhere(wish), wish.within)

    async def process_names(self):
        await self._system.reach_head()
        return [name for name in self._system.actors if name.startswith(PROCESS_NAME_PREFIXES)]

    async def start_standby(self, config, rebuilt, node):
        system = self._system
        await system.reach_head()
        system.begin(
            STANDBY_ACTOR_NAME,
            lambda there, surroundings: Standby(
                config, rebuilt, self, system.settings_on(there), surroundings
            ),
            system.nodes[node],
        )

    async def kill_actor(self, actor: str) -> None:
        await self._system.reach_head()
        if actor.startswith("follower:") and actor in self._system.actors:
            self._system.stopped[actor] = self._system.actors[actor]
        self._system.end(actor)

    async def actor_process_state(self, actor: str) -> ActorProcessState:
        await self._system.reach_head()
        found = self._system.actors.get(actor)
        if found is None:
            return ActorProcessState()
        is_up = found.up.is_set()
        return ActorProcessState(found.node.name, not is_up, found.process.pid if is_up else 0)

    async def publish_routing_table(self, table: RoutingTable) -> None:
        self._system.start_routing()
        await self.actor_proxy(Routing, ROUTING_ACTOR_NAME).publish(table)

    async def routing_table_version(self) -> int:
        return await self.actor_proxy(
            Routing, ROUTING_ACTOR_NAME, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        ).routing_table_version()

    async def replace_routing_actor(self, apart_from=None) -> None:
        await self.kill_actor(ROUTING_ACTOR_NAME)
        self._system.start_routing(apart_from=apart_from)

    async def move_registry(self, helper, source, node=""):
        system = self._system
        await self.call_process(helper, "pid" if helper == ROUTING_ACTOR_NAME else "endpoint")
        await system.reach_head()
        if system.actors[REGISTRY_ACTOR_NAME].node.name == source:
            system.note(f"the registry leaves {source}")
            system.end(REGISTRY_ACTOR_NAME)
            system.start_registry(source, node)

    async def remove_dead_nodes(self, alive, *, has_quorum):
        """`node_notice_seconds` stands for this."""
        return False

    async def live_nodes(self) -> list[Named]:
        await self._system.reach_head()
        alive = (node for node in self._system.nodes.values() if self._system.seems_up(node))
        return [Named(node.name, node.region, draining=node.name in self._system.drains) for node in alive]

    async def draining_nodes(self):
        await self._system.reach_head()
        return dict(self._system.drains)

    async def set_node_drain_requested(self, node, is_requested):
        await self._system.reach_head()
        if is_requested:
            self._system.drains.setdefault(node, False)
        else:
            self._system.drains.pop(node, None)

    async def gateway_names(self):
        return []

    async def move_gateway(self, name, node):
        raise AssertionError("the simulation has no gateway")

    async def start_followers(self, sites: Sequence[FollowerLocation]) -> None:
        """Start those that the registry has stopped. Killed ones begin again by themselves."""
        for site in sites:
            if actor := self._system.stopped.pop(site.follower, None):
                self._system.begin(actor.name, actor.make, actor.node)

    async def scan_disks_and_start_followers(
        self,
        sites: Sequence[FollowerLocation],
        *,
        spare: bool,
        scope: JournalScanScope = DEFAULT_JOURNAL_SCAN_SCOPE,
    ) -> DiskScanResult:
        """Start extra followers for those that drain, and in regions that need five. A node that is down returns."""
        system = self._system
        if spare and system.drains:
            self._fill_up(system.staying_sites)
        within = scope.extra_node_request.within_regions
        self._fill_up(
            [one for one in system.staying_sites if one.region in within and system.nodes[one.node].up]
        )
        return DiskScanResult(tuple(system.sites))

    def _fill_up(self, sites: Sequence[FollowerLocation]) -> None:
        """Start extra followers on the nodes of these sites, until those nodes have five."""
        used = Counter(site.node for site in sites)
        for _ in range(limits.FOLLOWERS - len(sites) if sites else 0):
            node = min(used, key=used.__getitem__)
            used[node] += 1
            # Every follower that has ever run has a disk, so this number is unused.
            self._system.start_follower(node, follower_actor_name(len(self._system.disks)))

    async def remove_follower(self, follower: str) -> None:
        await self._system.reach_head()
        self._system.end(follower)

    async def store_registry_members(self, members: Members) -> None:
        self._system.members = members


class Driver:
    """A program that uses the system from a region, over the real router. All that it does is to run in `start`."""

    def __init__(self, system: System, process: Process, region: str, settings: Settings) -> None:
        self.region, self.process, self.peers = region, process, system.peer_client(process)
        self._loop, self._context = system.loop, contextvars.copy_context()
        self._context.run(running.set, process)
        self._runtime: Runtime = self._context.run(partial(Runtime, settings, peers=self.peers))

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs this as the program's own."""
        return self._context.run(self._loop.create_task, work)

    async def entry(self, name: str) -> DatabaseEntry:
        """The database of this name, which is made if there is none, however long that takes."""
        while True:
            with contextlib.suppress(Error):
                with contextlib.suppress(DatabaseExists):
                    creation = CreateDatabase(name, self.region)
                    await self.peers.registry.perform(creation, limits.ACTOR_CALL_TIMEOUT_SECONDS)
                found: DatabaseEntry = await self.peers.registry.perform(LookUp(name))
                return found
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)

    async def connect(self, name: str, region: str = "") -> AsyncDatabase:
        """As `raylite.connect_async(name, create=True, region=region)`."""
        return open_database_handle(self._runtime, await self.entry(name), region or self.region)
