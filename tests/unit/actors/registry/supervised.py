"""The supervised actors of one database, on a fake cluster."""

from __future__ import annotations

import asyncio
import contextlib
import math
from unittest import mock

from tests.support.cluster_world import FakeCluster
from tests.support.virtual_loop import now, run

from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement import supervisor
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.supervision import liveness
from raylite.actors.registry.supervision.node_watch import NodeWatch
from raylite.policies.failover import NodeReport
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.quorum import Member, Members
from raylite.protocol.regions import Regions
from raylite.protocol.system import FollowerLocation, Node, Settings
from raylite.runtime.platform.work_queue import WorkQueue

MEMBERS = Members(tuple(Member(f"follower:{number}", "x") for number in range(5)))
ENTRY = DatabaseEntry("id", "shop", MEMBERS, "weur", ("enam", "weur"), "auto", 0)
PRIMARY, REPLICA = "primary:shop", "replica:shop:weur"

LOST, CUT_OFF = NodeReport(math.inf), NodeReport(math.inf, is_reached_by_quorum=True)
FIVE = [Node(str(number), "enam" if number < 3 else "weur") for number in range(5)]
SITES = tuple(FollowerLocation(f"follower:{node.id}", node.id, node.region) for node in FIVE)


class World:
    """The supervised, dedicated actors of one database, in virtual time. They run on node 1.

    Attributes:
        entries: The awake databases.
        lock: The database's lock.
    """

    def __init__(self) -> None:
        self.cluster, self.entries, self.lock = (
            FakeCluster(FIVE, start_seconds=1.5),
            {"shop": ENTRY},
            asyncio.Lock(),
        )
        self.check_lease = mock.AsyncMock()
        self.tasks: list[asyncio.Task] = []
        queue = WorkQueue(self._spawn)
        monitor = FollowerNodeMonitor(self.cluster, SITES, ())
        self.watch = NodeWatch(self.cluster, dict, lambda: MEMBERS, DEFAULT_CONFIG.lease_seconds)
        self.watch.has_quorum = True
        for node in FIVE:
            self.judge_node(node.id, NodeReport())
        self.supervision = supervisor.Supervision(
            self.cluster,
            liveness.FailureDetector(self.cluster, lambda: SITES),
            ActorLocations(self.cluster, monitor, self.watch, Settings("id", "", b"", Regions())),
            self.check_lease,
            queue,
            lambda *_: None,
            lambda _: (),
            self.entries.get,
        )
        databases = mock.Mock(find_active_database=self.entries.get, lock_database_name=lambda _: self.lock)
        databases.awake_databases.entries_by_name = self.entries
        unused = mock.Mock()
        self.reconciler = DatabaseActorReconciler(
            databases, self.cluster, unused, self.supervision, monitor, unused, unused, unused, DEFAULT_CONFIG, queue,
            mock.AsyncMock(),
        )  # fmt: skip

    def _spawn(self, work):
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    def judge_node(self, node: str, report: NodeReport) -> None:
        self.watch.reports[node], self.watch.states[node] = report, report.state(self.watch.lease_seconds)

    async def done_within(self, seconds: float) -> list[tuple[object, ...]]:
        """Return the kills and starts of the next `seconds`."""
        self.cluster.done.clear()
        await asyncio.sleep(seconds)
        return [*self.cluster.done]


def in_world(case) -> None:
    async def main():
        world = World()
        try:
            await world.reconciler.reconcile("shop")
            await asyncio.sleep(2)
            await case(world)
        finally:
            while running := [one for one in world.tasks if not one.done()]:
                for task in running:
                    task.cancel()
                await asyncio.wait(running)
            await asyncio.sleep(0)
        for task in world.tasks:
            with contextlib.suppress(asyncio.CancelledError):
                task.result()

    with mock.patch.object(liveness, "boottime", now), mock.patch.object(supervisor, "boottime", now):
        run(main())
