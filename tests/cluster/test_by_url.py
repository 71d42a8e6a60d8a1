"""Clients with a URL, behind a load balancer with two gateways, while gateways and the primary are killed."""

import asyncio
import os
import random
import signal
from collections import Counter

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from tests.support.free_ports import free_port

import raylite
from raylite.actors.cluster import ray_calls
from raylite.actors.cluster.gateways import GatewayOptions, list_gateway_names
from raylite.gateway import gateway
from raylite.router.background import background

pytestmark = pytest.mark.ci

INCREMENT = "UPDATE counter SET n = n + 1 RETURNING n"


async def increment_under_faults(name, urls):
    """Return the result of each increment, and how many requests a dying gateway left without a response."""
    rng, results, served, done = random.Random(1), [], Counter(), asyncio.Event()

    async def balance(request):
        url = rng.choice(urls)
        try:
            async with upstream.post(url + request.path, data=await request.read()) as response:
                body = await response.read()
        except aiohttp.ClientError as error:
            served["lost"] += not isinstance(error, aiohttp.ClientConnectorError)
            return web.Response(status=502)
        served[url] += 1
        return web.Response(status=response.status, body=body)

    async def caller(session, uses_transactions):
        seen = 0
        while not done.is_set():
            try:
                if uses_transactions:
                    async with session.transaction() as transaction:
                        (written,) = (await transaction.execute(INCREMENT)).fetchone()
                else:
                    (written,) = (await session.execute(INCREMENT, timeout=90)).fetchone()
            except raylite.TransactionLost:
                continue
            results.append(written)
            (read,) = (await session.execute("SELECT n FROM counter")).fetchone()
            assert seen < written <= read
            seen = read

    async def wait_for_progress():
        goal, before = len(results) + 50, served.copy()
        while len(results) < goal or any(served[url] < before[url] + 20 for url in urls):
            await asyncio.sleep(0.05)

    async with (
        aiohttp.ClientSession() as upstream,
        RawTestServer(balance) as balancer,
        asyncio.TaskGroup() as callers,
    ):
        database = await raylite.connect_async(str(balancer.make_url(f"/db/{name}")))
        for number in range(12):
            callers.create_task(caller(database.with_session(), number < 3))
        (first, second), primary = await list_gateway_names(), f"primary:{name}"
        for victims in ([first], [primary], [second, primary], [first, second]):
            await wait_for_progress()
            for pid in [(await ray_calls.call(one, "status")).pid for one in victims]:
                os.kill(pid, signal.SIGKILL)
        await wait_for_progress()
        done.set()
    return results, served["lost"]


def test_increments_apply_once_and_no_session_goes_back(system):
    database = raylite.connect("by-url", create=True, placement="dedicated")
    database.exec("CREATE TABLE counter (n); INSERT INTO counter VALUES (0)")
    options = [
        GatewayOptions("127.0.0.1", free_port(), one, allows_unauthenticated=True) for one in ("weur", "apac")
    ]
    try:
        urls = [background.run(gateway.ensure_gateways_running(one))[0] for one in options]
        results, lost = asyncio.run(increment_under_faults(database.name, urls))
        (total,) = database.execute("SELECT n FROM counter").fetchone()
        print(f"{total} increments, {lost} lost responses")
        assert sorted(results) == [*range(1, total + 1)]
        assert lost
    finally:
        for one in options:
            background.run(gateway.stop_gateways(one.port))
        raylite.delete_database(database.name)
