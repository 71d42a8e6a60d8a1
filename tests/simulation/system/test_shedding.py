"""A gateway that is cut off gives up its requests, and says truthfully whether they may have run."""

import asyncio
from types import SimpleNamespace

import pytest
from starlette.responses import Response
from tests.simulation.system.five_nodes import FIVE, fleet, node_of
from tests.simulation.system.helpers import insert, rows, until, used

from raylite.gateway.http.shedding import SheddingMiddleware
from raylite.gateway.partitions.reach import Reach, ReachWatch
from raylite.gateway.partitions.tracking import TrackingTransport
from raylite.runtime.platform.cancellation import cancelled_query_numbers
from raylite.runtime.platform.work_queue import WorkQueue

pytestmark = pytest.mark.slow


def beside_a_replica(case):
    """Run `case` in a gateway on the node of a database's replica."""

    async def use(system, client):
        await fleet(system, client, 1, replicas=True)
        system.node_notice_seconds = 600.0
        node = node_of(system, "replica:db0:enam")
        driver = system.driver("gateway", "enam")
        driver.process.node = node
        await driver.start(serve(system, driver, node))

    async def serve(system, driver, node):
        driver._runtime._transport_class = TrackingTransport
        transport = driver._runtime.transport_for_region("enam")
        watch = ReachWatch(driver.peers, transport.connection_at, system.settings.config.lease_seconds)

        async def application(scope, receive, send):
            await scope["work"]()
            await Response()(scope, receive, send)

        async def request(work, *headers, path="/db/db0"):
            sent = asyncio.Queue()
            scope = {"type": "http", "method": "POST", "path": path, "headers": headers, "work": work}
            async with asyncio.timeout(6):
                await asyncio.create_task(middleware(scope, asyncio.Event().wait, sent.put))
            return sent.get_nowait()["status"]

        middleware = SheddingMiddleware(application, watch, transport)
        running = asyncio.create_task(middleware.run(WorkQueue(asyncio.create_task)))
        database = await driver.connect("db0")
        assert await rows(database) == await rows(database.with_session()) == [0]
        await asyncio.sleep(2)
        others = [one for one in system.nodes if one != node]
        await case(system, SimpleNamespace(node=node, others=others, watch=watch, request=request), database)
        assert not running.done()

    used(use, **FIVE)


def test_shed_write_never_runs():
    async def case(system, gateway, database):
        system.network.cut([gateway.node], gateway.others)
        await asyncio.sleep(3)
        assert gateway.watch.reach is Reach.ISOLATED
        assert await gateway.request(lambda: insert(database, 1)) == 503
        assert await gateway.request(lambda: insert(database, 2), (b"x-raylite-repeat", b"1")) == 421
        assert await gateway.request(pytest.fail, path="/client/v4/accounts/a/d1/database") == 503
        system.network.heal()
        await asyncio.sleep(10)
        assert gateway.watch.reach is Reach.PARTIAL
        await until(lambda: gateway.watch.reach is Reach.WHOLE)
        assert await gateway.request(lambda: insert(database, 3)) == 200
        await asyncio.sleep(35)
        assert await rows(database) == [0, 3]

    beside_a_replica(case)


def test_proxy_is_not_told_to_repeat_a_write_that_was_sent():
    async def case(system, gateway, database):
        system.network.cuts.update((one, gateway.node) for one in gateway.others)
        assert await gateway.request(lambda: insert(database, 1), (b"x-raylite-repeat", b"1")) == 424
        system.network.heal()
        assert await rows(database) == [0, 1]

    beside_a_replica(case)


def test_request_is_not_repeated_after_its_first_write():
    async def case(system, gateway, database):
        async def work():
            await insert(database, 1)
            system.network.cut([gateway.node], gateway.others)
            await rows(database)

        assert await gateway.request(work) == 424

    beside_a_replica(case)


def test_replica_serves_reads_while_no_gateway_has_a_quorum():
    async def case(system, gateway, database):
        for node in gateway.others:
            system.power_off(node)
        for seconds in (4, 20):
            await asyncio.sleep(seconds)
            assert gateway.watch.reach is Reach.ISOLATED
            assert await gateway.request(lambda: rows(database.with_session())) == 200

    beside_a_replica(case)


@pytest.mark.parametrize(
    ("fault", "reach", "status"), [("link", Reach.PARTIAL, 424), ("power", Reach.WHOLE, 200)]
)
def test_request_is_shed_only_if_others_reach_its_node(fault, reach, status):
    async def case(system, gateway, database):
        cancelled_query_numbers.clear()
        primary = node_of(system, "primary:db0")
        system.power_off(primary) if fault == "power" else system.network.cut([gateway.node], [primary])
        assert await gateway.request(lambda: insert(database, 1)) == status
        await asyncio.sleep(2)
        assert gateway.watch.reach is reach
        assert not cancelled_query_numbers, "the client's next attempt would fail"

    beside_a_replica(case)


@pytest.mark.parametrize(("cut_seconds", "status"), [(3, 200), (25, 503)])
def test_stalled_request_is_shed_while_ray_recovers_from_a_long_cut_of_one_link(cut_seconds, status):
    async def case(system, gateway, _):
        system.network.cut([gateway.node], [node_of(system, "primary:db0")])
        await asyncio.sleep(cut_seconds)
        assert gateway.watch.reach is Reach.PARTIAL
        system.network.heal()
        await asyncio.sleep(12)
        assert await gateway.request(lambda: asyncio.sleep(2)) == status
        await until(lambda: gateway.watch.reach is Reach.WHOLE, 15)

    beside_a_replica(case)
