"""Five nodes in one region lose a machine. Ray notices late and starts processes slowly, or has lost its head."""

import asyncio
from collections import Counter
from random import Random

import pytest
from tests.simulation.system.five_nodes import FIVE, fleet, node_of
from tests.simulation.system.helpers import insert, rows, until, used
from tests.simulation.system.placement import ask, created, dedicated, hosts, registry_status
from tests.simulation.system.room import play
from tests.simulation.system.workload import Ledger, check, prepared, use_sessions

from raylite.actors.registry.failover.failover import Failover
from raylite.actors.registry.standby import Standby
from raylite.protocol.config import Config
from raylite.protocol.operations import CreateDatabase, SetPlacement
from raylite.router.transport.connections import ConnectionPool
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.registry import GetClusterView, GetOverview, LookUp

pytestmark = pytest.mark.slow

DEADLINE_SECONDS = Config().lease_seconds + 1


def primaries_by_node(system):
    return Counter(host.node.name for name, (host, _) in system.guests.items() if name.startswith("primary:"))


async def longest_pause(system, node, databases, *, reads=False):
    """Cut a node's power while the leases are fresh, and return the time until every database has taken a write."""

    async def use(database, number):
        session = database.with_session()
        await insert(session, number)
        if reads:
            assert number in await rows(session)

    await asyncio.gather(*(use(one, 1) for one in databases))
    began = system.loop.now
    system.power_off(node)
    await asyncio.gather(*(use(one, 2) for one in databases))
    seconds = system.loop.now - began
    assert await asyncio.gather(*map(rows, databases)) == [[0, 1, 2]] * len(databases)
    return seconds


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("head", ["up", "down"])
@pytest.mark.parametrize("victim", ["registry", "routing", "standby", "primary:db0", "replica:db0:enam"])
def test_databases_of_a_lost_node_take_writes_within_the_lease_and_a_second(victim, head):
    async def use(system, driver):
        databases = await fleet(system, driver, replicas=True, own=1)
        system.is_head_down = head == "down"
        system.start_seconds = (30, 30)
        assert await longest_pause(system, node_of(system, victim), databases, reads=True) < DEADLINE_SECONDS

    used(use, **FIVE)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("head", ["up", "down"])
@pytest.mark.parametrize("count", [100, pytest.param(1000, marks=pytest.mark.release)])
def test_many_databases_fail_over_with_the_registry(count, head):
    async def use(system, driver):
        databases = await fleet(system, driver, count)
        assert min(primaries_by_node(system).values()) > 0.15 * count
        system.start_seconds = (30, 30)
        node = node_of(system, "registry")
        guests = system.guests
        affected = [one for one in databases if guests[f"primary:{one.name}"][0].node.name == node]
        system.is_head_down = head == "down"
        seconds = await longest_pause(system, node, affected)
        assert seconds < DEADLINE_SECONDS
        assert primaries_by_node(system).total() == count
        print(f"{len(affected)} databases took a write after {seconds:.2f} s")

    used(use, **FIVE)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize(
    ("kind", "method"),
    [(Failover, "run"), (Standby, "_stand_by_for_registry"), (ConnectionPool, "drop_if_silent")],
)
def test_the_deadline_is_missed_without_a_mechanism(kind, method):
    async def nothing(*_):
        pass

    async def use(system, driver):
        setattr(kind, method, (lambda *_: None) if kind is ConnectionPool else nothing)
        Standby.is_ready = lambda _: asyncio.sleep(0, True)
        databases = await fleet(system, driver)
        system.node_notice_seconds = 5.0
        assert await longest_pause(system, node_of(system, "registry"), databases) > DEADLINE_SECONDS

    used(use, **FIVE)


def test_a_promotion_in_progress_does_not_delay_the_failover():
    async def use(system, driver):
        databases = await fleet(system, driver)
        registry = node_of(system, "registry")
        name = next(one.name for one in databases if node_of(system, f"primary:{one.name}") != registry)
        system.start_seconds = (30, 30)
        await ask(driver, SetPlacement("dedicated", database=name))
        await until(lambda: f"primary:{name}" in system.actors)
        system.is_head_down = True
        assert await longest_pause(system, node_of(system, f"primary:{name}"), databases) < DEADLINE_SECONDS

    used(use, **FIVE)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize(("fault", "head"), [("power", "up"), ("power", "down"), ("disk", "up")])
def test_databases_are_created_without_two_nodes_which_get_the_logs_later(fault, head):
    async def use(system, driver):
        await fleet(system, driver, 1)
        spared = {node_of(system, name) for name in ("registry", "standby")}
        away = [node for node in system.nodes if node not in spared][:2]
        capacity = system.disks[away[0]].capacity
        system.is_head_down = head == "down"
        for node in away:
            system.power_off(node) if fault == "power" else setattr(system.disks[node], "capacity", 0)
        databases = []
        for name, seconds in ("early", 3), ("late", 25):  # before and after Ray notices
            await asyncio.sleep(seconds)
            async with asyncio.timeout(1.5):
                databases.append(await created(driver, name, "disabled"))
                await insert(databases[-1], 0)
        await driver.entry("unused")
        system.is_head_down = False
        for node in away:
            system.power_on(node) if fault == "power" else setattr(system.disks[node], "capacity", capacity)
        await asyncio.sleep(60)
        assert (await ask(driver, GetOverview())).tolerated_node_losses == 2
        for node in [one for one in system.nodes if one not in away][:2]:
            system.power_off(node)
        await asyncio.sleep(30)
        assert await asyncio.gather(*map(rows, databases)) == [[0], [0]]
        await insert(await prepared(driver, "unused"), 0)

    used(use, **FIVE)


def test_a_second_node_fails_over_without_the_head():
    async def use(system, driver):
        databases = await fleet(system, driver, own=2)
        system.is_head_down = True
        spared = {node_of(system, name) for name in ("registry", "standby")}
        system.power_off(next(node for node in system.nodes if node not in spared))
        await asyncio.sleep(20)
        assert await longest_pause(system, node_of(system, "registry"), databases) < DEADLINE_SECONDS

    used(use, **FIVE)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("victim", ["registry", "primary:db0"])
def test_failover_needs_no_cold_storage_where_a_replica_has_the_file(victim):
    async def use(system, driver):
        databases = await fleet(system, driver, replicas=True, own=1)
        for one in databases:
            assert node_of(system, f"primary:{one.name}") != node_of(system, f"replica:{one.name}:enam")
        await asyncio.sleep(30)  # the followers compact their logs
        system.bucket.seconds = 1e6
        assert await longest_pause(system, node_of(system, victim), databases) < DEADLINE_SECONDS
        await asyncio.sleep(
            40
        )  # a new registry actor cannot get the catalogue's file, and must not take over
        await ask(driver, SetPlacement("shared", database="db1"))
        async with asyncio.timeout(1):
            await asyncio.gather(*(insert(one, 3) for one in databases))
        assert "primary:db0" in system.actors
        assert not any(
            system.service(host).guest_supervisor.guest_names_stuck_stopping for host in hosts(system)
        )

    used(use, **FIVE)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("victim", ["registry", "primary:db0"])
def test_the_system_returns_to_its_intended_state(victim):
    async def use(system, driver):
        databases = await fleet(system, driver, 21, replicas=True, own=1)
        node = node_of(system, victim)
        await longest_pause(system, node, databases)
        await asyncio.sleep(30)
        system.power_on(node)
        await asyncio.sleep(60)
        assert sorted(node_of(system, host) for host in hosts(system)) == sorted(system.nodes)
        assert primaries_by_node(system)[node] >= 3
        assert dedicated(system) == ["primary:db0", "replica:db0:enam"]
        for one in databases:
            assert node_of(system, f"primary:{one.name}") != node_of(system, f"replica:{one.name}:enam")
        assert not driver.peers.standby.notice.stands_in_for
        assert node_of(system, "standby") not in {node_of(system, "registry"), node_of(system, "routing")}
        assert not (await registry_status(driver)).problems
        assert await asyncio.gather(*map(rows, databases)) == [[0, 1, 2]] * len(databases)

    used(use, **FIVE)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("victim", ["registry", "primary:db0"])
def test_primaries_leave_a_full_disk(victim):
    async def use(system, driver):
        databases = await fleet(system, driver, replicas=True, own=1)
        node = node_of(system, victim)
        await ask(driver, CreateDatabase("asleep", "enam", "disabled"))
        system.disks[node].capacity = 0
        await asyncio.sleep(9)
        databases.append(await prepared(driver, "asleep"))
        assert node not in {node_of(system, f"primary:{one.name}") for one in databases}
        assert node != node_of(system, "registry")
        await asyncio.gather(*(insert(one, 1) for one in databases))

    used(use, **FIVE)


def test_primaries_stay_and_serve_reads_when_most_disks_fill_up():
    async def use(system, driver):
        databases = await fleet(system, driver)
        before = system.guests
        for node in ("node-1", "node-2", "node-3"):
            system.disks[node].capacity = 0
        await asyncio.sleep(9)
        async with asyncio.timeout(1):
            assert await asyncio.gather(*map(rows, databases)) == [[0]] * len(databases)
        assert system.guests == before

    used(use, **FIVE)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("actor", ["primary:db0", "replica:db0:enam"])
def test_queries_wait_for_no_lease_and_no_new_process_in_a_drain(actor):
    async def use(system, driver):
        (database,) = await fleet(system, driver, 1, replicas=True, own=1)
        session = database.with_session()
        node = node_of(system, actor)
        system.start_seconds = (3, 3)
        system.drains[node] = True
        for number in range(1, 200):
            began = system.loop.now
            await insert(session, number)
            assert number in await rows(session)
            assert system.loop.now - began < 1
            await asyncio.sleep(0.2)
        assert system.actors[actor].node.name != node

    used(use, **FIVE)


@pytest.mark.parametrize("is_beside_the_standby", [False, True])
def test_commands_reach_the_standby_until_a_new_registry_takes_over(is_beside_the_standby):
    async def use(system, driver):
        await fleet(system, driver, 1)
        system.power_off(node_of(system, "registry"))
        await asyncio.sleep(5)
        command = PeerActorClient(driver.peers.call_top_level_actor)
        await command.registry.perform(SetPlacement("shared", database="db0"), seconds=1)
        standby = system.actors["standby"].node
        registry = system.actors["registry"]
        registry.node = next(
            one for one in system.nodes.values() if one.up and (one is standby) == is_beside_the_standby
        )
        await asyncio.sleep(3)
        assert (await registry.service.perform(GetClusterView()))[0]
        assert (await command.registry.perform(LookUp("db0"))).placement_mode == "shared"

    used(use, **FIVE)


def test_a_stalled_registry_or_a_dead_follower_moves_no_database(monkeypatch):
    monkeypatch.setattr("raylite.actors.host.sleeping.SLEEP_AFTER_SECONDS", 600.0)  # it compares the services

    async def use(system, driver):
        await fleet(system, driver)
        before = system.guests
        for name, seconds in (("registry", 1.5), ("follower:1", 5), ("standby", 5), ("registry", 6)):
            process = system.actors[name].process
            process.pause()
            await asyncio.sleep(seconds)
            process.resume()
            await asyncio.sleep(6)
            assert system.guests == before
        assert not driver.peers.standby.notice.stands_in_for

    used(use, **FIVE)


def test_spreading_leaves_an_open_transaction_alone():
    async def use(system, driver):
        databases = await fleet(system, driver, 15)
        node = node_of(system, "standby")
        await longest_pause(system, node, databases)
        system.power_on(node)

        async def hold(database):
            async with database.transaction() as transaction:
                for number in range(3, 33):
                    await insert(transaction, number)
                    await asyncio.sleep(1)

        await asyncio.gather(*map(hold, databases))
        assert await asyncio.gather(*map(rows, databases)) == [[*range(33)]] * len(databases)

    used(use, **FIVE | {"config": Config(placement="shared", transaction_seconds=60)})


async def random_losses(system):
    """Check sessions while nodes, the head, the registry and the standby fail."""
    chance = Random(f"losses {system.seed}")
    system.node_notice_seconds = chance.choice((0, 4, 10))
    ledgers = [Ledger(f"db{number}") for number in range(3)]
    drivers = [system.driver(f"user of {one.name}", "enam") for one in ledgers]
    await drivers[0].start(created(drivers[0], "db0", "auto", "dedicated"))
    users = asyncio.gather(
        *(
            driver.start(
                use_sessions(
                    driver,
                    ledger=ledger,
                    numbers=iter(range(1, 120)),
                    chance=Random(chance.random()),
                    rest=2.0,
                    calm=False,
                    takeover_seconds=0.0,
                )
            )
            for driver, ledger in zip(drivers, ledgers, strict=True)
        )
    )
    await asyncio.sleep(5)
    for _ in range(10):
        system.is_head_down = chance.random() < 0.3
        name = chance.choice(("registry", "registry", "standby", "routing", "primary:db0", "primary:db1"))
        fault = chance.choice(("power", "power", "cut", "kill", "pause"))
        if (found := system.find(name)) and (actor := found[0]).up.is_set():
            node = actor.node.name
            seconds = chance.uniform(1, 10)
            system.note(f"{fault} for {seconds:.1f} s: {name} on {node}, head down: {system.is_head_down}")
            if fault == "power":
                system.power_off(node)
                system.loop.call_later(seconds, system.power_on, node)
            elif fault == "cut":
                system.network.mute.add(node)
                system.network.deaf.add(node)
                system.loop.call_later(seconds, system.network.heal)
            elif fault == "pause":
                actor.process.pause()
                system.loop.call_later(seconds, actor.process.resume)
            else:
                system.kill(name)
        await asyncio.sleep(chance.uniform(0.5, 7))
    system.is_head_down = False
    await users
    await asyncio.sleep(60)
    for driver, ledger in zip(drivers, ledgers, strict=True):
        await driver.start(check(driver, ledger))
        assert ledger.acknowledged
    assert {one.split(": ")[1] for one in system.crashes} <= {"Unreachable"}, system.crashes
    assert await system.service("standby").is_ready()
    assert not drivers[0].peers.standby.notice.stands_in_for
    assert {node_of(system, host) for host in hosts(system)} == {*system.nodes}
    assert "primary:db0" in system.actors


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("seed", range(1, 5))
def test_histories_stay_clean_when_nodes_and_the_standby_fail_at_random(seed):
    found = play(seed, random_losses, **FIVE)
    assert not found.error, "\n".join([*found.noted, found.error])
