"""A database that nobody uses has no actors: it is laid to rest only if it is idle and safe, and anybody wakes it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest
import uvloop
from tests.services.actors.registry.world import World, run
from tests.services.system_cases import PRIMARY
from tests.services.system_cases import run as run_system
from tests.support.local_system import LocalSystem
from tests.support.waiting import until

from raylite.actors.cold import marker
from raylite.actors.cold.folder_store import open_store
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.lifecycle import waking
from raylite.actors.registry.placement.start_queue import CONCURRENT_STARTS_PER_NODE
from raylite.actors.service.idle_timer import IdleTimer
from raylite.protocol import limits
from raylite.protocol.errors import NotPrimary, Unreachable
from raylite.protocol.features.transfer import CloseTransferRequest, StartExportRequest
from raylite.protocol.hosting import ProcessReport
from raylite.protocol.operations import CreateDatabase, DeleteDatabase
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.protocol.system import REGISTRY_ACTOR_NAME
from raylite.runtime.ports.registry import (
    GetOrCreateDatabase,
    GetOverview,
    HibernateIfIdle,
    LookUp,
    RecordMembership,
    ReportMissingPrimary,
    ReportSilentPrimaries,
    WaitUntilReady,
    Wake,
)

ACTORS = ["primary:a", *(f"replica:a:{region}" for region in ("apac", "enam", "weur"))]


def killed(world: World) -> list[str]:
    return [str(one[1]) for one in world.cluster.done if one[0] == "kill"]


def hibernating(world: World) -> None:
    """All actors say that they serve, and have been idle for a minute, which is enough."""
    world.now._hibernator.hibernate_after_seconds = 60.0
    world.cluster.state, world.cluster.idle_seconds = "open", 60.0


async def id_of(world: World, name: str) -> str:
    return (await world.now.perform(LookUp(name))).database_id


@pytest.mark.slow
def test_a_new_database_has_followers_and_no_actors_until_it_is_woken(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        entry = await world.now.perform(GetOrCreateDatabase("a", "weur", near="enam"))
        assert entry.is_hibernating
        assert entry.members is not None
        world.cluster.done[:] = [one for one in world.cluster.done if one[0] != "survey"]
        assert (world.cluster.done, world.cluster.table.routes) == ([], {})
        overview = await world.now.perform(GetOverview())
        assert (overview.hibernating_database_count, overview.tolerated_node_losses) == (1, 2)
        assert not set(ACTORS) & set(overview.actors)
        world.cluster.up.clear()
        woken = await world.now.perform(Wake("a"))
        assert not woken.is_hibernating
        assert "replica:a:weur" not in world.now._supervision.supervisors, "it waits for its primary"
        assert [one[:2] for one in world.cluster.done] == [("primary", "a")]
        world.cluster.up.set()

        async def complete() -> bool:
            return world.starts("replica:a:weur") == 1

        await until(complete)
        await world.now._publisher.publish_pending_changes()
        assert list(world.cluster.table.routes) == ["a"]
        started = len(world.cluster.done)
        await world.now.perform(Wake("a"))
        assert len(world.cluster.done) == started  # what is awake is left alone
        assert (await world.now.perform(GetOverview())).hibernating_database_count == 0

    run(tmp_path, case)


def at_once(world: World) -> int:
    return CONCURRENT_STARTS_PER_NODE * len(world.cluster.alive)


async def create_many(world: World) -> list[str]:
    """More databases without replicas than are woken at the same time."""
    names = [f"d{index:02}" for index in range(2 * at_once(world) + 1)]
    for name in names:
        await world.now.perform(CreateDatabase(name, "weur", "disabled", near="enam"))
    return names


@pytest.mark.slow
def test_of_many_that_are_woken_at_once_few_start_at_the_same_time(tmp_path: Path) -> None:
    def started(world: World) -> int:
        return len({one[1] for one in world.cluster.done if one[0] == "primary"})

    async def case(world: World) -> None:
        names = await create_many(world)
        world.cluster.up.clear()
        woken = [asyncio.create_task(world.now.perform(Wake(name))) for name in names]
        done, _ = await asyncio.wait(woken, timeout=1.0)
        assert len(done) == started(world) == at_once(world)
        world.cluster.up.set()
        assert sorted(entry.name for entry in await asyncio.gather(*woken)) == names
        assert started(world) == len(names)

    run(tmp_path, case)


@pytest.mark.slow
def test_who_waits_long_to_be_woken_is_told_so_and_can_ask_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def case(world: World) -> None:
        *others, last = await create_many(world)
        world.cluster.up.clear()
        await asyncio.gather(*(world.now.perform(Wake(name)) for name in others[: at_once(world)]))
        monkeypatch.setattr(waking, "_DATABASE_WAKE_TIMEOUT_SECONDS", 0.2)
        with pytest.raises(Unreachable, match="the database is waking"):
            await world.now.perform(Wake(last))
        monkeypatch.undo()
        world.cluster.up.set()
        assert not (await world.now.perform(Wake(last))).is_hibernating

    run(tmp_path, case)


@pytest.mark.slow
def test_an_idle_database_is_settled_then_its_actors_end_and_routers_are_told(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        await world.create("b")
        hibernating(world)
        assert await world.now.perform(HibernateIfIdle(await id_of(world, "a")))
        done = [one for one in world.cluster.done if one[0] in ("quiesce", "kill")]
        assert (done[0], sorted(killed(world))) == (("quiesce", "primary:a"), ACTORS)
        assert list(world.cluster.table.routes) == ["b"]
        asleep = await world.now.perform(LookUp("a"))
        assert (asleep.is_hibernating, asleep.members) == (True, world.cluster.settles)
        await world.now.perform(
            RecordMembership(asleep.database_id, Members((Member("follower:0", "of a former primary"),)))
        )
        assert (await world.now.perform(LookUp("a"))).members == world.cluster.settles

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.parametrize("why", ["a copy was used", "it cannot quiesce", "it is unknown"])
def test_what_is_in_use_or_not_safe_stays_awake(tmp_path: Path, why: str) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        hibernating(world)
        world.cluster.idle_seconds -= why == "a copy was used"
        if why == "it cannot quiesce":
            world.cluster.settles = None
        assert not await world.now.perform(
            HibernateIfIdle("0" * 32 if why == "it is unknown" else await id_of(world, "a"))
        )
        assert (killed(world), (await world.now.perform(LookUp("a"))).is_hibernating) == ([], False)

    run(tmp_path, case)


def test_a_registry_that_dies_before_it_ends_the_actors_leaves_nobody_awake(tmp_path: Path) -> None:
    """Whoever misses the primary of what is asleep, as its replica does, is ended; routers wake it."""

    async def dies(actor: str) -> None:
        raise Unreachable("Ray", "it does not answer")

    async def case(world: World) -> None:
        await world.create("a")
        hibernating(world)
        world.cluster.settles = (await world.now.perform(LookUp("a"))).members
        world.cluster.on_kill = dies
        with pytest.raises(Unreachable):
            await world.now.perform(HibernateIfIdle(await id_of(world, "a")))
        await world.system.end(REGISTRY_ACTOR_NAME)
        world.cluster.on_kill = None
        world.cluster.done.clear()
        world.registry()
        await world.now.perform(WaitUntilReady())
        await world.now.perform(ReportMissingPrimary("a"))

        async def all_killed() -> bool:
            return len(killed(world)) >= len(ACTORS)

        await until(all_killed)
        assert sorted(killed(world)) == ACTORS
        assert not any(one[0] in ("primary", "replica") for one in world.cluster.done)
        assert await world.now.perform(ReportSilentPrimaries([await id_of(world, "a"), "gone"])) == ("gone",)
        assert not {*ACTORS} & world.now._supervision.supervisors.keys()
        await world.now.perform(Wake("a"))
        assert ("primary", "a") in world.cluster.done

    run(tmp_path, case)


@pytest.mark.slow
def test_what_could_not_be_started_when_it_was_woken_is_tried_again(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.now.perform(CreateDatabase("a", "weur", near="enam"))
        world.cluster.failing.add("a")
        with pytest.raises(Unreachable):
            await world.now.perform(Wake("a"))
        world.cluster.failing.clear()

        async def started() -> bool:
            return ("primary", "a") in world.cluster.done

        await until(started)

    run(tmp_path, case)


@pytest.mark.slow
def test_a_deleted_database_that_was_asleep_leaves_its_name_free(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        first = await world.now.perform(CreateDatabase("a", "weur", near="enam"))
        await world.now.perform(DeleteDatabase(database="a"))
        second = await world.now.perform(CreateDatabase("a", "weur", near="enam"))
        assert first.database_id != second.database_id
        assert second.asleep

    run(tmp_path, case)


def test_whatever_is_under_way_is_no_idleness_however_long_it_takes() -> None:
    now = 100.0
    idleness = IdleTimer(lambda: now)
    query = Query("0123456789abcdef", Mode.RUN, (Statement("SELECT 1"),), "", 10.0)
    now = 105.0
    assert idleness.idle_seconds == 5
    with idleness.mark_busy_during_query(query), idleness.mark_busy_during_query(query):
        now = 200.0
        assert idleness.idle_seconds == 0
    assert idleness.idle_seconds == 0
    now = 203.0
    assert idleness.idle_seconds == 3
    idleness.reset()
    assert idleness.idle_seconds == 0


# A primary


def with_primary(
    directory: Path, case: Callable[[LocalSystem, Primary], Awaitable[None]], seconds: float
) -> None:
    async def main() -> None:
        system = LocalSystem(directory)
        cold = str(directory / "cold")
        marker.claim_store(open_store(cold), marker.OwnerMarker("system"))
        system.settings = msgspec.structs.replace(system.settings, hibernate_seconds=seconds, cold=cold)
        await system.start()
        try:
            await case(system, system.start_primary())
        finally:
            await system.stop()

    uvloop.run(main())


@pytest.mark.slow
def test_primary_reports_its_idleness_and_gives_everything_up_when_it_is_told_to(tmp_path):
    async def case(system: LocalSystem, primary: Primary) -> None:
        await system.query("primary:shop", "CREATE TABLE t (a)")

        report = await primary.report(1.1)
        assert dict(report.longest_idle_actors_and_seconds)[PRIMARY] > 1
        assert not report.has_stopped
        await system.query("primary:shop", "INSERT INTO t VALUES (1)")
        assert not await primary.quiesce(system.database_id, 1.0, False)  # somebody has used it
        await asyncio.sleep(1.1)
        status = await primary.status()
        assert status.idle_seconds > 1
        assert await primary.quiesce(system.database_id, 1.0, False)
        assert (await primary.status()).cold == status.bookmark  # all of it is in cold storage
        assert (await primary.report(0.0)).has_stopped
        with pytest.raises((Unreachable, NotPrimary)):
            await system.ask_once("primary:shop", "SELECT 1")
        found = await system.ask_follower(0, m.LogStatusRequest(system.database_id))
        assert isinstance(found, m.LogStatusReply)
        assert found.lease_seconds_left == 0
        system.forget_connections()
        system.start_primary("another")
        assert (await system.query("primary:shop", "SELECT a FROM t")).results[0].rows == [(1,)]

    with_primary(tmp_path, case, 1.0)


@pytest.mark.slow
def test_one_that_settled_and_is_not_ended_starts_anew(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "RESTART_AFTER_QUIESCE_SECONDS", 0.2)

    async def case(system: LocalSystem, primary: Primary) -> None:
        await system.query("primary:shop", "CREATE TABLE t (a)")
        await asyncio.sleep(1.1)
        assert await primary.quiesce(system.database_id, 1.0, False)
        del system.surroundings.services["primary:shop"]

        async def crashed() -> bool:
            return [
                str(one)
                for one in system.surroundings.crashes
                if "hibernation or deletion did not finish" in str(one)
            ] != []

        await until(crashed)
        system.surroundings.crashes.clear()

    with_primary(tmp_path, case, 1.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("after_seconds", "idle_seconds", "hibernates"),
    [(60, 60, True), (60, 59, False), (0, 9999, False), (1, 4, False)],
)
def test_dedicated_primarys_report_starts_its_hibernation(tmp_path, after_seconds, idle_seconds, hibernates):
    async def case(world: World) -> None:
        await world.create("a")
        hibernating(world)
        world.now._hibernator.hibernate_after_seconds = after_seconds
        report = ProcessReport("1", 1, longest_idle_actors_and_seconds=(("primary:a", idle_seconds),))
        world.cluster.reports["primary:a"] = report
        supervisor = world.now._supervision.supervisors["primary:a"]

        async def is_handled() -> bool:
            return supervisor.report is report and not world.now._hibernator._closing_by_host

        await until(is_handled)
        assert (await world.now.perform(LookUp("a"))).is_hibernating is hibernates
        assert sorted(killed(world)) == (ACTORS if hibernates else [])

    run(tmp_path, case)


def test_primary_with_an_open_export_is_not_idle(tmp_path):
    async def case(system):
        await system.query(PRIMARY, "SELECT 1")
        idleness = system.surroundings.services[PRIMARY].idle_timer
        opened = await system.ask(PRIMARY, StartExportRequest(system.database_id, "", 30.0))
        assert idleness.idle_seconds == 0
        await system.ask(PRIMARY, CloseTransferRequest(opened.transfer_id))
        assert idleness.idle_seconds > 0

    run_system(tmp_path, case)


def test_database_stays_awake_while_rays_head_is_down(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        async def no_head() -> None:
            raise Unreachable("Ray", "the head node has not responded")

        await world.create("a")
        hibernating(world)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(world.cluster, "live_nodes", no_head)
            with pytest.raises(Unreachable):
                await world.now.perform(HibernateIfIdle(await id_of(world, "a")))
        assert ("quiesce", "primary:a") not in world.cluster.done
        assert await world.now.perform(HibernateIfIdle(await id_of(world, "a")))

    run(tmp_path, case)
