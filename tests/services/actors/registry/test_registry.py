"""The registry with real followers, and a cluster of names: what it makes, whom it starts, and what it says."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from tests.services.actors.registry.world import NODES, World, run
from tests.support.registry import all_entries
from tests.support.waiting import until

from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.overview import find_followers_holding_logs
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseExists, DatabaseNotFound, InvalidName, Unreachable
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, SetReadReplication
from raylite.protocol.quorum import Member, Members
from raylite.protocol.system import REGISTRY_ACTOR_NAME, Node
from raylite.runtime.ports.registry import (
    FindFormerMemberships,
    GetOrCreateDatabase,
    GetOverview,
    LookUp,
    PublishRoutingTable,
    ReportMissingPrimary,
    ReportSilentPrimaries,
    WaitUntilReady,
    Wake,
)


def test_a_database_is_made_with_five_followers_and_copies_in_every_region(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        assert len(await world.create("a")) == 5
        started = {one[:2] for one in world.cluster.done if one[0] not in ("wait", "survey")}
        replicas = {("replica", f"replica:a:{region}") for region in ("enam", "weur", "apac")}
        assert replicas | {("primary", "a")} == started
        assert world.cluster.table.routes["a"].primary.region == "weur"
        with pytest.raises(DatabaseExists):
            await world.create("a")

    run(tmp_path, case)


@pytest.mark.slow
def test_followers_that_do_not_answer_or_whose_node_is_gone_are_passed_over(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.system.end("follower:2")
        assert await world.create("a") == [f"follower:{number}" for number in (0, 1, 3, 4, 5)]
        del world.cluster.alive[4]
        await world.survey()
        assert await world.create("b") == [f"follower:{number}" for number in (0, 1, 2, 3, 5)]
        del world.cluster.alive[:2]
        await world.survey()
        with pytest.raises(Unreachable, match=r"needs 3 followers that respond .* found only 2\."):
            await world.create("c")
        world.system.start_follower(2)
        entry = await world.now.perform(LookUp("c"))
        assert entry.members is not None

    run(tmp_path, case)


@pytest.mark.slow
def test_it_waits_for_followers_that_are_soon_back(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        for number in range(3):
            await world.system.end(f"follower:{number}")
        await asyncio.sleep(limits.PEER_UNRESPONSIVE_SECONDS + 0.1)
        asked = asyncio.create_task(world.now.perform(LookUp("a")))
        await asyncio.sleep(0.5)
        assert not asked.done()
        for number in range(3):
            world.system.start_follower(number)
        assert (await asked).name == "a"

    run(tmp_path, case)


@pytest.mark.slow
def test_without_a_quorum_it_still_says_who_should_be_there(tmp_path: Path) -> None:
    """Who looks then wants to know who is away."""

    async def case(world: World) -> None:
        await world.create("a")
        before = await world.now.perform(GetOverview())
        for number in range(3):
            await world.system.end(f"follower:{number}")
        await asyncio.sleep(limits.PEER_UNRESPONSIVE_SECONDS + 0.1)
        found = await world.now.perform(GetOverview())
        assert found.actors == before.actors
        assert "primary:a" in found.actors

    run(tmp_path, case)


def test_a_follower_is_told_to_let_go_only_of_databases_that_others_hold(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        entry = await world.now.perform(GetOrCreateDatabase("a", "weur", near="enam"))
        assert entry.members is not None
        for member in entry.members.current:
            assert await world.now.perform(FindFormerMemberships(member.follower, [entry.database_id])) == ()
        assert await world.now.perform(FindFormerMemberships("follower:77", [entry.database_id])) == (
            entry.database_id,
        )

    run(tmp_path, case)


def test_what_may_still_be_lost_is_said_of_followers_that_hold_what_they_should(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FOLLOWER_REJOIN_DELAY_SECONDS", 600.0)

    async def case(world: World) -> None:
        await world.create("a")
        losses: list[int] = []
        for number in range(3):
            losses.append((await world.now.perform(GetOverview())).tolerated_node_losses)
            await world.system.end(f"follower:{number}")
            (tmp_path / f"follower-{number}").rename(tmp_path / f"lost-{number}")
            world.system.start_follower(number)  # with an empty disk
        assert losses == [2, 1, 0]

    run(tmp_path, case)


def test_a_database_whose_creation_was_cut_off_is_none_that_may_be_lost(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        del world.cluster.alive[2:]
        await world.survey()
        with pytest.raises(Unreachable):
            await world.create("a")
        world.cluster.alive = list(NODES)
        assert (await world.now.perform(GetOverview())).tolerated_node_losses == 2

    run(tmp_path, case)


def test_who_the_members_are_is_what_the_log_says_whatever_was_noted(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        database, members = world.system.database_id, world.system.members
        first, *others = members.current
        noted = Members((Member(first.follower, "another"), *others))
        everybody = {one.follower for one in members.current}
        assert await find_followers_holding_logs(world.now.catalogue_primary.dial, {database: noted}) == {
            database: everybody
        }

    run(tmp_path, case)


@pytest.mark.slow
def test_a_database_whose_actors_do_not_start_holds_no_other_up_and_is_tried_again(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        await world.create("b")
        await world.system.end(REGISTRY_ACTOR_NAME)
        world.cluster.done.clear()
        world.cluster.failing.add("a")
        world.registry()

        async def only_b() -> bool:
            problems = (await world.now.status()).problems
            return ("primary", "b") in world.cluster.done and any(
                "database 'a' could not start: " in one for one in problems
            )

        await until(only_b)
        world.cluster.failing.clear()

        async def both() -> bool:
            return ("primary", "a") in world.cluster.done and not (await world.now.status()).problems

        await until(both)

    run(tmp_path, case)


@pytest.mark.slow
def test_routers_are_told_of_a_database_whose_wake_failed_once_its_actors_are_there(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.now.perform(CreateDatabase("a", near="enam"))
        world.cluster.failing.add("a")
        with pytest.raises(Unreachable):
            await world.now.perform(Wake("a"))
        world.cluster.failing.clear()

        async def told() -> bool:
            return "a" in world.cluster.table.routes

        await until(told)

    run(tmp_path, case)


@pytest.mark.slow
def test_a_later_registrys_tables_are_newer_than_all_of_an_earlier_one(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        for number in range(3):
            await world.create(f"a{number}")
        first = world.cluster.table.version
        await world.system.end(REGISTRY_ACTOR_NAME)
        world.registry()
        await world.now.perform(PublishRoutingTable())
        assert world.cluster.table.version >> 32 > first >> 32
        assert sorted(world.cluster.table.routes) == ["a0", "a1", "a2"]

    run(tmp_path, case)


@pytest.mark.slow
def test_a_routing_actor_with_another_table_gets_this_one(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        table = world.cluster.table
        world.cluster.table = type(table)(0, {})

        async def has_it() -> bool:
            return list(world.cluster.table.routes) == ["a"]

        await until(has_it)

    run(tmp_path, case)


@pytest.mark.slow
def test_followers_are_told_which_databases_there_are_not(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        entry = await world.now.perform(LookUp("a"))
        own = world.system.database_id
        assert await world.now.perform(ReportSilentPrimaries([entry.database_id, own, "deleted"])) == (
            "deleted",
        )
        assert ("kill", "primary:a") not in world.cluster.done

    run(tmp_path, case)


@pytest.mark.slow
def test_report_of_a_missing_primary_recreates_logs_and_kills_nothing(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        with mock.patch.object(world.now._membership_repair, "recreate_missing_follower_logs") as recreate:
            await world.now.perform(ReportMissingPrimary("a"))
        assert recreate.call_args.args[0].name == "a"
        assert ("kill", "primary:a") not in world.cluster.done

    run(tmp_path, case)


@pytest.mark.slow
def test_hung_replica_is_restarted_without_a_report_from_others(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        world.cluster.done.clear()
        world.cluster.unresponsive.add("replica:a:weur")
        async with asyncio.timeout(30):
            while not world.starts("replica:a:weur"):
                await asyncio.sleep(0.1)
        assert [one for one in world.cluster.done if one[0] == "kill"] == [("kill", "replica:a:weur")]
        assert world.cluster.wishes["replica:a:weur"].avoid == "1"

    run(tmp_path, case)


@pytest.mark.slow
def test_a_region_whose_first_node_comes_later_gets_a_replica_of_what_wants_one_there(tmp_path: Path) -> None:
    """It had none of the databases that were there before."""

    async def case(world: World) -> None:
        await world.create("a")
        for name, replication in (("asleep", "auto"), ("near", "weur"), ("both", "weur,oc")):
            await world.now.perform(CreateDatabase(name, "", replication, near="enam"))
        assert (await world.now.perform(LookUp("a"))).replica_regions == ("apac", "enam", "weur")
        world.cluster.alive.append(Node("late", "oc"))
        world.now._node_check.run_soon()  # pyright: ignore[reportPrivateUsage]

        async def routed() -> bool:
            return "oc" in [one.region for one in world.cluster.table.routes["a"].replicas]

        await until(routed)
        assert world.starts("replica:a:oc") == 1
        found = {one.name: one.replica_regions for one in await all_entries(world.now)}
        everywhere = ("apac", "enam", "oc", "weur")
        assert found == {"a": everywhere, "asleep": everywhere, "near": ("weur",), "both": ("oc", "weur")}

    run(tmp_path, case)


@pytest.mark.slow
def test_followers_of_what_began_on_one_node_move_to_those_that_came_later(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.system.end(REGISTRY_ACTOR_NAME)
        world.sites = [msgspec.structs.replace(one, node="0") for one in world.sites[:5]]
        del world.cluster.alive[1:]
        await world.registry("another").perform(WaitUntilReady())
        await world.now.perform(CreateDatabase("a", near="enam"))
        assert (await world.now.perform(GetOverview())).tolerated_node_losses == 0
        for number in (6, 7):
            world.system.start_follower(number)
        world.cluster.alive += [Node(str(number), "weur") for number in (5, 6, 7)]
        world.now._node_check.run_soon()  # pyright: ignore[reportPrivateUsage]

        async def has_room() -> bool:
            return (await world.now.perform(GetOverview())).followers_share_nodes

        await until(has_room)
        leave = ("follower:4", "follower:3", "follower:2")
        came = [await world.now.replace_follower(one) for one in leave]
        assert sorted(came) == ["follower:5", "follower:6", "follower:7"]
        assert await has_room(), "the database has not moved yet"

    run(tmp_path, case)


def test_where_replicas_are_can_be_changed_awake_and_asleep(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        entry = await world.now.perform(SetReadReplication("weur,oc", database="a"))
        assert (entry.replication, entry.replicas) == ("weur,oc", ("weur",))
        ended = {one[1] for one in world.cluster.done if one[0] == "kill"}
        assert ended == {"replica:a:enam", "replica:a:apac"}
        assert [one.region for one in world.cluster.table.routes["a"].replicas] == ["weur"]
        before = len(world.cluster.done)
        assert (await world.now.perform(SetReadReplication("auto", database="a"))).replicas == (
            "apac",
            "enam",
            "weur",
        )
        assert ("replica", "replica:a:apac") in world.cluster.done[before:]
        sleeping = await world.now.perform(CreateDatabase("b", near="enam"))
        assert (await world.now.perform(SetReadReplication("disabled", database="b"))).replicas == ()
        assert not [one for one in world.cluster.done if one[1:2] == ("replica:b:weur",) and one[0] != "kill"]
        assert (await world.now.perform(LookUp(sleeping.database_id))).replication == "disabled"
        with pytest.raises(InvalidName):
            await world.now.perform(SetReadReplication("a region", database="a"))
        with pytest.raises(DatabaseNotFound):
            await world.now.perform(SetReadReplication("auto", database="c"))

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.parametrize("missed", ["primary:a", "replica:a:weur"])
@pytest.mark.parametrize("again", [False, True])
def test_a_name_that_is_given_away_meanwhile_is_not_touched(tmp_path: Path, missed: str, again: bool) -> None:
    async def case(world: World) -> None:
        async def delete() -> None:
            """Runs between the verdict and the restart."""
            supervision.check_lease = check_lease
            await world.now.perform(DeleteDatabase(database="a"))
            if again:
                await world.create("a")
            world.cluster.done.clear()

        await world.create("a")
        supervision = world.now._supervision
        check_lease, supervision.check_lease = supervision.check_lease, delete
        await world.examine_hung(missed)
        assert supervision.check_lease is check_lease
        assert world.cluster.done == []

    run(tmp_path, case)


def test_a_deletion_of_an_id_leaves_another_database_of_that_name(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        await world.create("a")
        first = await world.now.perform(LookUp("a"))
        await world.now.perform(DeleteDatabase(database="a"))
        await world.create("a")
        second = await world.now.perform(LookUp("a"))
        with pytest.raises(DatabaseNotFound):
            await world.now.perform(DeleteDatabase(database="a", database_id=first.database_id))
        assert (await world.now.perform(LookUp("a"))).database_id == second.database_id
        await world.now.perform(DeleteDatabase(database="a", database_id=second.database_id))
        with pytest.raises(DatabaseNotFound):
            await world.now.perform(LookUp("a"))

    run(tmp_path, case)


@pytest.mark.slow
def test_an_actor_that_could_not_be_ended_is_before_another_database_gets_it(tmp_path: Path) -> None:
    """Ray gave the new database the old one's replica, which refused its queries for ever."""

    async def case(world: World) -> None:
        async def fail(actor: str) -> None:
            if actor == "replica:a:weur":
                raise Unreachable(actor, "Ray's head does not answer")

        await world.create("a")
        world.cluster.on_kill = fail
        await world.now.perform(DeleteDatabase(database="a"))
        assert len(await world.create("b")) == 5, "another database does not wait for that"
        world.cluster.done.clear()
        world.cluster.on_kill = None
        await world.create("a")
        ended = world.cluster.done.index(("kill", "replica:a:weur"))
        started = [one[:2] for one in world.cluster.done].index(("replica", "replica:a:weur"))
        assert ended < started

    run(tmp_path, case)


@pytest.mark.slow
def test_a_deletion_waits_for_a_replacement_and_ends_whom_that_started(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        deletions: list[asyncio.Task[None]] = []

        async def delete(actor: str) -> None:
            world.cluster.on_kill = None
            deletions.append(asyncio.create_task(world.now.perform(DeleteDatabase(database="a"))))
            done, _ = await asyncio.wait(deletions, timeout=0.5)
            assert not done

        await world.create("a")
        world.cluster.on_kill = delete
        world.cluster.done.clear()
        await world.examine_hung("primary:a")
        await asyncio.gather(*deletions)
        started = world.cluster.done.index(("primary", "a"))
        assert ("kill", "primary:a") in world.cluster.done[started:]

    run(tmp_path, case)


@pytest.mark.slow
def test_deletion_waits_for_the_completion_of_a_half_created_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def case(world: World) -> None:
        del world.cluster.alive[2:]
        await world.survey()
        with pytest.raises(Unreachable):
            await world.create("a")
        world.cluster.alive = list(NODES)
        (first,) = await all_entries(world.now)
        join, deletions = LogBootstrapper.create_initial_membership, []

        async def joined_late(bootstrapper: LogBootstrapper, entry: DatabaseEntry) -> Members:
            monkeypatch.undo()
            members = await join(bootstrapper, entry)
            deletions.append(asyncio.create_task(world.now.perform(DeleteDatabase(database="a"))))
            done, _ = await asyncio.wait(deletions, timeout=0.1)
            assert not done
            return members

        monkeypatch.setattr(LogBootstrapper, "create_initial_membership", joined_late)
        assert (await world.now.perform(LookUp("a"))).database_id == first.database_id
        await asyncio.gather(*deletions)
        await world.create("a")
        second = await world.now.perform(LookUp("a"))
        assert second.members is not None
        assert second.database_id != first.database_id

    run(tmp_path, case)


def test_a_registry_can_be_ended_the_moment_that_it_is_open(tmp_path: Path) -> None:
    async def case(world: World) -> None:
        async with asyncio.timeout(20):
            await world.system.end(REGISTRY_ACTOR_NAME)

    run(tmp_path, case)
