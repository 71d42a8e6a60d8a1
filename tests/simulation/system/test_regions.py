"""The loss and return of a region, and faults of one node: directed cases, and some seeds of regions.py."""

import asyncio
from random import Random

import pytest
from tests.simulation.system import ray_model, regions, world
from tests.simulation.system.helpers import played
from tests.simulation.system.ray_model import Topology
from tests.simulation.system.region_cases import TWO_TWO_ONE, hosted, run
from tests.simulation.system.regions import lose_region
from tests.simulation.system.world import Tenant

from raylite.protocol.system import REGISTRY_ACTOR_NAME

pytestmark = pytest.mark.slow

THREE_ZONES = Topology(
    [*(("enam", zone) for zone in "abc"), *((one, "") for one in ("weur", "weur", "apac"))],
    "enam",
    is_head_bare=True,
)


def run_fault(fault, tenants, *checks, **options):
    run(lambda one: fault(one, Random(0)), tenants, *checks, **options)


def test_writes_continue_after_the_registry_and_the_head_are_lost_with_a_region():
    async def case(one):
        await lose_region(one, one.region_of(REGISTRY_ACTOR_NAME), power=True, seconds=0, stops_head=True)

    run(case, hosted("enam", "weur"), world.SERVES)


def test_database_survives_the_loss_of_a_region_with_three_zones():
    async def case(one):
        assert [tenant.created.survives.regions for tenant in one.tenants] == [1, 1]
        await lose_region(one, "enam", power=True, seconds=0)

    run(case, hosted("enam", "weur"), world.SERVES, topology=THREE_ZONES)


def test_system_recovers_after_most_machines_refuse_calls(monkeypatch):
    async def case(one):
        assert one.region_of(REGISTRY_ACTOR_NAME) == "enam"
        monkeypatch.setattr(ray_model, "NODE_START_SECONDS", (30.0, 31.0))
        await lose_region(one, "enam", power=True, seconds=12)
        await one.expect_convergence()

    topology = Topology([(one, "") for one in ("enam", "enam", "enam", "weur", "apac")], "weur")
    run(case, hosted("enam"), topology=topology)


@pytest.mark.parametrize("placement", ["auto", "dedicated"])
def test_hibernating_database_wakes_after_its_region_is_lost_with_the_head(placement):
    async def case(one):
        await lose_region(one, "enam", power=True, seconds=0)

    run(case, [Tenant("asleep", "enam", placement, users=())], world.WAKES)


def cut_from_the_head(one, region):
    """The registry still reaches both sides, so it finds no node silent."""
    one.promise(regions.NODE_FAULT_SECONDS, [])
    nodes = [node.name for node in one.system.storage_nodes if node.region == region]
    one.system.network.cut([one.system.head.name], nodes)


def test_dedicated_database_wakes_in_a_region_that_cannot_reach_the_head():
    async def case(one):
        cut_from_the_head(one, "weur")
        await one.expect_service(30)
        one.system.heal()
        await one.expect_convergence()

    run(case, [Tenant("asleep", "weur", "dedicated", users=())])


def test_promotion_does_not_delay_a_failover_in_a_region_that_cannot_reach_the_head():
    async def case(one):
        (tenant,) = one.tenants
        cut_from_the_head(one, "weur")
        for _ in range(8):
            await one.use(tenant, "weur")
            await asyncio.sleep(2)
        one.promise(20, [])
        one.system.kill(one.system.guests[tenant.primary][0].name)
        await one.use(tenant, "weur")

    run(case, [Tenant("asleep", "weur", "dedicated", users=())])


def test_dedicated_database_survives_a_crash_in_a_region_that_cannot_reach_the_head():
    async def case(one):
        cut_from_the_head(one, "weur")
        one.system.kill(one.tenants[0].primary)
        await one.expect_service(30)
        one.system.heal()
        await one.expect_convergence()

    run(case, [Tenant("shop", "weur", "dedicated")])


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("power", [True, False], ids=["power", "cut"])
def test_dedicated_actors_return_to_their_region_and_report_where_they_run(power):
    async def case(one):
        await lose_region(one, "apac", power=power, seconds=30)
        await one.expect_convergence(120)

    tenants = [Tenant("here", "apac", "dedicated"), Tenant("there", "weur", "dedicated")]
    run(case, tenants, world.PLACES, world.REPORTS, world.SETTINGS)


@pytest.mark.parametrize(
    "fault", [regions.host_dies_at_each_start, regions.host_crashes_without_the_head, regions.reads_fail]
)
def test_database_leaves_a_node_whose_follower_still_responds(fault):
    run_fault(fault, hosted("enam", "weur"), world.SERVES)


@pytest.mark.parametrize(
    "fault", [regions.disk_hangs_during_a_script, regions.quorum_is_lost_during_a_read_of_the_past]
)
def test_failover_does_not_wait_for_blocked_work(fault):
    run_fault(fault, hosted("enam", "weur"), world.SERVES)


def test_failover_leaves_a_node_whose_download_stalls():
    run_fault(regions.download_stalls, hosted("enam", "weur"), world.SERVES)


def test_flapping_node_stops_getting_primaries():
    run_fault(regions.node_flaps, regions.crowd(TWO_TWO_ONE), regions.PROBATION, world.SERVES)


@pytest.mark.parametrize("seconds", [2.2, 4.0], ids=["over before the failover", "longer"])
def test_flapping_node_of_the_registry_stops_getting_primaries(seconds):
    async def case(one):
        await regions.flap(one, one.node_of(REGISTRY_ACTOR_NAME), seconds)

    run(case, regions.crowd(TWO_TWO_ONE), regions.PROBATION, world.SERVES)


def test_one_damaged_archive_does_not_keep_primaries_from_a_returned_node():
    run_fault(regions.archive_is_damaged, regions.crowd(TWO_TWO_ONE), regions.SPREADS, world.SERVES)


def test_hung_disk_changes_no_placement():
    async def case(one):
        await regions.disk_hangs(one, Random(0))
        await asyncio.sleep(10)
        await one.expect_convergence(120)

    run(case, regions.crowd(TWO_TWO_ONE), world.SETTINGS, world.SERVES)


def test_late_registry_gets_no_more_calls_than_a_prompt_one():
    """Replicas start for the first reads in two regions, and must find their primaries."""

    async def calls_for_new_replicas(one, tenants):
        async def read(tenant, region):
            await tenant.handles[region].with_session().prepare("SELECT n FROM t").raw()

        before = one.system.calls[REGISTRY_ACTOR_NAME]
        for _ in range(20):
            reads = (
                one.programs[there].start(read(it, there)) for it in tenants for there in ("weur", "apac")
            )
            await asyncio.gather(asyncio.sleep(1), *reads)
        return one.system.calls[REGISTRY_ACTOR_NAME] - before

    async def case(one):
        prompt = await calls_for_new_replicas(one, one.tenants[:4])
        one.system.reply_delays[REGISTRY_ACTOR_NAME] = 2.5
        late = await calls_for_new_replicas(one, one.tenants[4:])
        assert late <= prompt, f"a late registry got {late} calls, and a prompt one {prompt}"

    run(case, [Tenant(f"db-{number}", "enam", users=["enam"]) for number in range(8)])


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("seed", range(4))
def test_system_serves_through_a_fault_and_converges(seed):
    played(regions.lose_and_return, seed, **regions.options(seed))
