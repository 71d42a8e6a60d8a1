"""Hosts to which a test assigns guests without the registry."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

from tests.simulation.system.helpers import played
from tests.simulation.system.system import System

from raylite.actors.follower.log_store import LogStore
from raylite.actors.host.host import Host
from raylite.actors.primary.primary import Primary
from raylite.protocol.hosting import HostActorAssignments
from raylite.protocol.query import Answer, Mode, Query, Statement
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.protocol.system import (
    PrimaryConfig,
    follower_actor_name,
    primary_or_replica_directory,
)
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message

HOST, OTHER = "unlisted:0", "unlisted:1"
"""The registry does not take these names for hosts, so it leaves their guests alone."""


class World:
    """Two hosts on the node without a member. `seen` has the messages that followers got about the guests."""

    def __init__(self, system: System) -> None:
        self.system, self.peers = system, system.driver("tester", "enam").peers
        self.configs: dict[str, PrimaryConfig] = {}
        self.seen: list[tuple[LogStore, Any]] = []
        self.reported: list[str] = []
        self._versions = count(1)
        for name in (HOST, OTHER):
            system.begin(
                name,
                lambda node, surroundings, name=name: Host(
                    name, "enam", system.settings_on(node), surroundings, 1 << 20
                ),
                system.nodes["node-5"],
            )
        needs_confirmation = Primary._needs_confirmation
        Primary._needs_confirmation = lambda one, epoch: (
            one.config.database not in self.configs and needs_confirmation(one, epoch)
        )
        receive = LogStore.receive

        def record(logs: LogStore, payload: Any, *caller: Any) -> Any:
            if payload.database_id in {one.database_id for one in self.configs.values()}:
                self.seen.append((logs, payload))
            return receive(logs, payload, *caller)

        def record_group(logs: LogStore, group: Any) -> Any:
            if group.appends:
                self.groups.append(group)
            self.seen += [(logs, one) for one in group.appends]
            return receive_group(logs, group)

        self.groups: list[Any] = []
        receive_group, LogStore.receive_group = LogStore.receive_group, record_group

        async def report_unresponsive_primaries(_: PeerActorClient, database_ids: list[str]) -> list[str]:
            self.reported += database_ids
            return []

        LogStore.receive, PeerActorClient.report_unresponsive_primaries = (
            record,
            report_unresponsive_primaries,
        )  # each scenario has its own process

    async def create(self, name: str) -> None:
        database_id, members = f"{len(self.configs) + 1:032x}", []
        for follower in map(follower_actor_name, range(5)):
            joined = await self.system.told(self.peers, follower, m.CreateLogRequest(database_id))
            members.append(Member(follower, joined.incarnation))
        founded = Members(tuple(members))
        for one in members:
            await self.system.told(
                self.peers, one.follower, m.BootstrapLogRequest(database_id, one.incarnation, founded)
            )
        directory = primary_or_replica_directory(database_id, "primary")
        self.configs[name] = PrimaryConfig(database_id, name, founded, "enam", directory)
        await self.open(name)
        await self.rows(name, "CREATE TABLE t (n)")

    async def open(self, name: str, host: str = HOST) -> None:
        await self.call(
            host, "apply_guest_assignments", HostActorAssignments(next(self._versions), (self.configs[name],))
        )
        await self.call(host, "call_guest", f"primary:{name}", "wait_until_started")

    async def close(self, name: str, host: str = HOST) -> None:
        await self.call(
            host,
            "apply_guest_assignments",
            HostActorAssignments(next(self._versions), actors_to_close=(f"primary:{name}",)),
        )

    async def call(self, host: str, method: str, *arguments: object) -> Any:
        return await self.peers.call_top_level_actor(host, method, *arguments, seconds=60.0)

    async def ask(self, name: str, sql: str, host: str = HOST) -> Any:
        is_read = sql.startswith("SELECT")
        query = Query(
            self.configs[name].database_id, Mode.RUN, (Statement(sql),), "", 9.0, expect_read=is_read
        )
        return decode_wire_message(
            await self.call(host, "call_guest", f"primary:{name}", "ask", encode_wire_message(query))
        )

    async def rows(self, name: str, sql: str = "SELECT n FROM t", host: str = HOST) -> Any:
        answer = await self.ask(name, sql, host)
        assert isinstance(answer, Answer), answer
        return answer

    def primary(self, name: str) -> Any:
        running = self.system.actors[HOST].service.guest_supervisor.running_guests()
        return next((one for one in running if one.name == f"primary:{name}"), None)

    def log(self, number: int, name: str) -> Any:
        logs = self.system.actors[follower_actor_name(number)].service._log_store
        return logs._logs.get(self.configs[name].database_id) if logs else None

    async def rest(self, seconds: float = 6.0) -> None:
        await asyncio.sleep(seconds)
        self.seen.clear()
        self.groups.clear()


def hosted(use: Callable[[World], Awaitable[None]], *, cold: bool = False) -> None:
    async def scenario(system: System) -> None:
        world = World(system)
        await world.create("shop")
        await use(world)
        assert not system.crashes

    # The registry does not know these databases, so a follower would drop their logs from an older segment.
    played(scenario, cold=cold, limits={"SEGMENT_BYTES": 2 << 20})
