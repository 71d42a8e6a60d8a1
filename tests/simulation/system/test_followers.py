"""Membership changes, and followers that are lost, late or hung."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest
from tests.simulation.system import defects
from tests.simulation.system.checker import checker
from tests.simulation.system.helpers import (
    core_of,
    elsewhere,
    insert,
    played,
    rows,
    until,
    used,
)
from tests.simulation.system.loop import running
from tests.simulation.system.mutation import Defect, mutation_test
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors.core.primary import PrimaryPhase
from raylite.actors.follower.follower import Follower
from raylite.actors.follower.log_store import LogStore
from raylite.actors.registry.registry import Registry
from raylite.protocol import limits
from raylite.protocol.errors import (
    Error,
    NotAllowed,
    OutcomeUnknown,
    Unreachable,
)
from raylite.protocol.operations import DeleteDatabase
from raylite.protocol.system import REGISTRY_ACTOR_NAME, primary_actor_name
from raylite.runtime.platform import machine
from raylite.runtime.ports.registry import WaitUntilReady

pytestmark = pytest.mark.slow


def test_follower_that_missed_log_creation_keeps_acknowledged_writes() -> None:
    """A late bootstrap must not erase the log, or two more absent followers lose an acknowledged write."""

    async def scenario(system: System) -> None:
        await system.actors[REGISTRY_ACTOR_NAME].up.wait()
        registry = system.actors[REGISTRY_ACTOR_NAME].service
        assert isinstance(registry, Registry)
        await registry.perform(WaitUntilReady())
        noted, gone = registry._catalogue.insert, list[str]()  # pyright: ignore[reportPrivateUsage]

        async def away(entry: Any, former: str) -> Any:
            here = system.actors[REGISTRY_ACTOR_NAME].node
            names = [one.follower for one in entry.members.current]
            gone.extend(sorted(names, key=lambda name: system.actors[name].node is not here))
            system.power_off(system.actors[gone[3]].node.name)
            return await noted(entry, former)

        registry._catalogue.insert = away  # type: ignore[method-assign]  # pyright: ignore[reportPrivateUsage]
        driver = system.driver("client", "weur")

        async def use() -> None:
            database = await prepared(driver, "shop")
            await insert(database, 1)
            nodes = [system.actors[one].node.name for one in gone]
            system.kill(
                REGISTRY_ACTOR_NAME
            )  # it would tell that follower as soon as it is back; so does the next one for a while
            await asyncio.sleep(10)
            system.power_on(nodes[3])
            await asyncio.sleep(5)
            for one in nodes[1:3]:
                system.power_off(one)
            with checker("writes resume", OutcomeUnknown):
                await insert(database, 99)
            system.kill(primary_actor_name("shop"))
            for one in nodes[1:3]:
                system.power_on(one)
            for one in (nodes[0], nodes[4]):
                system.power_off(one)
            system.kill(REGISTRY_ACTOR_NAME)
            with checker("writes resume", TimeoutError):
                async with asyncio.timeout(5 + limits.RESTART_WAIT_SECONDS):
                    assert await rows(database) == [1, 99]

        await driver.start(use())

    played(scenario)


def test_interrupted_membership_change_finishes_and_allows_the_next() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        members = core_of(system).members.current
        first, second = members[1].follower, members[2].follower
        change = asyncio.create_task(
            driver.peers.call(primary_actor_name("shop"), "replace_follower", first, "", seconds=60.0)
        )
        await until(lambda: core_of(system) and core_of(system).members.incoming)
        system.kill(primary_actor_name("shop"))
        with contextlib.suppress(Error):
            await change
        await insert(database, 1)
        with checker("the change ends", TimeoutError):
            await until(
                lambda: core_of(system) and core_of(system).leader and not core_of(system).members.incoming
            )
        assert first not in {one.follower for one in core_of(system).members.current}
        system.power_off(system.actors[second].node.name)
        await until(lambda: second not in {one.follower for one in core_of(system).members.current})
        await insert(database, 2)
        assert await rows(database) == [1, 2]

    used(use)


def test_membership_change_succeeds_while_write_queue_is_full() -> None:
    async def use(system: System, driver: Driver) -> None:
        limits.WAITING_QUERIES, limits.MAX_GROUP_COMMIT_QUERIES = 128, 1
        database = await prepared(driver, "shop")
        core = core_of(system)
        node = system.actors[primary_actor_name("shop")].node
        node.slow = 1.0
        waiting = [asyncio.create_task(insert(database, number)) for number in range(140)]
        await asyncio.sleep(0.5)
        follower = core.members.current[1].follower
        change = asyncio.create_task(
            driver.peers.call(primary_actor_name("shop"), "replace_follower", follower, "", seconds=120.0)
        )
        await asyncio.sleep(5)
        node.slow = 0.0
        with checker("the primary survives the change", Unreachable):
            await change
        await asyncio.gather(*waiting, return_exceptions=True)
        assert not system.crashes

    used(use)


def test_follower_with_lost_disk_rejoins_an_idle_database() -> None:
    """The follower starts at the very end of the other logs, and must not wait for a further entry."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        system.kill(primary_actor_name("shop"))  # the next primary has no earlier entries in memory
        await rows(database)
        await asyncio.sleep(120)  # by then nobody but cold storage has any of it
        lost = elsewhere(system)[0]
        system.lose_disk(system.actors[lost.follower].node.name)
        soon = 11.0  # before it is taken for gone, and replaced
        await until(lambda: lost not in core_of(system).members.all_members, soon)

    used(use)


def test_returned_follower_is_replaced_again() -> None:
    """Its earlier replacement must not count as a new member that makes another replacement unnecessary."""

    async def use(system: System, driver: Driver) -> None:
        await insert(await prepared(driver, "shop"), 1)
        one, another = (member.follower for member in elsewhere(system)[:2])
        primary = primary_actor_name("shop")
        await driver.peers.call(primary, "replace_follower", one, "", seconds=60.0)
        await driver.peers.call(primary, "replace_follower", another, one, seconds=60.0)
        system.power_off(system.actors[one].node.name)
        await until(lambda: one not in {member.follower for member in core_of(system).members.all_members})

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("meanwhile", ["replaced", "replaced, asleep", "asleep", "replaced, deleted"])
def test_returned_follower_keeps_no_untrimmed_log(meanwhile: str) -> None:
    """One untrimmed log would retain every later segment of the journal until the disk is full."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        away = elsewhere(system)[0].follower
        node = system.actors[away].node.name
        system.power_off(node)
        while "replaced" in meanwhile and away in {
            member.follower for member in core_of(system).members.all_members
        }:
            assert await rows(database) == [1]
            await asyncio.sleep(1.0)
        if "asleep" in meanwhile:
            await until(lambda: primary_actor_name("shop") not in system.actors)
        if "deleted" in meanwhile:
            await driver.peers.registry.perform(DeleteDatabase(database="shop"))
            await asyncio.sleep(2 * limits.DROP_LOG_REQUEST_RESEND_SECONDS)
        system.power_on(node)
        await system.actors[away].up.wait()
        await until(lambda: system.actors[away].service._log_store)
        journal = system.actors[away].service._log_store.journal
        assert journal.oldest_segment_number < journal.newest_segment_number
        await until(lambda: journal.oldest_segment_number == journal.newest_segment_number)
        assert "deleted" in meanwhile or await rows(database) == [1]

    used(use, rest_seconds=3.0 if "asleep" in meanwhile else 0.0)


def test_hung_follower_does_not_delay_uploads() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        for member in core_of(system).members.current[:2]:
            process = system.actors[member.follower].process
            assert process is not None
            process.pause()
        await insert(database, 1)
        async with asyncio.timeout(limits.ACTOR_CALL_TIMEOUT_SECONDS):
            assert (await database.span()).newest

    used(use)


@pytest.mark.release
def test_follower_memory_is_bounded_without_trimming() -> None:
    """The index keeps only recent chunks in memory, and other followers can still catch up from the whole log."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")

        def logs(follower: str) -> LogStore:
            service = system.actors[follower].service
            assert isinstance(service, Follower)
            assert service._log_store  # pyright: ignore[reportPrivateUsage]
            return service._log_store  # pyright: ignore[reportPrivateUsage]

        async def use() -> None:
            system.bucket.error = NotAllowed("Writing to the bucket", "Renew the credentials.")
            database = await prepared(driver, "shop")
            for number in range(250):
                await insert(database, number)
            core = core_of(system)
            name, followers = core.database_id, [one.follower for one in core.members.current]
            system.kill(
                primary_actor_name("shop")
            )  # the next one has no more than the end of the log in memory
            await asyncio.sleep(5)
            for number, follower in enumerate(followers[:3], 250):
                system.lose_disk(system.actors[follower].node.name)
                await insert(database, number)
                await asyncio.sleep(60)
            held = [logs(follower)._logs[name] for follower in followers]  # pyright: ignore[reportPrivateUsage]
            assert {(one.base_position.sequence, one.log_index.last_entry_position) for one in held} == {
                (0, held[-1].log_index.last_entry_position)
            }
            assert held[-1].log_index.last_entry_position.sequence > 250
            assert all(len(one.log_index.chunks) < 50 for one in held[3:])

        await driver.start(use())

    played(scenario)


def test_database_opens_when_its_unreplicated_tail_is_lost() -> None:
    """The primary that adopted the tail must not wait for it forever."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        alone, *others = elsewhere(system)
        paused = [one.process for one in map(system.actors.get, (m.follower for m in others)) if one]
        here = {one.follower for one in core_of(system).members.current} - {
            m.follower for m in (alone, *others)
        }
        paused += [system.actors[name].process for name in here]
        for process in paused:
            assert process is not None
            process.pause()
        large = database.prepare("INSERT INTO t VALUES (zeroblob(9000000))")
        lost = asyncio.create_task(large.run(timeout=5.0))
        await asyncio.sleep(0.5)
        system.kill(primary_actor_name("shop"))
        for process in paused[:2]:
            assert process is not None
            process.resume()
        await until(lambda: core_of(system) and core_of(system).phase is PrimaryPhase.COMMITTING)
        system.power_off(system.actors[alone.follower].node.name)
        for process in paused[2:]:
            assert process is not None
            process.resume()
        began = system.loop.now
        await asyncio.gather(lost, return_exceptions=True)
        assert 1 in await rows(database)
        assert system.loop.now - began < 20

    used(use)


@pytest.mark.release
def test_hung_cold_storage_blocks_one_thread_per_follower(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower has few threads, and needs them to read its log during a failover."""

    async def scenario(system: System) -> None:
        driver, looks = system.driver("client", "enam"), list[str]()

        def hangs(*_: object) -> None:
            process = running.get()
            looks.append(process.name if process else "")
            machine.current_machine.sleep(10_000)

        async def use() -> None:
            databases = [await prepared(driver, name) for name in ("shop", "stock", "staff")]
            await asyncio.sleep(2 * limits.LOG_COMPACTION_DELAY_SECONDS)
            monkeypatch.setattr("raylite.actors.follower.follower.open_archive", hangs)
            for number in range(10):
                for database in databases:
                    await insert(database, number)
                await asyncio.sleep(limits.LOG_COMPACTION_DELAY_SECONDS)
            assert sorted(looks) == sorted(set(looks))
            assert len(looks) >= 5

        await driver.start(use())

    played(scenario)


test_it_is_noticed_that = mutation_test(
    Defect(
        "a follower that is told late who the members are forgets what it holds",
        defects.founded_anew,
        test_follower_that_missed_log_creation_keeps_acknowledged_writes,
        "writes resume",
    ),
    Defect(
        "a primary forgets the end of a change of members that it finds half done",
        defects.forgets_proposals,
        test_interrupted_membership_change_finishes_and_allows_the_next,
        "the change ends",
    ),
    Defect(
        "a change of members is refused because clients wait",
        defects.refuses_own_work,
        test_membership_change_succeeds_while_write_queue_is_full,
        "the primary survives the change",
    ),
)
