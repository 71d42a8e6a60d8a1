"""What a driver knows of who serves which database, and what it says while it does not know that."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from raylite.actors.cluster import handles
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, Placement, RouteEntry, RoutingTable
from raylite.policies.errors import DatabaseNotFound, InvalidName, Unreachable
from raylite.policies.regions import Regions
from raylite.policies.routing import Nearest
from raylite.policies.system import Settings
from raylite.router.client import api
from raylite.router.client.runtime import Runtime

ROUTE = RouteEntry("c01dc01d", "shop", Placement("primary:shop", "weur"), ())


class Cluster:
    """Registry and routing actor. exists: that database; told: the routing actor knows who serves it."""

    def __init__(self) -> None:
        self.exists, self.told, self.wakes, self.policy = True, False, 0, b""
        self.version, self.source = 5, "first process"
        self.watched: list[object] = []

    async def call(self, actor: str, method: str, *arguments: object, seconds: float = 0.0) -> object:
        if method == "watch":
            self.watched.append(arguments[2])
            if arguments[0]:
                await asyncio.sleep(60)
            return RoutingTable(
                self.version, {"shop": ROUTE} if self.told else {}, self.policy, source=self.source
            )
        assert (actor, method, arguments) == ("registry", "wake", ("shop",))
        self.wakes += 1
        if not self.exists:
            raise DatabaseNotFound("shop")
        return DatabaseEntry(ROUTE.database_id, ROUTE.name, None, ROUTE.primary.region, (), "disabled", 0)


def run(monkeypatch: pytest.MonkeyPatch, case: Callable[[Cluster, Runtime], Awaitable[None]]) -> None:
    cluster = Cluster()
    monkeypatch.setattr(handles, "call_process", cluster.call)

    async def main() -> None:
        runtime = Runtime(Settings("system", "", b"", Regions()))
        try:
            await case(cluster, runtime)
        finally:
            await runtime.close()

    asyncio.run(main())


def test_what_was_woken_is_reached_though_the_routing_actor_does_not_know_of_it_yet(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def case(cluster: Cluster, runtime: Runtime) -> None:
        assert await runtime.routing.entry("shop") == ROUTE
        assert await runtime.routing.entry("shop") == ROUTE
        assert cluster.wakes == 1

    run(monkeypatch, case)


def test_what_is_used_is_followed_from_then_on_and_of_very_many_all(monkeypatch: pytest.MonkeyPatch) -> None:
    async def case(cluster: Cluster, runtime: Runtime) -> None:
        await asyncio.sleep(0.01)
        assert cluster.watched[-1] == frozenset()
        await runtime.routing.entry("shop")
        await asyncio.sleep(0.01)
        assert cluster.watched[-1] == {"shop"}
        monkeypatch.setattr(limits, "WATCHED_DATABASES", 0)
        await runtime.routing.refresh(0)
        assert cluster.watched[-1] is None

    run(monkeypatch, case)


def test_the_table_of_a_later_routing_actor_is_taken_though_its_version_is_lower(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def case(cluster: Cluster, runtime: Runtime) -> None:
        await runtime.routing.refresh(0)
        cluster.version, cluster.told = 4, True
        await runtime.routing.refresh(0)
        assert runtime.routing.known("shop") is None, "an older one of the same process"
        cluster.source = "second process"
        await runtime.routing.refresh(0)
        assert runtime.routing.known("shop") == ROUTE

    run(monkeypatch, case)


def test_what_the_registry_does_not_know_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def case(cluster: Cluster, runtime: Runtime) -> None:
        cluster.exists = False
        with pytest.raises(DatabaseNotFound):
            await runtime.routing.entry("shop")

    run(monkeypatch, case)


def test_a_policy_that_this_process_cannot_use_is_told_of_and_the_table_is_followed_all_the_same(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def case(cluster: Cluster, runtime: Runtime) -> None:
        cluster.told, cluster.policy = True, b"no pickle"
        with pytest.warns(RuntimeWarning, match="Queries use the nearest replica instead"):
            assert await runtime.routing.entry("shop") == ROUTE
        assert isinstance(runtime.routing.policy, Nearest)

    run(monkeypatch, case)


def test_a_process_that_has_left_its_cluster_starts_no_other() -> None:
    """Ray does that when it is asked for an actor; the fixture `no_ray` fails then."""
    with pytest.raises(Unreachable, match="has disconnected from the Ray cluster"):
        asyncio.run(handles.call("registry", "ready"))


def test_a_system_that_cannot_be_joined_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise Unreachable("Ray", "away")

    monkeypatch.setattr(api, "init", refuse)
    with pytest.raises(Unreachable):  # and no warning of a coroutine that nobody awaited
        api.connect("shop")


def test_a_region_that_there_is_not_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        api, "settings", lambda: Settings("system", "", b"", Regions(), virtual=("enam", "weur"))
    )
    with pytest.raises(InvalidName, match="the available regions are: enam, weur"):
        asyncio.run(api.connect_async("shop", region="mars"))
