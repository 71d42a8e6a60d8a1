"""A large system: many nodes, regions and databases, in raylite's own tables and code, without processes or disks.

It shows what grows with the number of databases: the catalogue, routing, and what follows when a region is lost, in
virtual time. What a process needs to start is given, as it was measured. Run it as `just scale`.
See docs/internals/testing.md for the limits that it finds.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import pickle
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import islice, pairwise
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from tests.support import virtual_loop
from tests.support.catalogue_database import CatalogueDatabase
from tests.support.cluster_world import FakeCluster

from raylite.actors.registry.catalogue.awake import AwakeDatabases
from raylite.actors.registry.catalogue.catalogue import DATABASE_COLUMNS, Catalogue
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.placement.versions import MessageVersionCounter
from raylite.actors.registry.repair.audit import DATABASES_PER_AUDIT_PAGE, FollowerLogAudit
from raylite.actors.sqlite.connection import connect
from raylite.policies.placement.followers import assign_follower_actors_to_nodes, choose_followers
from raylite.policies.routing import Nearest
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.regions import BUILT_IN_REGIONS, Regions
from raylite.protocol.replication import messages as m
from raylite.protocol.system import FollowerLocation, Node
from raylite.router.query.ports import DatabaseRoute
from raylite.router.transport.route_cache import build_routing_candidates

T = TypeVar("T")
REGIONS: Final = (*BUILT_IN_REGIONS, "one", "another", "third")
REPLICAS: Final = 3
HEALING_SECONDS: Final = 8.0
"""A sleeping database wakes, another follower takes a lost one's place, and it sleeps again."""


class Use(msgspec.Struct, frozen=True):
    """How databases are used. requests: a second, of all together; the n-th most used gets a share as 1 / n ** skew."""

    databases: int
    requests: float
    skew: float

    def awake(self) -> tuple[int, float]:
        """How many have processes at any time, and how many a second are woken."""
        shares = [n**-self.skew for n in range(1, self.databases + 1)]
        scale = self.requests / sum(shares)
        rates = [scale * one for one in shares]
        rests = [math.exp(-one * limits.HIBERNATE_SECONDS) for one in rates]
        woken = sum(rate * rest for rate, rest in zip(rates, rests, strict=True))
        return round(self.databases - sum(rests)), woken


def timed(work: Callable[[], T], times: int = 1) -> tuple[float, T]:
    """The shortest of so many runs in milliseconds, and what the last gave."""
    moments, found = [time.perf_counter()], work()
    moments.append(time.perf_counter())
    for _ in range(times - 1):
        found = work()
        moments.append(time.perf_counter())
    return 1000 * min(after - before for before, after in pairwise(moments)), found


def fill(path: Path, count: int, awake: int, sites: Sequence[FollowerLocation]) -> None:
    """The catalogue of so many databases, the first of them awake; by its own methods it would take an hour."""
    followers = [site.follower for site in sites]
    with closing(connect(str(path), 2)) as connection:
        cursor = connection.cursor()
        cursor.execute("BEGIN")
        for number in range(count):
            chosen = [
                followers[(7 * number + 11 * step) % len(followers)] for step in range(limits.FOLLOWERS)
            ]
            members = msgspec.msgpack.encode(Members(tuple(Member(one, f"{number:016x}") for one in chosen)))
            replicas = ",".join(islice(REGIONS * 2, number % len(REGIONS), number % len(REGIONS) + REPLICAS))
            row = (
                f"{number:032x}",
                f"customer-{number}",
                members,
                REGIONS[number % len(REGIONS)],
                replicas,
                "auto",
                0,
                "active" if number < awake else "hibernated",
            )
            cursor.execute(
                f"INSERT INTO databases ({DATABASE_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, 'auto', '{{}}')",
                row,
            )
        cursor.execute("COMMIT")


class LostRegion:
    """Sleeping databases some of whose followers were in a region that is gone for good."""

    def __init__(self, catalogue: Catalogue, sites: Sequence[FollowerLocation], nodes: int) -> None:
        self._catalogue, self._nodes = catalogue, nodes
        self._lost = {site.follower for site in sites if site.region == REGIONS[0]}
        self._present = {site.follower for site in sites} - self._lost
        self._healed: dict[str, tuple[str, ...]] = {}

    async def page(self, after: str, limit: int) -> list[DatabaseEntry]:
        """See `Catalogue.list_page`, with the members that each has by now."""
        return [self._as_it_is(one) for one in await self._catalogue.list_page(after, limit)]

    def _as_it_is(self, entry: DatabaseEntry) -> DatabaseEntry:
        healed, members = self._healed.get(entry.database_id, ()), entry.members
        if not healed or members is None:
            return entry
        current = tuple(one for one in members.current if one.follower not in healed)
        spare = sorted(self._present.difference(one.follower for one in current))
        newcomers = tuple(Member(one, "anew") for one in spare[: len(healed)])
        return msgspec.structs.replace(entry, members=Members((*current, *newcomers)))

    async def ask(self, follower: str, _message: m.FindMissingLogsRequest) -> object:
        """What a follower holds: those that are left, everything."""
        if follower in self._lost:
            raise Unreachable(follower, "its region is gone")
        return m.FindMissingLogsReply("", ())

    async def heal(self, entry: DatabaseEntry, gone: str) -> None:
        """Another follower has taken that one's place after a while."""
        await asyncio.sleep(HEALING_SECONDS)
        self._healed[entry.database_id] = (*self._healed.get(entry.database_id, ()), gone)

    async def present(self) -> set[str]:
        """The followers that are left."""
        return self._present

    async def width(self) -> int:
        """As `Registry._max_concurrent_repairs`."""
        return limits.MAX_DBS_WOKEN_FOR_REPAIR_PER_NODE * self._nodes

    async def until_healed(self) -> tuple[int, float]:
        """How many followers were replaced, and the seconds from the loss until the last one."""
        sleepers = FollowerLogAudit(
            self.page, self.present, self.ask, self.heal, self.width, virtual_loop.now
        )
        began, running = virtual_loop.now(), asyncio.ensure_future(sleepers.run())
        replaced, at = 0, began
        while not replaced or virtual_loop.now() - at < 2 * limits.FOLLOWER_GONE_SECONDS:
            await asyncio.sleep(limits.HIBERNATED_LOG_AUDIT_PAUSE_SECONDS)
            if running.done():
                running.result()  # it never ends well
            if (now := sum(map(len, self._healed.values()))) != replaced:
                replaced, at = now, virtual_loop.now()
        running.cancel()
        await asyncio.wait([running])
        return replaced, at - began


def main() -> None:
    """Prints all figures."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--databases", type=int, default=1_000_000)
    parser.add_argument("--requests", type=float, default=5000.0, help="a second, of all databases together")
    parser.add_argument(
        "--skew", type=float, default=1.5, help="the n-th most used gets a share as 1 / n ** SKEW"
    )
    given = parser.parse_args()
    awake, woken = Use(given.databases, given.requests, given.skew).awake()
    print(
        f"databases awake: {awake:,} of {given.databases:,}; {woken:.1f} a second wake, as many fall asleep"
    )
    nodes = [Node(f"node-{n}", REGIONS[n % len(REGIONS)], f"zone-{n % 3}") for n in range(given.nodes)]
    took, sites = timed(lambda: assign_follower_actors_to_nodes(nodes, {}, 0))
    print(f"placing {len(sites)} followers on {given.nodes} nodes: {took:.0f} ms")
    took, _ = timed(lambda: choose_followers("another", sites, REGIONS[0], Regions()), 20)
    print(f"choosing the followers of a new database: {took:.1f} ms")
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "catalogue"
        database = CatalogueDatabase(path)
        asyncio.run(database.catalogue.migrate())
        fill(path, given.databases, awake, sites)
        size = path.stat().st_size + path.with_name("catalogue-wal").stat().st_size
        print(f"the catalogue: {size / 1e6:.0f} MB")
        show_routing(database.catalogue)
        took, found = timed(
            lambda: asyncio.run(database.catalogue.list_page("customer-5", DATABASES_PER_AUDIT_PAGE))
        )
        print(f"looking at {len(found):,} that sleep: {took:.0f} ms of the registry")
        lost = LostRegion(database.catalogue, sites, given.nodes - given.nodes // len(REGIONS))
        took, (replaced, seconds) = timed(lambda: virtual_loop.run(lost.until_healed()))
        print(
            f"a lost region: {awake // len(REGIONS):,} primaries start elsewhere; {replaced:,} followers of sleeping "
            f"databases are replaced within {seconds / 60:.0f} minutes ({took / 1000:.0f} s of the registry)"
        )


def show_routing(catalogue: Catalogue) -> None:
    """What a change of one database costs the registry, and what routers get."""

    awake, versions = AwakeDatabases(), MessageVersionCounter()
    versions.epoch = 1
    for found in asyncio.run(catalogue.list_page("", 1 << 30, awake=True)):
        awake.update_entry(found.name, found)

    def publish_one() -> None:
        route_publisher.mark_route_changed("customer-77")
        asyncio.run(route_publisher.publish_pending_changes())

    cluster = FakeCluster()
    route_publisher = RoutePublisher(awake, cluster, versions, detector=None)
    took, _ = timed(lambda: asyncio.run(route_publisher.publish()))
    whole, pickled = timed(lambda: pickle.dumps(cluster.table, protocol=5), 3)
    print(f"the whole routing table: {took + whole:.0f} ms of the registry, {len(pickled) / 1e6:.1f} MB")
    one, _ = timed(publish_one, 20)
    print(f"one database of it: {one:.1f} ms")
    entry, policy = cluster.table.routes["customer-77"], Nearest()

    def choose() -> DatabaseRoute:
        copies = build_routing_candidates(entry, {}, {})
        return DatabaseRoute.from_candidate_actors(
            entry.database_id, entry.primary.actor, copies, policy, "weur"
        )

    took, route = timed(choose, 50)
    print(f"a routing choice among {len(route.actors_nearest_first)} copies: {1000 * took:.0f} microseconds")


if __name__ == "__main__":
    main()
