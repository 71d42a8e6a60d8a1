"""The registry places databases in hosts, supervises the hosts, and moves databases."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from tests.simulation.system.helpers import give_up, insert, rows, until, used
from tests.simulation.system.placement import (
    SHARED,
    ask,
    created,
    dedicated,
    guests,
    hosts,
    one_slot,
    registry_status,
)

from raylite.actors.host import load
from raylite.actors.host.host import TOTAL_GUEST_BUFFER_BUDGET_BYTES
from raylite.actors.primary.primary import Primary
from raylite.actors.registry import overview
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.lifecycle import hibernation
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.repair import audit
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.policies.placement import hosts as host_placement
from raylite.policies.placement import hosts as host_policy
from raylite.policies.placement import promotion
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import Overloaded, Unreachable
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, SetPlacement
from raylite.protocol.system import REGISTRY_ACTOR_NAME, primary_actor_name
from raylite.runtime.ports.registry import (
    FindFormerMemberships,
    GetOrCreateDatabase,
    GetOverview,
    LocateProcesses,
    LookUp,
    ReportMissingPrimary,
    ReportSilentPrimaries,
    StartReplica,
    WaitUntilReady,
    Wake,
)


@pytest.mark.slow
def test_databases_beyond_the_dedicated_slots_run_in_a_host():
    async def use(system, driver):
        one_slot()
        await created(driver, "a", "auto")
        await until(lambda: len(dedicated(system)) == 4)
        assert not guests(system)
        await insert(await created(driver, "b", "auto"), 1)
        await created(driver, "pinned", placement="dedicated")
        assert list(guests(system)) == ["primary:b"]
        assert (await ask(driver, LocateProcesses(("primary:b",))))[0] == "host:enam:0"
        found = await ask(driver, GetOverview())
        assert (
            found.hosted_database_count,
            found.hibernating_database_count,
            found.tolerated_node_losses,
        ) == (1, 0, 2)
        assert {"host:enam:0", "primary:pinned"} <= {*found.actors}
        assert "primary:b" not in found.actors
        for name in ("a", "pinned"):
            await ask(driver, DeleteDatabase(database=name))
        await created(driver, "c")
        assert not dedicated(system), "the free slot is kept for a busy database"

    used(use)


@pytest.mark.slow
def test_replicas_start_on_demand_unless_listed_and_hibernation_forgets_them():
    async def use(system, driver):
        database = await created(driver, "a", "auto")
        await insert(database, 1)
        await created(driver, "listed", "weur")
        await until(lambda: "replica:listed:weur" in guests(system))
        assert (await ask(driver, LookUp("a"))).on_demand_regions == ("apac", "enam", "weur")
        await ask(driver, StartReplica("a", "weur"))
        assert "replica:a:weur" in guests(system)
        assert system.find("replica:a:weur")[0].node.region == "weur"
        await until(lambda: not guests(system))
        assert (await ask(driver, Wake("a"))).on_demand_regions == ("apac", "enam", "weur")
        assert await rows(database) == [1]

    used(use, config=SHARED, rest_seconds=5.0)


@pytest.mark.slow
def test_full_hosts_hibernate_idle_databases_and_then_refuse():
    async def use(system, driver):
        host_policy.MAX_GUESTS_PER_HOST = 16
        databases = [await created(driver, f"db{number}") for number in range(34)]
        nodes = [system.actors[name].node.name for name in hosts(system) if name.startswith("host:enam:")]
        assert sorted(nodes) == ["node-0", "node-3"]
        assert 8 < len(guests(system)) <= 32
        await insert(databases[0], 1)
        hibernation.MIN_IDLE_SECONDS_BEFORE_EVICTION = 1000.0  # every database counts as in use
        await asyncio.sleep(1)
        with pytest.raises(Overloaded, match="hosts of region 'enam' are full"):
            await asyncio.gather(*(ask(driver, Wake(f"db{number}")) for number in range(34)))

    used(use, config=Config(placement="shared", host_capacity=4, hosts_per_node=1))


@pytest.mark.parametrize("fault", ["killed", "ended", "hung", "killed with the registry"])
def test_guests_return_after_their_host_fails(fault):
    async def use(system, driver):
        database, _ = await created(driver, "a"), await created(driver, "idle")
        await insert(database, 1)
        began = system.loop.now
        if fault == "hung":
            system.actors["host:enam:0"].process.pause()
        elif fault == "ended":
            system.end("host:enam:0")
        else:
            system.kill("host:enam:0")
        if "registry" in fault:
            system.kill(REGISTRY_ACTOR_NAME)
        await insert(database, 2)
        assert system.loop.now - began < (4 if fault == "killed" else 15)
        await until(lambda: "primary:idle" in guests(system))
        assert await rows(database) == [1, 2]

    used(use, config=SHARED)


@pytest.mark.slow
def test_reports_never_end_a_guest_without_a_lease():
    async def use(system, driver):
        await created(driver, "a")
        entry, guest = await ask(driver, LookUp("a")), guests(system)["primary:a"]
        guest.replicator.stop()  # its lease lapses
        await asyncio.sleep(3 * limits.MIN_LEADER_LEASE_SECONDS)
        await ask(driver, ReportMissingPrimary("a"))
        assert await ask(driver, ReportSilentPrimaries([entry.database_id])) == ()
        assert (guests(system), dedicated(system)) == ({"primary:a": guest}, [])

    used(use, config=SHARED)


@pytest.mark.slow
def test_follower_learns_that_an_idle_guest_does_not_need_it():
    async def use(system, driver):
        await created(driver, "a")
        await asyncio.sleep(15)
        entry = await ask(driver, LookUp("a"))
        ids, member = (entry.database_id,), entry.members.current[0].follower
        assert await ask(driver, FindFormerMemberships(member, ids)) == ()
        assert await ask(driver, FindFormerMemberships("follower:77", ids)) == ids

    used(use, config=SHARED)


@pytest.mark.slow
def test_host_that_misses_an_assignment_gets_a_complete_list():
    async def use(system, driver):
        await created(driver, "a")
        host = system.actors["host:enam:0"].service

        async def lose(change):
            del host.apply_guest_assignments
            raise Unreachable("host:enam:0", "the message was lost")

        host.apply_guest_assignments = lose
        await created(driver, "b")

    used(use, config=SHARED)


@pytest.mark.slow
@pytest.mark.slow
def test_stuck_guest_is_pinned_and_its_neighbours_leave_before_the_host_is_replaced():
    async def use(system, driver):
        stuck, neighbour = await created(driver, "stuck"), await created(driver, "neighbour")
        await insert(stuck, 1)
        actor = system.actors["host:enam:0"]
        actor.service.guest_supervisor.guest_names_stuck_stopping["primary:stuck"] = None
        await until(lambda: system.actors.get("host:enam:0") is not actor)
        assert (await ask(driver, LocateProcesses(("primary:neighbour",))))[0] == "host:enam:1"
        assert (await ask(driver, LookUp("stuck"))).placement_mode == "dedicated"
        assert dedicated(system) == ["primary:stuck"]
        await insert(neighbour, 1)
        assert await rows(stuck) == [1]

    used(use, config=SHARED)


@contextlib.asynccontextmanager
async def writing(system, database, pause=0.05):
    """Write during the block and check the rows afterwards. Yield the duration of each write."""
    durations, done = [], asyncio.Event()

    async def write():
        while not done.is_set():
            began = system.loop.now
            await insert(database, len(durations))
            durations.append(system.loop.now - began)
            await asyncio.sleep(pause)

    writer = asyncio.create_task(write())
    yield durations
    done.set()
    await writer
    assert await rows(database) == [*range(len(durations))]


@pytest.mark.slow
def test_pinning_moves_a_database_both_ways_without_waiting_for_a_lease():
    async def use(system, driver):
        database = await created(driver, "a", "weur")
        async with writing(system, database) as durations:
            await ask(driver, SetPlacement("dedicated", database="a"))
            await until(lambda: not guests(system) and len(dedicated(system)) == 2)
            await asyncio.sleep(1)
            primary = system.actors["primary:a"].service
            await ask(driver, SetPlacement("shared", database="a"))
            await until(lambda: len(guests(system)) == 2 and not dedicated(system))
        assert max(durations) < 1.0
        assert primary.is_fenced, "it released its lease before it was killed"

    used(use, config=SHARED)


@pytest.mark.slow
def test_promotion_is_undone_and_retried_if_the_guest_does_not_drain():
    async def use(system, driver):
        database = await created(driver, "a")
        guest = guests(system)["primary:a"]

        async def refuse(seconds, force):
            del guest.drain_queries
            return False

        guest.drain_queries = refuse
        await ask(driver, SetPlacement("dedicated", database="a"))
        await until(lambda: dedicated(system))
        await until(lambda: not dedicated(system), 5)
        await insert(database, 1)
        assert guests(system) == {"primary:a": guest}
        await until(lambda: not guests(system))
        assert await rows(database) == [1]

    used(use, config=SHARED)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("target", ["dedicated", "shared"])
@pytest.mark.parametrize(
    ("owner", "step"), [(DatabaseMover, "_drain_primary_queries"), (DatabaseActorReconciler, "_close_guest")]
)
def test_move_converges_if_the_registry_dies_before_or_after_the_commit(target, owner, step):
    async def use(system, driver):
        database = await created(driver, "a", placement="shared" if target == "dedicated" else "dedicated")
        await insert(database, 1)
        original = getattr(owner, step)

        async def die(*arguments, **keywords):
            setattr(owner, step, original)
            system.kill(REGISTRY_ACTOR_NAME)
            await asyncio.sleep(1)

        setattr(owner, step, die)
        with contextlib.suppress(Unreachable):
            await ask(driver, SetPlacement(target, database="a"))
        expected = ([], ["primary:a"]) if target == "dedicated" else (["primary:a"], [])
        await until(lambda: (list(guests(system)), dedicated(system)) == expected)
        await insert(database, 2)
        assert await rows(database) == [1, 2]
        assert not any("primary:a left" in line for line in system.noted), "no primary had to be fenced"

    used(use)


@pytest.mark.slow
def test_database_that_stays_busy_displaces_an_idle_one():
    async def use(system, driver):
        one_slot()
        promotion.BUSY_THRESHOLD_QUERIES_PER_SECOND, promotion.BUSY_SECONDS_BEFORE_PROMOTION = 1.0, 5.0
        idle, busy = await created(driver, "idle"), await created(driver, "busy")
        async with writing(system, busy, 0.3):
            await asyncio.sleep(4)
            assert dedicated(system) == [primary_actor_name("idle")]
            await until(lambda: dedicated(system) == [primary_actor_name("busy")])
        async with writing(system, idle, 0.3):
            await asyncio.sleep(20)
        assert dedicated(system) == [primary_actor_name("busy")], "both stay for a while"

    used(use)


@pytest.mark.slow
def test_concurrent_callers_get_one_new_database_and_its_log_is_created_once():
    async def use(system, driver):
        found, calls = LogBootstrapper.bootstrap, []

        async def counted(self, entry):
            calls.append(entry.name)
            await found(self, entry)

        LogBootstrapper.bootstrap = counted
        entries = await asyncio.gather(*(ask(driver, GetOrCreateDatabase("a", "", "enam")) for _ in range(3)))
        assert len({one.database_id for one in entries}) == 1
        await ask(driver, Wake("a"))
        assert calls == ["a"]

    used(use, config=SHARED)


@pytest.mark.slow
def test_overview_of_a_large_system_relies_on_the_audit():
    async def use(system, driver):
        overview.MAX_DATABASES_PROBED_PER_OVERVIEW, audit.DATABASES_PER_AUDIT_PAGE = 1, 2
        entries = [await driver.entry(f"db{number}") for number in range(5)]
        found = await ask(driver, GetOverview())
        assert (found.hibernating_database_count, found.tolerated_node_losses) == (5, 2)
        registry = system.actors[REGISTRY_ACTOR_NAME].service
        registry._log_audit._repair_database = lambda entry, gone: asyncio.sleep(0)
        last = entries[-1]
        give_up(system, last.members.current[0].follower, last.database_id)
        for _ in range(3):
            await registry._log_audit.audit_next_page()
        assert (await ask(driver, GetOverview())).tolerated_node_losses == 1

        census, may_count = audit.FollowerLogAudit.scan_all_databases, asyncio.Event()

        async def delayed(self):
            while not may_count.is_set():
                await asyncio.sleep(0.1)
            await census(self)

        audit.FollowerLogAudit.scan_all_databases = delayed
        system.kill(REGISTRY_ACTOR_NAME)
        await until(lambda: system.service(REGISTRY_ACTOR_NAME) not in (None, registry))
        await ask(driver, WaitUntilReady())
        assert (await ask(driver, GetOverview())).tolerated_node_losses == 0
        assert "still checking" in "".join((await registry_status(driver)).problems)
        may_count.set()
        assert (await ask(driver, GetOverview())).tolerated_node_losses == 1

    used(use)


@pytest.mark.slow
def test_hung_host_does_not_delay_other_databases():
    async def use(system, driver):
        await created(driver, "hosted", placement="shared")
        system.actors["host:enam:0"].process.pause()
        deleting = asyncio.create_task(ask(driver, DeleteDatabase(database="hosted")))
        await asyncio.sleep(0.1)
        await ask(driver, CreateDatabase("other", "enam", "disabled"))
        await ask(driver, Wake("other"))
        assert not deleting.done()
        await deleting

    used(use, cold=False)


@pytest.mark.slow
def test_database_wakes_on_the_node_that_has_its_file():
    async def use(system, driver):
        host_placement.GUESTS_PER_HOST_BEFORE_SCALE_OUT = 1
        await created(driver, "a")
        await created(driver, "b")
        await until(lambda: len(hosts(system)) == 2)
        await asyncio.sleep(3)
        await created(driver, "c")
        assert (await ask(driver, LocateProcesses(("primary:c",))))[0] == "host:enam:1"
        await until(lambda: not guests(system))
        assert (await ask(driver, Wake("c"))).primary_process == "host:enam:1"

    used(use, config=Config(placement="shared", hosts_per_node=1), rest_seconds=5.0)


@pytest.mark.slow
def test_idle_primary_with_a_busy_replica_does_not_hide_other_idle_guests():
    async def use(system, driver):
        load.MAX_REPORTED_IDLE_GUESTS = 1
        await created(driver, "read", "weur")
        await until(lambda: "replica:read:weur" in guests(system))
        idleness = guests(system)["replica:read:weur"].idle_timer
        idleness.__class__ = type("Busy", (type(idleness),), {"idle_seconds": 0.0, "__slots__": ()})
        await asyncio.sleep(3)
        await created(driver, "idle")
        await until(lambda: "primary:idle" not in guests(system), 10)
        assert "primary:read" in guests(system)

    used(use, config=SHARED, rest_seconds=5.0)


@pytest.mark.slow
def test_guest_serves_again_soon_if_the_registry_dies_during_its_hibernation():
    async def use(system, driver):
        database, quiesce, settled = await created(driver, "a"), hibernation.quiesce_primary, []

        async def die(*arguments, **keywords):
            hibernation.quiesce_primary = quiesce
            settled.append(await quiesce(*arguments, **keywords))
            system.kill(REGISTRY_ACTOR_NAME)
            await asyncio.sleep(1)

        hibernation.quiesce_primary = die
        await until(lambda: settled)
        assert settled[0] is not None
        async with asyncio.timeout(limits.RESTART_AFTER_QUIESCE_SECONDS / 2):
            await insert(database, 1)

    used(use, config=SHARED, rest_seconds=5.0)


@pytest.mark.slow
def test_followers_trim_the_log_of_an_evicted_database():
    async def use(system, driver):
        await insert(await created(driver, "a"), 1)
        entry = await ask(driver, LookUp("a"))
        await asyncio.sleep(15)  # the idle primary has sent nothing for a while
        logs = [
            system.service(one.follower)._log_store._logs[entry.database_id] for one in entry.members.current
        ]
        assert all(log.stored_log.oldest_journal_segment_number is not None for log in logs)
        hibernation.guest_count_to_evict = lambda guests, capacity: 1
        await until(lambda: not guests(system))
        await asyncio.sleep(1)
        assert all(log.stored_log.oldest_journal_segment_number is None for log in logs)

    used(use, config=SHARED)


@pytest.mark.slow
def test_host_evicts_idle_guests_that_cannot_sleep():
    async def use(system, driver):
        host_policy.GUESTS_PER_OPEN_GUEST = 1
        Primary.sleep = lambda self: None
        for number in range(16):
            await created(driver, f"db{number}")
        await until(lambda: len(guests(system)) <= 8, 30)

    used(use, config=Config(placement="shared", host_capacity=4, hosts_per_node=1))


@pytest.mark.slow
def test_host_over_its_buffer_budget_puts_idle_guests_to_sleep():
    async def use(system, driver):
        await created(driver, "a")
        await created(driver, "b")
        await created(driver, "c")
        service = system.service("host:enam:0")
        Primary.memory_bytes = TOTAL_GUEST_BUFFER_BUDGET_BYTES // 3 + 1
        await until(lambda: "primary:a" not in guests(system), 10)
        await asyncio.sleep(3)
        assert "primary:c" in guests(system)
        assert [*service.guest_supervisor.sleep.sleepers] == ["primary:a"]

    used(use, config=SHARED)


@pytest.mark.slow
def test_guest_unlocks_its_directory_after_it_has_closed_its_file():
    async def use(system, driver):
        await created(driver, "a")
        guest, steps = guests(system)["primary:a"], []
        close, release = PrimaryDatabaseFile.close, DatabaseDirectory.unlock

        def closing(self):
            close(self)
            steps.append(("closed", guest.is_fenced))

        def releasing(self):
            steps.append(("unlocked", guest.is_fenced))
            release(self)

        PrimaryDatabaseFile.close, DatabaseDirectory.unlock = closing, releasing
        guest.environment.request_actor_exit()
        assert guest.is_fenced
        await until(lambda: len(steps) >= 2)
        assert steps == [("closed", True), ("unlocked", True)]

    used(use, config=SHARED)


@pytest.mark.slow
def test_host_releases_memory_only_after_a_guest_has_closed():
    async def use(system, driver):
        releases = []
        system.machine.release_free_heap_pages = lambda: releases.append(system.loop.now)
        await created(driver, "a")
        await asyncio.sleep(30)
        assert not releases
        await ask(driver, DeleteDatabase(database="a"))
        await asyncio.sleep(30)
        assert len(releases) == 1

    used(use, config=SHARED)
