"""A registry with real followers, on a fake cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import uvloop
from tests.support.cluster_world import FakeCluster
from tests.support.local_system import LocalSystem
from tests.support.waiting import until

from raylite.actors.registry.registry import Registry
from raylite.protocol.config import Config
from raylite.protocol.operations import CreateDatabase
from raylite.protocol.system import REGISTRY_ACTOR_NAME, FollowerLocation, Node, PrimaryConfig
from raylite.runtime.ports.registry import WaitUntilReady, Wake

NODES = [Node(str(number), ("enam", "weur", "apac")[number % 3]) for number in range(6)]


class World:
    """A registry over six followers, each on a node of its own."""

    def __init__(self, directory: Path) -> None:
        self.system, self.cluster = LocalSystem(directory), FakeCluster(NODES)
        self.system.settings = msgspec.structs.replace(
            self.system.settings, config=Config(placement="dedicated")
        )
        self.sites = [FollowerLocation(f"follower:{node.id}", node.id, node.region) for node in NODES]

    async def start(self) -> None:
        await self.system.start()
        self.system.start_follower(5)
        await self.registry().perform(WaitUntilReady())

    def registry(self, directory: str = "registry") -> Registry:
        """Starts one, as if its database were the one that the system has."""
        system = self.system
        config = PrimaryConfig(
            system.database_id, "_registry", system.members, "enam", str(system.directory / directory)
        )
        made = Registry(config, system.settings, system.surroundings, self.cluster, self.sites)
        system.surroundings.services[REGISTRY_ACTOR_NAME] = made
        return made

    @property
    def now(self) -> Registry:
        found = self.system.surroundings.services[REGISTRY_ACTOR_NAME]
        assert isinstance(found, Registry)
        return found

    async def survey(self) -> None:
        """Have the registry notice a change of nodes."""
        await self.now._node_monitor.nodes_eligible_for_actors()

    async def examine_hung(self, actor: str) -> None:
        """Make an actor hang, and have it examined without the wait for its overdue report."""
        supervisor = self.now._supervision.supervisors[actor]

        async def has_reported() -> bool:
            return supervisor.is_responding

        await until(has_reported)
        self.cluster.unresponsive.add(actor)
        supervisor.is_responding = False
        await supervisor.restart_if_failed()

    def starts(self, replica: str) -> int:
        return [one[:2] for one in self.cluster.done].count(("replica", replica))

    async def create(self, name: str) -> list[str]:
        """Makes a database, wakes it, and returns its followers."""
        await self.now.perform(CreateDatabase(name, "weur", near="enam"))
        before = self.starts(f"replica:{name}:weur")
        entry = await self.now.perform(Wake(name))

        async def started() -> bool:
            return self.starts(f"replica:{name}:weur") > before

        await until(started)
        await self.now._publisher.publish_pending_changes()
        assert entry.members is not None
        return sorted(one.follower for one in entry.members.current)


def run(directory: Path, case: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        world = World(directory)
        await world.start()
        try:
            await case(world)
        finally:
            await world.system.stop()

    uvloop.run(main())
