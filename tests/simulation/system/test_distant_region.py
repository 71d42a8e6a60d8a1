"""What a tenant's first visit costs 200 ms from its primary, and what a cut does to that region's replicas."""

import asyncio

import pytest
from tests.simulation.system import world
from tests.simulation.system.helpers import insert, rows, took, used
from tests.simulation.system.reads import REPLICA, distant_session, served_by
from tests.simulation.system.region_cases import run
from tests.simulation.system.regions import lose_region
from tests.simulation.system.workload import prepared
from tests.simulation.system.world import Tenant

from raylite.actors.replica import database as replica_database
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.sessions import AsyncSession
from raylite.gateway.databases import GatewayDatabaseManager
from raylite.policies.session import SessionState
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import DatabaseNotFound
from raylite.protocol.operations import DeleteDatabase
from raylite.runtime.ports.registry import LookUp

pytestmark = pytest.mark.slow

TRIP = 0.2


@pytest.mark.parametrize(("users", "trips"), [(["enam"], 2), ([], 4)], ids=["awake", "hibernating"])
def test_first_visit_takes_few_trips_of_simulated_time(users, trips):
    async def dial(one, host):
        await one.system.service("host:apac:0").dial(host)

    async def visit(one, driver):
        gateway = GatewayDatabaseManager(driver._runtime, "apac")

        async def read(name):
            for _ in "the connection", "the query":  # a tenant's own token looks the name up too
                target = await gateway.find_query_target(await gateway.look_up_database_id(name))
            return await served_by(
                AsyncSession(SessionExecutor(target.router, target.database_id, 30, SessionState()))
            )

        async def read_until_local(name):
            while await read(name) != f"replica:{name}:apac":
                await asyncio.sleep(0.05)

        await asyncio.wait_for(read_until_local("warm"), 30)
        for host in "host:enam:0", "host:enam:1":  # each process connects to a host only once
            await gateway._transport._connection_pool._host_actor_socket_pool.socket_to_process(host)
            await one.system.service("host:apac:0").spawn(dial(one, host))
        first = await took(read("shop"))
        assert first < (trips + 0.25) * TRIP
        assert first + await took(asyncio.wait_for(read_until_local("shop"), 30)) < 2

    async def case(one):
        driver = one.system.driver("visitor", "apac")
        await driver.start(visit(one, driver))

    run(
        case,
        [
            Tenant("warm", "enam", users=["enam"]),
            Tenant("shop", "enam", users=users),
        ],
    )


def test_gateway_soon_forgets_a_hibernating_database_and_does_not_wake_it():
    async def look_up(one, driver):
        find = GatewayDatabaseManager(driver._runtime, "enam").find_query_target
        await find("shop")
        assert (await driver.peers.registry.perform(LookUp("shop"))).is_hibernating
        await driver.peers.registry.perform(DeleteDatabase(database="shop"))
        await asyncio.sleep(1)
        with pytest.raises(DatabaseNotFound):
            await find("shop")

    run(
        lambda one: one.programs["enam"].start(look_up(one, one.programs["enam"])),
        [Tenant("shop", "enam", users=[])],
    )


@pytest.mark.parametrize("is_small", [True, False])
def test_only_a_large_database_comes_from_cold_storage_and_both_have_their_keys(is_small, monkeypatch):
    downloads, download = [], replica_database.catch_up
    monkeypatch.setattr(replica_database, "catch_up", lambda *given: downloads.append(1) or download(*given))

    async def use(system, driver):
        limits.DATABASE_COPY_BYTES = 1 << 20 if is_small else 4096
        database = await prepared(driver, "shop")
        await insert(database, 1)
        await database.span()
        session = await distant_session(driver)
        primary, replica = system.service("primary:shop"), system.service(REPLICA)
        assert (
            replica._database._file._generation.idempotency_keys.encode()
            == primary._generation.idempotency_keys.encode()
        )
        await insert(session, 2)
        assert (await rows(session), bool(downloads)) == ([1, 2], not is_small)
        assert (await replica.check()).digest == (await primary.check()).digest

    used(use, config=Config(placement="shared"))


@pytest.mark.parametrize("region", ["apac", "weur"])
def test_replicas_of_a_cut_off_region_resume_after_the_repair(region):
    async def keep_reading(session):
        while True:
            await asyncio.gather(rows(session), asyncio.sleep(1))

    async def case(one):
        name = f"replica:shop:{region}"
        replica = one.system.service(name)
        reading = one.programs[region].start(keep_reading(one.tenants[0].handles[region].with_session()))
        await lose_region(one, region, power=False, seconds=40)
        behind = replica.position
        await asyncio.sleep(20)
        assert one.system.service(name) is replica
        assert replica.position > behind
        assert reading.cancel()

    run(case, [Tenant("shop", "enam")], world.SERVES)


@pytest.mark.parametrize("placement", ["auto", "dedicated"])
def test_region_for_a_replay_follows_a_move_and_a_failover(placement):
    async def case(one):
        program, database = one.programs["apac"], one.tenants[0].handles["apac"]
        region = database._executor.router.primary_region
        assert await program.start(region()) == "enam"
        assert await program.start(took(region())) < 0.01
        await program.start(database.move("weur"))
        await asyncio.sleep(10)
        assert await program.start(region()) == "weur"
        one.system.cut_off(one.system.in_region("weur"))
        await asyncio.sleep(10)
        assert await program.start(region()) == "enam"
        assert (await program.start(database.prepare("SELECT 1").run())).meta.served_by_region == "enam"

    run(case, [Tenant("shop", "enam", placement, users=["enam"])])


def test_eviction_does_not_wait_for_a_replica_that_is_cut_off():
    async def case(one):
        one.system.cut_off(one.system.in_region("apac"))
        await asyncio.sleep(6)
        registry = one.system.service("registry")
        entry = registry._databases.find_active_database("shop")
        assert REPLICA in entry.hosts_by_actor
        eviction = registry._hibernator.hibernate(entry, 60, compacts=True, is_evicted=True)
        assert await one.programs["enam"].start(took(eviction)) < 0.5

    run(case, [Tenant("shop", "enam")])
