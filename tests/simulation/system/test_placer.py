"""Where actors run after a fault: isolated databases, crashing processes, replicas and the routing actor."""

import asyncio
import contextlib

import pytest
from tests.simulation.system import world
from tests.simulation.system.helpers import until
from tests.simulation.system.ray_model import Topology
from tests.simulation.system.region_cases import hosted, run
from tests.simulation.system.regions import lose_region
from tests.simulation.system.world import Tenant

from raylite.actors.cluster import launch, ray_calls
from raylite.actors.host.host import Host
from raylite.actors.registry.placement import placer
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.policies.placement.actors import Wish
from raylite.policies.placement.hosts import HostActorOccupancy
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import Error
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, SetLocation, SetPlacement
from raylite.protocol.regions import Regions
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, STANDBY_ACTOR_NAME
from raylite.runtime.ports.registry import LookUp, StartDrain, Wake

pytestmark = pytest.mark.slow


def ask(one, operation):
    program = one.programs["enam"]
    return program.start(program.peers.registry.perform(operation, limits.ACTOR_CALL_TIMEOUT_SECONDS))


def isolated(**options):
    return Tenant("alone", "weur", "isolated", **options)


@pytest.mark.parametrize("users", [["enam"], []], ids=["awake", "hibernating"])
def test_isolated_database_leaves_its_region_and_returns_without_entering_a_host(users):
    async def case(one):
        await lose_region(one, "weur", power=True, seconds=20)
        assert one.tenants[0].ledger.acknowledged
        await one.expect_convergence(120)

    run(case, [isolated(users=users)], world.ISOLATED, world.SERVES, world.WAKES, world.PLACES)


def test_isolated_database_waits_for_the_head_instead_of_entering_a_host():
    async def case(one):
        await lose_region(one, "weur", power=True, seconds=20, stops_head=True)
        await one.expect_convergence(120)

    run(case, [isolated(users=["enam"])], world.ISOLATED, world.SERVES, world.PLACES)


def test_isolated_database_leaves_a_draining_node_without_entering_a_host():
    async def case(one):
        node = one.node_of("primary:alone")
        await ask(one, StartDrain(one.system._node_ids[node]))
        await until(lambda: one.node_of("primary:alone") not in ("", node), 60)
        assert one.region_of("primary:alone") == "weur"
        await one.use(one.tenants[0], "enam")

    run(case, [isolated()], world.ISOLATED)


@pytest.mark.parametrize(("asked", "given"), [("auto", "isolated"), ("shared", "shared")])
def test_fork_of_an_isolated_database_is_isolated_by_default(asked, given):
    async def case(one):
        await one.programs["enam"].start(one.tenants[0].handles["enam"].fork("copy", placement=asked))
        entry = await ask(one, LookUp("copy"))
        assert (entry.placement_mode, entry.is_hosted) == (given, given == "shared")

    run(case, [isolated()], world.ISOLATED)


@pytest.mark.parametrize("placement", ["auto", "dedicated"])
def test_database_leaves_a_process_that_responds_between_its_crashes(placement):
    async def case(one):
        primary = one.tenants[0].primary
        node, crashes = one.node_of(primary), 0
        process = one.system.find(primary)[0].name
        while one.node_of(primary) in ("", node):
            assert (crashes := crashes + 1) <= 4, "the database is still there"
            one.system.kill(process)
            await asyncio.sleep(9)
            while not one.node_of(primary):  # its next process is starting
                await asyncio.sleep(0.1)
        assert crashes == 3

    run(case, [Tenant("shop", "weur", placement, "disabled")], world.SETTINGS)


def test_dedicated_database_leaves_a_dead_process_without_the_head():
    async def case(one):
        node = one.node_of("primary:shop")
        one.promise(15.0, [node], has_head=False)
        one.system.set_head_down(True)
        one.system.kill("primary:shop")
        await one.expect_service()

    run(case, [Tenant("shop", "weur", "dedicated")], world.SERVES)


@pytest.mark.parametrize("placement", ["auto", "dedicated"])
def test_wake_after_the_loss_of_another_node_waits_for_no_process_and_gets_one_later(placement, monkeypatch):
    async def case(one):
        tenant = one.tenants[0]
        one.system.start_seconds = 8.0, 8.0
        one.promise(10.0, [])
        one.system.power_off(one.node_of(REGISTRY_ACTOR_NAME))
        await one.use(tenant, "weur")
        assert tenant.primary in one.system.guests
        async with asyncio.timeout(60):
            while tenant.primary in one.system.guests:
                await asyncio.gather(one.use(tenant, "weur"), asyncio.sleep(2))
        assert one.region_of(tenant.primary) == "weur"

    # The return of a large fleet keeps this lane busy for minutes.
    monkeypatch.setattr(placer.Placer, "_make_optional_pass", lambda _: asyncio.sleep(0))
    run(case, [Tenant("asleep", "weur", placement, "disabled", users=())], world.WAKES, config=Config())


def test_dedicated_database_wakes_during_an_outage_although_the_hosts_are_full():
    async def case(one):
        one.system.power_off(one.node_of("host:weur:0"))
        await asyncio.sleep(5)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(HostActorOccupancy, "has_room", False)
            await asyncio.wait_for(one.use(one.tenants[0], "apac"), 15)
        assert "primary:asleep" in one.system.actors

    tenant = Tenant("asleep", "apac", "dedicated", "disabled", users=())
    run(case, [tenant], world.SETTINGS, config=Config(hosts_per_node=1))


def test_namesake_of_a_database_that_woke_during_an_outage_is_not_promoted():
    async def case(one):
        async def create(name):
            await ask(one, CreateDatabase(name, "enam", "disabled"))

        one.system.power_off(one.node_of("host:apac:0"))
        await asyncio.sleep(5)
        await create("shop")
        await ask(one, Wake("shop"))
        await ask(one, DeleteDatabase(database="shop"))
        for name in (*(f"other-{number}" for number in range(6)), "shop"):  # more than may be dedicated
            await create(name)
        for _ in range(60):
            assert (await ask(one, Wake("shop"))).is_hosted
            await asyncio.sleep(1)

    run(case, [], world.SETTINGS, config=Config(dedicated_per_node=1), rest_seconds=600)


def test_replica_of_a_cut_off_region_is_left_to_serve_there():
    async def case(one):
        process = one.system.actors["replica:shop:apac"].process
        await lose_region(one, "apac", power=False, seconds=40)
        assert process.alive
        assert one.system.actors["replica:shop:apac"].process is process

    run(case, [Tenant("shop", "enam", "dedicated")], world.SERVES)


def test_routing_actor_leaves_the_region_of_the_standby():
    async def case(one):
        region = one.region_of(STANDBY_ACTOR_NAME)
        cluster = launch.RayCluster(one.system.settings, ray_calls.call_top_level_actor)

        async def misplace():
            await cluster.kill_actor(ROUTING_ACTOR_NAME)
            await asyncio.to_thread(launch.start_routing_actor, ray_calls.call_top_level_actor)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(launch, "control_wish", lambda *_: Wish(region))
            await one.programs["enam"].start(misplace())
        await until(lambda: one.region_of(ROUTING_ACTOR_NAME) == region, 10)
        await until(lambda: one.region_of(ROUTING_ACTOR_NAME) not in ("", region), 40)
        assert one.region_of(STANDBY_ACTOR_NAME) == region

    run(case, hosted("enam"), world.SERVES)


def test_idle_pass_decides_once_for_all_tenants_of_a_host(monkeypatch):
    async def case(one):
        decided = []
        monkeypatch.setattr(placer, "decide_move", lambda unit, _: decided.append(unit))
        await asyncio.sleep(placer.PLACEMENT_INTERVAL_SECONDS + 1)
        assert 0 < len(decided) < len(one.tenants)
        assert len({*decided}) == 1

    run(case, [Tenant(f"db-{n}", "apac", "auto", "disabled", ["apac"]) for n in range(8)], world.SETTINGS)


def test_stopped_primary_is_restarted():
    """A registry that dies between stopping a primary and killing it leaves such a process."""

    async def case(one):
        program, node = one.programs["enam"], one.node_of("primary:shop")
        await program.start(program.peers.call("primary:shop", "stop"))
        one.promise(15.0, [node])
        await one.expect_service()
        assert "primary:shop" in one.system.actors

    run(case, [Tenant("shop", "weur", "dedicated")], world.SERVES)


async def crash_wherever_it_runs(one, primary, times):
    """Return the processes that have crashed."""
    crashed = set()
    for _ in range(times):
        await asyncio.sleep(6)
        if one.node_of(primary):
            crashed.add(one.system.find(primary)[0].name)
            one.system.kill(primary)
    return crashed


@pytest.mark.parametrize(("placement", "most_hosts"), [("dedicated", 0), ("auto", 2)])
def test_database_that_crashes_its_process_does_not_visit_every_host(placement, most_hosts):
    async def case(one):
        crashed = await crash_wherever_it_runs(one, "primary:bad", 14)
        assert len(crashed - {"primary:bad"}) == most_hosts, crashed

    run(case, [Tenant("bad", "weur", placement, "disabled", ["weur"])], world.SETTINGS)


def test_database_that_crashes_its_new_host_while_opening_stays_there(monkeypatch):
    async def case(one):
        wait = DatabaseMover._wait_until_serving

        async def crash_first(mover, entry, actor):
            one.system.kill(entry.primary_process)
            await wait(mover, entry, actor)

        monkeypatch.setattr(DatabaseMover, "_wait_until_serving", crash_first)
        monkeypatch.setattr(DatabaseMover, "_may_move_in_batch", lambda *_: False)
        crashed = await crash_wherever_it_runs(one, "primary:bad", 14)
        assert len(crashed) == 2, crashed

    run(case, [Tenant("bad", "weur", "auto", "disabled", ["weur"])], world.SETTINGS)


def test_database_does_not_wake_in_a_host_that_keeps_crashing():
    async def case(one):
        for _ in range(3):
            one.system.kill("host:apac:0")
            await asyncio.sleep(9)
        await one.use(one.tenants[0], "apac")
        assert one.region_of("primary:asleep") in ("enam", "weur")

    run(case, [Tenant("asleep", "apac", users=())], world.SETTINGS)


def test_isolated_primary_that_starts_slowly_is_left_to_start():
    async def case(one):
        one.system.start_seconds = 70.0, 70.0
        one.system.kill("primary:alone")
        await asyncio.wait_for(one.use(one.tenants[0], "enam"), 100)

    run(case, [isolated(replication="disabled", users=["enam"])], world.ISOLATED)


def test_isolated_databases_of_a_lost_region_share_the_nodes_of_the_next():
    async def case(one):
        await lose_region(one, "apac", power=True, seconds=0)
        assert len({one.node_of(tenant.primary) for tenant in one.tenants}) == 2

    tenants = [Tenant(f"alone-{n}", "apac", "isolated", "disabled", ["enam"]) for n in range(10)]
    run(case, tenants, world.ISOLATED, world.SERVES)


def test_dedicated_database_leaves_a_foreign_host_although_its_regions_hosts_are_full():
    async def case(one):
        await lose_region(one, "apac", power=False, seconds=0)
        await until(
            lambda: "primary:shop" in one.system.actors and one.region_of("primary:shop") == "apac", 90
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HostActorOccupancy, "has_headroom", False)
        run(case, [Tenant("shop", "apac", "dedicated", "disabled", ["enam"])], world.SERVES)


def test_move_to_the_region_that_a_database_has_failed_over_to_pauses_nothing():
    async def case(one):
        one.system.power_off(one.node_of("primary:shop"))
        await asyncio.sleep(10)
        assert one.region_of("primary:shop") == "apac"
        await ask(one, SetLocation(region="apac", database="shop"))
        one.promise(3.0, [])
        for _ in range(10):
            await one.expect_service(1)
        assert (await ask(one, LookUp("shop"))).region == "apac"

    topology = Topology([(one, "") for one in ("weur", "apac", "enam", "enam", "enam")], "enam")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Regions, "distance_km", lambda _, *pair: 1.0 if "apac" in pair else 2.0)
        run(case, [Tenant("shop", "weur", "auto", "disabled", ["enam"])], world.SERVES, topology=topology)


def test_long_transactions_do_not_delay_the_isolation_of_their_database():
    async def case(one):
        async def hold():
            with contextlib.suppress(Error):
                async with one.tenants[0].handles["weur"].transaction() as transaction:
                    while True:
                        await transaction.prepare("SELECT n FROM t").raw()
                        await asyncio.sleep(1)

        holding = one.programs["weur"].start(hold())
        await asyncio.sleep(1)
        await ask(one, SetPlacement("isolated", database="hosted-0"))
        await until(lambda: "primary:hosted-0" not in one.system.guests, 25)
        await asyncio.wait_for(one.use(one.tenants[0], "weur"), 10)
        await holding

    run(case, hosted("weur"), world.SERVES)


def lose_enam_with_a_slow_bucket(system):
    system.bucket.seconds = 5.0
    for node in sorted({*system.in_region("enam")} & {*system.nodes}):
        system.power_off(node)


def test_primary_with_a_slow_download_moves_to_a_distant_node_that_has_its_file():
    async def case(one):
        lose_enam_with_a_slow_bucket(one.system)
        await until(lambda: one.region_of("primary:shop") == "weur", 10)
        await asyncio.wait_for(one.use(one.tenants[0], "weur"), 12)
        assert one.region_of("primary:shop") == "apac"

    run(case, [Tenant("shop", "enam", "auto", "apac", ["weur"])], world.SETTINGS)


@pytest.mark.parametrize("replication", ["auto", "weur"])
def test_primary_gets_the_file_of_the_replica_in_a_region_of_one_node(replication):
    async def case(one):
        await until(lambda: one.region_of("replica:shop:weur"), 20)
        await asyncio.sleep(10)
        lose_enam_with_a_slow_bucket(one.system)
        await asyncio.wait_for(one.use(one.tenants[0], "weur"), 8)
        await until(lambda: one.region_of("replica:shop:weur"), 30)

    topology = Topology([(one, "") for one in ("enam", "enam", "weur", "apac", "apac")], "enam")
    run(case, [Tenant("shop", "enam", "auto", replication, ["weur"])], world.SETTINGS, topology=topology)


def test_slow_downloads_after_the_loss_of_a_region_cause_few_questions_to_the_hosts(monkeypatch):
    questions, readiness = [], Host.readiness

    async def count(host, config):
        questions.append(config.database)
        return await readiness(host, config)

    async def case(one):
        lose_enam_with_a_slow_bucket(one.system)
        began = one.system.loop.now
        await asyncio.wait_for(asyncio.gather(*(one.use(tenant, "weur") for tenant in one.tenants)), 60)
        assert 0 < len(questions) / (one.system.loop.now - began) < 10, len(questions)

    monkeypatch.setattr(Host, "readiness", count)
    tenants = [Tenant(f"db-{n}", "enam", "auto", "disabled", ["weur"]) for n in range(40)]
    run(case, tenants, world.SETTINGS, seed=2)
