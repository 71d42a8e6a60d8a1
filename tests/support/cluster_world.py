"""A cluster of names only: what was started, where, and what was ended. A `Cluster`."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence

from raylite.policies.placement.actors import Wish
from raylite.policies.placement.storage_nodes import DEFAULT_JOURNAL_SCAN_SCOPE, JournalScanScope
from raylite.protocol.catalogue import RoutingTable
from raylite.protocol.errors import Unreachable
from raylite.protocol.hosting import PrimaryOrReplicaConfig, ProcessReport
from raylite.protocol.quorum import Member, Members
from raylite.protocol.status import ActorStatus
from raylite.protocol.system import (
    FollowerLocation,
    Node,
    PrimaryConfig,
)
from raylite.runtime.platform.progress import EventLoopHealth
from raylite.runtime.ports.cluster import ActorProcessState, DiskScanResult
from raylite.runtime.ports.rpc import ACTOR_NOT_RUNNING_REASON


class FakeActor:
    """A primary or replica that behaves as its cluster says."""

    def __init__(self, cluster: FakeCluster, name: str) -> None:
        self._cluster, self._name = cluster, name

    async def usage_reports(self, stored):
        return []

    async def wait_until_started(self) -> None:
        if self._name in self._cluster.silent_followers:
            raise Unreachable(self._name, "it does not respond")
        if not self._name.startswith("follower:"):
            await self._cluster.up.wait()

    async def check_event_loop_health(self, pid: int) -> EventLoopHealth:
        if self._name in self._cluster.silent_followers:
            raise Unreachable(self._name, "it does not respond")
        is_stalled = not (self._cluster.is_progressing or self._cluster.state)
        return EventLoopHealth(is_stalled, self._cluster.cpu_share * asyncio.get_running_loop().time())

    async def node_health(self):
        raise Unreachable(self._name, ACTOR_NOT_RUNNING_REASON)

    endpoint = view_while_serving = hand_back = node_health

    async def report(self, seconds: float, kept: Sequence[str] = ()) -> ProcessReport:
        cluster = self._cluster
        await asyncio.sleep(seconds)
        if self._name in cluster.unresponsive:
            raise Unreachable(self._name, "it does not respond")
        return cluster.reports.get(self._name, ProcessReport(cluster.there.node, cluster.there.pid))

    async def pid(self) -> int:
        return 1

    async def status(self) -> ActorStatus:
        cluster = self._cluster
        if not cluster.state:
            raise Unreachable(self._name, "it does not respond")
        return ActorStatus(self._name, "primary", "enam", 1, cluster.state, idle_seconds=cluster.idle_seconds)

    async def stop(self) -> None:
        """The fake has no connections to close."""

    async def quiesce(self, database_id: str, idle_seconds: float, compacts: bool) -> Members | None:
        self._cluster.done.append(("quiesce", self._name))
        return self._cluster.settles


class FakeCluster:
    """Notes every call in `done`. there, state: of every actor; "" if they say nothing of themselves; up: all are;
    ended: followers that are no actors.

    Attributes:
        wishes: The wish with which each actor last started.
        unresponsive: The actors that give no report until they are killed.
        reports: What an actor reports until it is killed, if that is not good health.
        start_seconds: How long actors are starting after the latest request to start one.
        on_start_primary: Called with the configuration of each primary that starts, for example to run a real one.
        on_kill: Awaited with the name of each actor that is killed.
    """

    def __init__(self, nodes: Sequence[Node] = (), *, start_seconds: float = 0.0) -> None:
        self.alive = list(nodes)
        self.start_seconds, self._starting_until = start_seconds, -math.inf
        self.on_start_primary: Callable[[PrimaryConfig], None] | None = None
        self.on_kill: Callable[[str], Awaitable[None]] | None = None
        self.done: list[tuple[object, ...]] = []
        self.broken = False
        self.silent: list[str] = []
        self.settles: Members | None = Members((Member("follower:0", "settled"),))
        self.idle_seconds = 0.0
        self.there, self.state = ActorProcessState("1", pid=1), ""
        self.is_progressing, self.cpu_share = False, 0.0
        self.silent_followers: set[str] = set()
        self.failing: set[str] = set()
        self.named: list[str] = []
        self.ended: set[str] = set()
        self.wishes: dict[str, Wish] = {}
        self.unresponsive: set[str] = set()
        self.reports: dict[str, ProcessReport] = {}
        self.up = asyncio.Event()
        self.up.set()
        self.table = RoutingTable(0, {})

    async def start_process(self, name: str, wish: Wish, guest: PrimaryOrReplicaConfig | None = None) -> None:
        assert guest is not None, "this cluster has no hosts"
        is_primary = isinstance(guest, PrimaryConfig)
        if is_primary and guest.database in self.failing:
            raise Unreachable(guest.database, "it cannot be started")
        self.done.append(("primary", guest.database) if is_primary else ("replica", name))
        self.wishes[name] = wish
        self._starting_until = asyncio.get_running_loop().time() + self.start_seconds
        if is_primary and self.on_start_primary:
            self.on_start_primary(guest)

    def actor_proxy(self, kind, name, *, process=None, seconds=0.0):
        return FakeActor(self, name)

    async def kill_actor(self, actor: str) -> None:
        self.done.append(("kill", actor))
        self.unresponsive.discard(actor)
        self.reports.pop(actor, None)
        if self.on_kill:
            await self.on_kill(actor)

    async def process_names(self) -> Sequence[str]:
        return self.named

    async def actor_process_state(self, actor: str) -> ActorProcessState:
        is_starting = asyncio.get_running_loop().time() < self._starting_until
        return ActorProcessState("1", is_starting=True) if is_starting else self.there

    async def publish_routing_table(self, table: RoutingTable) -> None:
        if table.version > self.table.version and table.base_version in (0, self.table.version):
            kept = self.table.routes if table.base_version else {}
            routes = {
                name: one
                for name, one in (kept | table.routes).items()
                if name not in table.removed_databases
            }
            self.table = RoutingTable(table.version, routes)

    async def routing_table_version(self) -> int:
        return self.table.version

    async def replace_routing_actor(self, apart_from: Node | None = None) -> None:
        self.done.append(("replace routing",))

    async def remove_dead_nodes(self, alive, *, has_quorum):
        return False

    async def live_nodes(self) -> list[Node]:
        return list(self.alive)

    async def start_followers(self, sites: Sequence[FollowerLocation]) -> None:
        for site in sites:
            if site.follower in self.ended:
                self.done.append(("follower", site.follower))
                self.ended.remove(site.follower)

    async def scan_disks_and_start_followers(
        self,
        sites: Sequence[FollowerLocation],
        *,
        spare: bool,
        scope: JournalScanScope = DEFAULT_JOURNAL_SCAN_SCOPE,
    ) -> DiskScanResult:
        if self.broken:
            raise Unreachable("a disk", "it cannot be read")
        self.done.append(("survey", spare))
        names = {site.follower for site in sites}
        new = [FollowerLocation(f"follower:{node.id}", node.id, node.region) for node in self.alive]
        heard = [site for site in new if site.follower not in names and site.node not in self.silent]
        return DiskScanResult((*sites, *heard), unresponsive_nodes=tuple(self.silent))

    async def store_registry_members(self, members: Members) -> None:
        self.done.append(("registry members", *(one.follower for one in members.current)))

    async def draining_nodes(self) -> dict[str, bool]:
        return {}

    async def set_node_drain_requested(self, node: str, is_requested: bool) -> None:
        self.done.append(("drain", node, is_requested))

    def directory(self, database_id: str, role: str) -> str:
        return f"databases/{database_id}/{role}"
