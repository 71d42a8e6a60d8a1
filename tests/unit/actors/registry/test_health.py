"""The routing actor asks all copies how they are; routers then pass over the dead and the far behind."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence

from tests.unit.virtual_loop import run

from raylite.actors.registry.routing import HealthWatch, Routing
from raylite.policies import limits
from raylite.policies.catalogue import Placement, RouteEntry, RoutingTable
from raylite.policies.errors import Unreachable
from raylite.policies.freshness import Health
from raylite.policies.routing import Nearest
from raylite.policies.status import ActorStatus
from raylite.router.client.route_cache import candidates

REGIONS = ("enam", "weur", "apac")
PRIMARY = Placement("primary:shop", "enam")
ROUTE = RouteEntry("id", "shop", PRIMARY, tuple(Placement(f"replica:shop:{one}", one) for one in REGIONS))
WEUR = "replica:shop:weur"


class World:
    """Copies with the bookmarks of a case. A `Statuses`."""

    def __init__(self) -> None:
        self.now = 100.0
        self.bookmarks = {one.actor: "0001" for one in (PRIMARY, *ROUTE.replicas)}
        self.silent: set[str] = set()
        self.kept = b""
        self.lost: list[str] = []
        self.told: list[str] = []
        self.watch = HealthWatch(self, self.tell, lambda: self.now)
        self.watch.follow({"shop": ROUTE})

    async def status(self, actor: str) -> ActorStatus:
        if actor in self.silent:
            raise Unreachable(actor, "no answer")
        return ActorStatus(actor, "role", "region", 1, "state", bookmark=self.bookmarks[actor])

    async def report_lost(self, actor: str) -> None:
        self.lost.append(actor)

    async def keep_policy(self, policy: bytes) -> None:
        self.kept = policy

    async def kept_policy(self) -> bytes:
        return self.kept

    def crash(self, error: BaseException) -> None:
        raise error

    def tell(self, names: Collection[str]) -> None:
        self.told += names

    def round(self, *, after: float = 0.0, write: str = "") -> None:
        """Time passes, the primary confirms something, and everybody is asked."""
        self.now += after
        self.bookmarks[PRIMARY.actor] = write or self.bookmarks[PRIMARY.actor]
        run(self.watch.round())

    def asked_in(self, region: str) -> list[str]:
        """Whom a session in that region asks, in order."""
        ranked: Sequence[object] = Nearest().rank(region, candidates(ROUTE, self.watch.health, {}))
        return [getattr(one, "actor", "") for one in ranked]


def test_copies_that_are_well_are_all_asked_the_nearest_first() -> None:
    world = World()
    world.round()
    assert world.asked_in("weur")[0] == WEUR
    assert len(world.asked_in("weur")) == 4


def test_a_copy_that_does_not_answer_is_passed_over_until_it_does() -> None:
    world = World()
    world.silent.add(WEUR)
    world.round()
    assert WEUR not in world.asked_in("weur")
    world.silent.clear()
    world.round()
    assert world.asked_in("weur")[0] == WEUR


def test_a_replica_that_is_far_behind_is_passed_over_until_it_has_caught_up() -> None:
    world = World()
    world.round()
    for actor in ("replica:shop:enam", "replica:shop:apac"):
        world.bookmarks[actor] = "0002"
    world.round(after=1, write="0002")
    assert world.asked_in("weur")[0] == WEUR
    world.round(after=limits.ROUTING_LAG_MS / 1000 + 1)
    assert WEUR not in world.asked_in("weur")
    assert world.watch.health[WEUR].lag_ms == 10_000
    world.bookmarks[WEUR] = "0002"
    world.round()
    assert world.asked_in("weur")[0] == WEUR


def test_a_cut_off_primary_does_not_make_replicas_useless() -> None:
    world = World()
    world.round()
    world.silent.add(PRIMARY.actor)
    world.round(after=600)
    assert world.asked_in("weur") == [WEUR, "replica:shop:enam", "replica:shop:apac", PRIMARY.actor]


def test_routers_are_told_of_changes_only() -> None:
    world = World()
    for _ in range(5):
        world.round(after=2)
    assert len(world.told) == 1
    world.silent.add(WEUR)
    for _ in range(5):
        world.round(after=2)
    assert len(world.told) == 2


def test_a_replica_that_stays_silent_is_reported_and_a_primary_is_not() -> None:
    world = World()
    world.silent |= {WEUR, PRIMARY.actor}
    for _ in range(limits.HEALTH_SILENCES - 1):
        world.round(after=2)
    assert world.lost == []
    world.round(after=2)
    assert world.lost == [WEUR]
    world.silent.clear()
    world.round(after=2)
    assert world.lost == [WEUR]


def test_a_database_that_is_gone_leaves_nothing_behind() -> None:
    world = World()
    world.round()
    world.watch.follow({})
    world.round()
    assert world.watch.health == {}


def test_the_registrys_older_tables_replace_nothing_and_routers_see_rising_versions() -> None:
    async def case() -> None:
        world = World()
        routing = Routing(world)
        other = RouteEntry("id2", "other", PRIMARY, ())
        await routing.publish(RoutingTable(7, {"shop": ROUTE}))
        first = await routing.watch(0)
        await routing.set_policy(b"policy")
        await routing.publish(RoutingTable(6, {"other": other}))
        second = await routing.watch(first.version, first.source)
        assert (second.routes, second.policy) == ({"shop": ROUTE}, b"policy")
        await routing.publish(RoutingTable(8, {"other": other}))
        third = await routing.watch(second.version, second.source)
        assert (third.routes, third.policy) == ({"other": other}, b"policy")
        assert first.version < second.version < third.version
        assert await routing.published() == 8
        await routing.stop()

    asyncio.run(case())


def test_the_next_routing_actor_has_the_policy_of_the_one_before_in_its_first_table() -> None:
    async def case() -> None:
        world = World()
        for policy in (b"policy", b""):
            first = Routing(world)
            await first.set_policy(policy)
            await first.stop()
            second = Routing(world)
            await second.publish(RoutingTable(7, {"shop": ROUTE}))
            assert (await second.watch(0)).policy == policy
            await second.stop()

    asyncio.run(case())


def test_a_later_routing_actor_is_heard_at_once_whatever_the_versions_of_the_one_before() -> None:
    async def case() -> None:
        first = Routing(World())
        for number in range(1, 9):
            await first.publish(RoutingTable(number, {"shop": ROUTE} if number % 2 else {}))
        known = await first.watch(0)
        await first.stop()
        second = Routing(World())
        await second.publish(RoutingTable(9, {}))
        found = await asyncio.wait_for(second.watch(known.version, known.source), 5)
        assert (found.routes, found.version < known.version) == ({}, True)
        await second.stop()

    asyncio.run(case())


def test_routers_hear_how_copies_are() -> None:
    async def case() -> None:
        world = World()
        world.silent.add(WEUR)
        routing = Routing(world)
        await routing.publish(RoutingTable(1, {"shop": ROUTE}))
        table = await routing.watch(0)
        while not table.health:
            table = await routing.watch(table.version, table.source)
        assert not table.health[WEUR].alive
        assert table.health["replica:shop:apac"] == Health(True, 0.0)
        await routing.stop()

    asyncio.run(asyncio.wait_for(case(), 10))


def test_a_router_hears_of_the_databases_that_it_uses_and_of_no_others() -> None:
    async def case() -> None:
        routing = Routing(World())
        other = RouteEntry("id2", "other", PRIMARY, ())
        await routing.publish(RoutingTable(1, {"shop": ROUTE}))
        known = await routing.watch(0, "", {"shop"})
        while not known.health:
            known = await routing.watch(known.version, known.source, {"shop"})
        assert known.routes == {"shop": ROUTE}
        waiting = asyncio.ensure_future(routing.watch(known.version, known.source, {"shop"}))
        idle = asyncio.ensure_future(routing.watch(known.version, known.source, set()))
        await routing.publish(RoutingTable(2, {"other": other}, since=1))
        assert (await routing.watch(0)).routes == {"shop": ROUTE, "other": other}
        await asyncio.sleep(0.01)
        assert not waiting.done()
        assert not idle.done()
        await routing.publish(RoutingTable(4, {}, since=3, gone=("shop",)))
        assert await routing.published() == 2, "it follows what nobody said here"
        await routing.publish(RoutingTable(3, {}, since=2, gone=("shop",)))
        assert (await asyncio.wait_for(waiting, 5)).routes == {}
        assert not idle.done()
        await routing.set_policy(b"policy")
        assert (await asyncio.wait_for(idle, 5)).policy == b"policy"
        await routing.stop()

    asyncio.run(case())
