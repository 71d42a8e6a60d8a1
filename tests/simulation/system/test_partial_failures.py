"""What liveness.py cannot see: the status during a fault, reserved incarnations, and the calls of an upgrade."""

import asyncio
import errno
import os
from contextlib import suppress
from types import SimpleNamespace

import pytest
from tests.simulation.system.five_nodes import FIVE, fleet, node_of
from tests.simulation.system.helpers import insert, returning, rows, until, used
from tests.simulation.system.loop import running
from tests.simulation.system.node_faults import failing_reads
from tests.simulation.system.placement import ask, created, hosts, registry_status
from tests.simulation.system.system import SimulatedCluster

from raylite.actors.registry.catalogue.awake import primary_config
from raylite.actors.registry.failover.own_health import OwnHealth
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.repair.membership import MembershipRepair
from raylite.actors.registry.repair.reconciler import FollowerReconciler
from raylite.actors.registry.standby import Standby
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.read_failures import READ_FAILURE_SECONDS
from raylite.actors.writer import wal_reader
from raylite.policies.placement.storage_nodes import NO_EXTRA_FOLLOWER_NODES
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.health import Readiness
from raylite.protocol.replication import messages as m
from raylite.protocol.system import Node
from raylite.runtime.ports.registry import GetClusterView, LookUp, WaitUntilReady


def plain_nodes(system):
    taken = {node_of(system, name) for name in ("registry", "standby", "routing")}
    return [one for one in system.nodes if one not in taken]


async def problems(driver):
    return "\n".join((await registry_status(driver)).problems)


def test_databases_leave_a_read_only_disk_and_the_status_names_it():
    async def use(system, driver):
        databases = await fleet(system, driver, 5)
        system.break_disk(node := plain_nodes(system)[0])
        async with asyncio.timeout(5):
            await asyncio.gather(*(insert(one, 1) for one in databases))
        await asyncio.sleep(2)
        assert f"node {node} is unable to write" in await problems(driver)
        assert "Read-only file system" in await problems(driver)

    used(use, **FIVE)


@pytest.mark.release
def test_hundreds_of_databases_leave_a_read_only_disk_with_the_registry():
    async def use(system, driver):
        databases = await fleet(system, driver, 500)
        system.break_disk(node_of(system, "registry"))
        async with asyncio.timeout(10):
            await asyncio.gather(*(insert(one, 1) for one in databases))

    used(use, **FIVE)


@pytest.mark.slow
def test_registry_that_restarts_on_its_failed_disk_does_not_interrupt_the_standby():
    async def use(system, driver):
        await fleet(system, driver, 0)
        guests = system.service("standby")._guests
        system.start_seconds = (0.1, 0.1)
        system.break_disk(node_of(system, "registry"))
        await until(lambda: "registry" in guests)
        opening = guests["registry"]
        assert (await opening.perform(GetClusterView()))[0] is None
        system.kill("registry")
        await asyncio.sleep(2.5)
        assert guests.get("registry") is opening

    used(use, seed=4, **FIVE)  # with this seed, the registry restarts on the same node


@pytest.mark.slow
def test_registry_that_waited_for_a_quorum_gets_time_to_download_the_catalogue():
    async def use(system, driver):
        limits.LOG_COMPACTION_DELAY_SECONDS = 1.0
        await fleet(system, driver, 1)
        await asyncio.sleep(10)
        with_file, without_file = node_of(system, "registry"), plain_nodes(system)[0]
        others = [one for one in system.nodes if one not in (with_file, without_file)]
        for node in others:
            system.power_off(node)
        system.end("registry")
        system.start_registry(preferred=without_file)
        await asyncio.sleep(40)
        system.bucket.is_hanging = True
        for node in others:
            system.power_on(node)
        await asyncio.sleep(5.5)
        system.bucket.is_hanging = False
        await created(driver, "late")
        assert node_of(system, "registry") == without_file

    used(use, **FIVE)


@pytest.mark.slow
@pytest.mark.parametrize("moves", [True, False])
def test_registry_leaves_a_failed_disk_without_the_standby(moves, monkeypatch):
    async def use(system, driver):
        await fleet(system, driver, 0)
        system.break_disk(node_of(system, "registry"))

        async def create():
            while True:
                with suppress(Error):
                    return await driver.entry("late")
                await asyncio.sleep(1)

        done, _ = await asyncio.wait([driver.start(create())], timeout=60)
        assert bool(done) == moves

    monkeypatch.setattr(Standby, "_would_do_better", returning(False))
    if not moves:
        monkeypatch.setattr(OwnHealth, "_leave", returning(True))
    used(use, **FIVE)


@pytest.mark.slow
def test_registry_that_moves_itself_prefers_a_worker(monkeypatch):
    async def use(system, driver):
        await fleet(system, driver, 0)
        source, worker = node_of(system, "registry"), plain_nodes(system)[0]
        nodes = [Node(one, "enam", head=one != worker) for one in system.nodes]
        monkeypatch.setattr(SimulatedCluster, "live_nodes", returning(nodes))
        monkeypatch.setattr(Standby, "_would_do_better", returning(False))
        system.break_disk(source)
        await until(lambda: system.actors["registry"].node.name != source)
        assert system.actors["registry"].node.name == worker

    used(use, **FIVE)


@pytest.mark.release(except_first=True)
@pytest.mark.slow
@pytest.mark.parametrize("releases", [True, False])
def test_majority_gets_a_registry_only_if_the_standby_releases_its_minority_lease(releases, monkeypatch):
    async def use(system, driver):
        await fleet(system, driver, 0)
        system.node_notice_seconds, system.do_callers_replace_registry = 120.0, True
        lost, standby = node_of(system, "registry"), node_of(system, "standby")
        system.power_off(lost)
        await until(lambda: "registry" in system.service("standby")._guests)
        await ask(driver, WaitUntilReady())
        system.network.cut([standby], [one for one in system.nodes if one not in (lost, standby)][:2])
        done, _ = await asyncio.wait([driver.start(driver.entry("late"))], timeout=60)
        assert bool(done) == releases

    if not releases:
        monkeypatch.setattr(Standby, "_release_without_quorum", returning(None))
    used(use, **FIVE)


@pytest.mark.slow
def test_session_leaves_a_replica_that_is_cut_off_from_its_primary():
    async def use(system, driver):
        (database,) = await fleet(system, driver, 1, replicas=True)
        session = database.with_session()
        assert not (await session.prepare("SELECT n FROM t").all()).meta.served_by_primary
        system.network.cut([node_of(system, "primary:db0")], [node_of(system, "replica:db0:enam")])
        await insert(session, 1)
        async with asyncio.timeout(3.5):
            assert await rows(session) == [0, 1]

    used(use, **FIVE)


@pytest.mark.slow
def test_status_shows_why_a_failover_is_being_retried():
    async def use(system, driver):
        limits.LOG_COMPACTION_DELAY_SECONDS = 1.0
        await fleet(system, driver, 5)
        await asyncio.sleep(10)
        system.bucket.error = Unreachable("the bucket", "a simulated outage")
        system.disks[plain_nodes(system)[0]].capacity = 0
        await asyncio.sleep(6)
        (line,) = (one for one in (await problems(driver)).splitlines() if "could not fail over" in one)
        assert "a simulated outage" in line
        system.bucket.error = None
        await asyncio.sleep(15)
        assert "could not fail over" not in await problems(driver)

    used(use, **FIVE)


@pytest.mark.slow
def test_idle_primary_without_a_quorum_leaves_the_reserved_incarnations_usable(monkeypatch):
    async def use(system, driver):
        await fleet(system, driver, 0)
        limits.LOG_COMPACTION_DELAY_SECONDS = 600.0  # its request would show the primary who is gone
        away = plain_nodes(system)[:2]
        present = [one for one in system.nodes if one not in away]
        system.network.cut(away, present)
        await asyncio.sleep(4)
        database = await created(driver, "late")
        kept = node_of(system, "primary:late")
        with monkeypatch.context() as patch:  # as if the registry took long to restart
            patch.setattr(MembershipRepair, "set_working_followers", lambda *_: None)
            system.network.heal()
            await asyncio.sleep(2.5)
            await insert(
                database, 0
            )  # after the last heartbeat, so the host's verdict on a follower is older
            for node in present:
                if node != kept:
                    system.power_off(node)
            await asyncio.sleep(20)
        await asyncio.sleep(30)
        await insert(database, 1)
        assert await rows(database) == [0, 1]

    used(use, **FIVE)


@pytest.mark.slow
def test_followers_take_their_reserved_incarnations_without_the_head():
    async def use(system, driver):
        await fleet(system, driver, 0)
        supervising = node_of(system, "registry"), node_of(system, "standby")
        *away, lost = (one for one in system.nodes if one not in supervising)
        system.network.cut(away, [one for one in system.nodes if one not in away])
        await asyncio.sleep(4)
        database = await created(driver, "late")
        system.is_head_down = True
        system.power_off(lost)
        await asyncio.sleep(5)
        system.network.heal()
        await asyncio.sleep(15)
        async with asyncio.timeout(5):
            await insert(database, 1)
        assert await rows(database) == [1]

    used(use, **FIVE)


@pytest.mark.slow
def test_second_disk_does_not_get_the_same_reserved_incarnation():
    async def use(system, driver):
        await fleet(system, driver, 0)
        node = plain_nodes(system)[0]
        (follower,) = (site.follower for site in system.sites if site.node == node)
        system.network.cut([node], [one for one in system.nodes if one != node])
        await asyncio.sleep(4)
        await created(driver, "late")
        entry = await ask(driver, LookUp("late"))
        (member,) = (one for one in entry.members.current if one.follower == follower)

        async def incarnation():
            return (
                await system.told(driver.peers, follower, m.CreateLogRequest(entry.database_id))
            ).incarnation

        system.network.heal()
        await asyncio.sleep(3)
        assert await incarnation() == member.incarnation
        system.lose_disk(node)
        await asyncio.sleep(3)
        await system.service("registry")._reconciler._bootstrapper.fill_vacancy(entry, member)
        assert await incarnation() != member.incarnation

    used(use, **FIVE)


@pytest.mark.slow
@pytest.mark.parametrize(("placement", "process"), [("shared", "host:enam:0"), ("dedicated", "primary:a")])
def test_drained_process_serves_after_resume_or_its_hold(placement, process):
    async def use(system, driver):
        database = await created(driver, "a", placement=placement)
        assert await driver.peers.call(process, "describe") == {"name": process, "primaries": ["primary:a"]}
        async with database.transaction() as transaction:
            await insert(transaction, 0)
            assert await driver.peers.call(process, "drain", 0.5, False, 20.0) == ["primary:a"]
        for number, hold in (1, 20.0), (2, 4.0):
            assert await driver.peers.call(process, "drain", 1.0, False, hold) == []
            write = asyncio.create_task(insert(database, number))
            await asyncio.sleep(3)
            assert not write.done()
            if number == 1:
                await driver.peers.call(process, "resume")
            await asyncio.wait_for(write, 3)
        assert await rows(database) == [0, 1, 2]

    used(use)


def test_silent_node_is_probed_while_a_node_check_waits_for_it():
    async def use(system, driver):
        async def probe(*_, has_quorum):
            probes.append(has_quorum)

        await fleet(system, driver, 1)
        probes, system.node_notice_seconds = [], 600.0
        SimulatedCluster.remove_dead_nodes = probe
        system.power_off(plain_nodes(system)[0])
        await asyncio.sleep(8)
        FollowerNodeMonitor.check_nodes_and_start_followers = lambda _: asyncio.sleep(40)
        probes.clear()
        await asyncio.sleep(20)
        assert 5 <= probes.count(True) <= 8

    used(use, **FIVE)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("has_mechanism", [True, False])
def test_database_that_avoided_a_full_disk_spreads_once_it_has_space(has_mechanism):
    async def use(system, driver):
        async def count_nodes():
            members = (await ask(driver, LookUp("new"))).members
            return len({node_of(system, one.follower) for one in members.current})

        if not has_mechanism:
            FollowerReconciler.set_working_followers = lambda *_: None
        await fleet(system, driver, 1)
        node, other, *_ = plain_nodes(system)
        system.start_follower(other, "follower:5")
        monitor = system.service("registry")._node_monitor
        await monitor._scan_disks_and_start_followers(NO_EXTRA_FOLLOWER_NODES, spare=True)
        await asyncio.sleep(12)
        system.disks[node].capacity = 0
        await asyncio.sleep(5)
        await created(driver, "new", "disabled", "auto")
        assert await count_nodes() == 4
        system.disks[node].capacity = 10**10
        await asyncio.sleep(25)
        assert await count_nodes() == 4 + has_mechanism

    used(use, **FIVE)


def fail_sqlite_reads(node):
    Engine._run_query = failing_reads(node).new


def fail_wal_reads(node):
    """Fail the read that follows each commit, so that the primary must restart each time."""

    def pread(*arguments):
        if running.get().node == node:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return os.pread(*arguments)

    wal_reader.os = SimpleNamespace(**vars(os) | {"pread": pread})


def on_plain_node(system, databases):
    """Return a database whose node has neither the registry nor the standby, and that node."""
    taken = node_of(system, "registry"), node_of(system, "standby")
    return next(
        (one, node) for one in databases if (node := node_of(system, f"primary:{one.name}")) not in taken
    )


@pytest.mark.slow
@pytest.mark.parametrize("own", [0, 5])
@pytest.mark.parametrize("fail_reads", [fail_sqlite_reads, fail_wal_reads])
def test_database_leaves_a_disk_that_fails_reads_and_its_client_sees_no_error(fail_reads, own):
    async def use(system, driver):
        database, node = on_plain_node(system, await fleet(system, driver, 5, own=own))
        fail_reads(node)
        async with asyncio.timeout(15):
            await insert(database, 1)
        assert await rows(database) == [0, 1]
        config = primary_config(await ask(driver, LookUp(database.name)))
        host = next(one for one in hosts(system) if node_of(system, one) == node)
        assert await driver.peers.call(host, "readiness", config) is Readiness.UNFIT
        await asyncio.sleep(READ_FAILURE_SECONDS)
        assert await driver.peers.call(host, "readiness", config) is not Readiness.UNFIT

    used(use, **FIVE)


def test_status_blames_the_disk_and_not_the_log_for_failed_reads():
    async def use(system, driver):
        database = await created(driver, "shop")
        fail_sqlite_reads(node_of(system, "primary:shop"))
        read, found = asyncio.create_task(rows(database)), set()
        while not read.done():
            await asyncio.sleep(0.1)
            if system.find("primary:shop") and (primary := system.service("primary:shop")):
                found.update((await primary.status()).problems)
        assert await read == []
        assert any("keeps failing reads. The log is intact" in one for one in found)
        assert not any("restore" in one for one in found)

    used(use)


@pytest.mark.slow
@pytest.mark.parametrize("own", [0, 1])
def test_replica_on_a_disk_that_fails_reads_fails_no_read(own):
    async def use(system, driver):
        (database,) = await fleet(system, driver, 1, replicas=True, own=own)
        session = database.with_session()
        assert not (await session.prepare("SELECT n FROM t").all()).meta.served_by_primary
        fail_sqlite_reads(node_of(system, "replica:db0:enam"))
        for _ in range(40):
            async with asyncio.timeout(3):
                assert await rows(session) == [0]
            await asyncio.sleep(0.5)

    used(use, **FIVE)


def stall_bucket(system, nodes):
    """Let the requests of the nodes in the set `nodes` time out."""
    wait = system.bucket._wait

    def stall():
        if running.get() and running.get().node in nodes:
            system.loop.park(limits.OBJECT_STORE_TIMEOUT_SECONDS)
            raise Unreachable("the bucket", "the request timed out")
        wait()

    system.bucket._wait = stall


async def compacted_fleet(system, driver):
    limits.LOG_COMPACTION_DELAY_SECONDS = 1.0
    databases = await fleet(system, driver, 4)
    await asyncio.sleep(12)
    return databases


@pytest.mark.slow
def test_failover_leaves_a_node_whose_download_stalls():
    async def use(system, driver):
        databases = await compacted_fleet(system, driver)
        database, lost = on_plain_node(system, databases)
        (empty,) = set(system.nodes) - {node_of(system, f"primary:{one.name}") for one in databases}
        stall_bucket(system, {empty})
        system.power_off(lost)
        await until(
            lambda: system.find(actor := f"primary:{database.name}") and node_of(system, actor) == empty
        )
        async with asyncio.timeout(13):
            await insert(database, 1)
        assert await rows(database) == [0, 1]
        await asyncio.sleep(2)
        for host in hosts(system):
            if node_of(system, host) == empty:
                assert not system.service(host).guest_supervisor._stop_tasks

    used(use, **FIVE)


@pytest.mark.slow
def test_prefetch_that_stalls_raises_and_releases_the_directory():
    async def use(system, driver):
        databases = await compacted_fleet(system, driver)
        (empty,) = stalled = set(system.nodes) - {node_of(system, f"primary:{one.name}") for one in databases}
        (follower,) = (site.follower for site in system.sites if site.node == empty)
        database_id = (await ask(driver, LookUp("db0"))).database_id
        stall_bucket(system, stalled)
        with pytest.raises(Unreachable, match="no data has arrived"):
            await driver.peers.call(follower, "prefetch_database_file", database_id, seconds=10.0)
        stalled.clear()
        await driver.peers.call(follower, "prefetch_database_file", database_id, seconds=2.0)

    used(use, **FIVE)


@pytest.mark.slow
def test_database_opens_after_a_stall_of_the_whole_bucket():
    async def use(system, driver):
        database, lost = on_plain_node(system, await compacted_fleet(system, driver))
        await insert(database, 1)
        stall_bucket(system, stalled := set(system.nodes))
        system.power_off(lost)
        await asyncio.sleep(100)
        stalled.clear()
        await database.prepare("INSERT INTO t VALUES (2)").run(timeout=25)
        assert await rows(database) == [0, 1, 2]

    used(use, **FIVE)
