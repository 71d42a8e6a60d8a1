"""Live queries, event streams and `raylite tail` on a real Ray node."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import aiohttp
from tests.support.free_ports import free_port

import raylite
from raylite.actors.cluster import ray_calls
from raylite.actors.cluster.gateways import GatewayOptions
from raylite.gateway import gateway
from raylite.protocol import limits
from raylite.protocol.tokens import Scope
from raylite.router.background import background

COUNT = "SELECT count(*) AS n FROM t"


def test_live_queries_follow_writes_while_their_copies_are_killed(database):
    session, deadline = database.with_session("first-primary"), time.monotonic() + 60
    while (replica := session.execute(COUNT).meta).served_by_primary:
        assert time.monotonic() < deadline
        time.sleep(0.1)
    writes = 120

    def watch(queries):
        seen = []
        for result in queries.prepare(COUNT).watch(idle_timeout=60):
            seen.append((result[0]["n"], result.bookmark))
            if result[0]["n"] == writes:
                break
        return seen

    with ThreadPoolExecutor() as pool:
        watchers = [pool.submit(watch, one) for one in (session, database)]
        victims = {30: f"primary:{database.name}", 60: replica.served_by, 90: f"primary:{database.name}"}
        for number in range(writes):
            if number in victims:
                os.kill(background.run(ray_calls.call(victims[number], "status")).pid, signal.SIGKILL)
            database.execute("INSERT INTO t VALUES (0, ?)", [number])
        for watcher in watchers:
            counts, bookmarks = map(list, zip(*watcher.result(), strict=True))
            assert counts == sorted(set(counts))
            assert bookmarks == sorted(bookmarks)
            assert counts[-1] == writes


async def next_event(response):
    while True:
        block = (await response.content.readuntil(b"\n\n")).decode()
        assert block, "the stream ended"
        fields = dict(line.split(": ", 1) for line in block.splitlines() if line)
        if "event" in fields:
            return fields["event"], json.loads(fields["data"])


def test_event_streams_end_with_their_token_and_with_the_gateway(database):
    database.exec("CREATE TABLE orders (id INTEGER PRIMARY KEY)")
    database.enable_changes("orders")

    async def case():
        listen = GatewayOptions("127.0.0.1", free_port(), "weur")
        base = f"{(await gateway.ensure_gateways_running(listen))[0]}/client/v4/accounts/a/d1/database/{database.name}"
        headers = {}
        for name, scope in (("event-reader", Scope.READ), ("event-writer", Scope.WRITE)):
            token = (await asyncio.to_thread(raylite.create_token, name, scope, database.name)).token
            headers[scope] = {"authorization": f"Bearer {token}", "x-d1-bookmark": "first-primary"}
        async with aiohttp.ClientSession() as client:
            query = {"sql": "SELECT id FROM orders"}
            live = await client.get(f"{base}/watch", params=query, headers=headers[Scope.READ])
            feed = await client.get(f"{base}/changes?after=now", headers=headers[Scope.WRITE])
            assert (await next_event(live))[1]["results"] == []
            await asyncio.to_thread(database.execute, "INSERT INTO orders VALUES (7)")
            assert (await next_event(live))[1]["results"] == [{"id": 7}]
            assert (await next_event(feed))[1]["new"] == {"id": 7}

            await asyncio.to_thread(raylite.revoke_token, "event-reader")
            assert (await next_event(live))[1]["status"] == 403
            async with asyncio.timeout(limits.HTTP_SHUTDOWN_SECONDS - 5):
                await gateway.stop_gateways(listen.port)
            assert (await next_event(feed))[1]["status"] == 503
            assert [await one.content.read() for one in (live, feed)] == [b"", b""]
        await asyncio.to_thread(raylite.revoke_token, "event-writer")

    background.run(case(), 150)


def test_tail_ends_on_ctrl_c_and_on_a_closed_pipe(system, database):
    database.exec("CREATE TABLE orders (id INTEGER PRIMARY KEY)")
    database.enable_changes("orders")
    command = [sys.executable, "-m", "raylite.cli.main", "tail", database.name, "--data", str(system)]
    command += ["--after", database.change_feed().cursor]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **options) as interrupted, subprocess.Popen(command, **options) as piped:
        try:
            for number in (1, 2):
                database.execute("INSERT INTO orders VALUES (?)", [number])
                changes = [json.loads(one.stdout.readline()) for one in (interrupted, piped)]
                assert [one["new"] for one in changes] == [{"id": number}] * 2
            piped.stdout.close()
            assert (piped.wait(30), piped.stderr.read()) == (0, "")
            interrupted.send_signal(signal.SIGINT)
            assert interrupted.wait(30) == 0
            assert f"--after {changes[0]['cursor']}" in interrupted.stderr.read()
        finally:
            interrupted.kill()
            piped.kill()
