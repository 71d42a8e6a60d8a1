"""Queries by URL and in the cluster, with this installation and another in alternating rounds.

Each round starts a system of one node, with a gateway, one dedicated database and 60 hosted ones. It uses only the
public API, because the other installation runs this file too.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median

import aiohttp
import ray
import uvloop
from rich.console import Console
from rich.table import Table

import raylite

CLIENTS, TENANTS, ROWS, PASSES, SECONDS = 32, 60, 500, 3, 0.6
READ, WRITE = "SELECT v FROM t WHERE id = ?", "UPDATE t SET n = n + 1 WHERE id = ?"
SCHEMA = f"""CREATE TABLE t (id INTEGER PRIMARY KEY, n INTEGER, v TEXT);
WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s LIMIT {ROWS})
INSERT INTO t SELECT i, 0, hex(zeroblob(50)) FROM s"""
NAMES = ["one", *(f"tenant-{number}" for number in range(TENANTS))]

Load = Callable[[], Awaitable[float]]


def key() -> tuple[int]:
    return (random.randint(1, ROWS),)


async def rate(step: Callable[[], Awaitable[object]]) -> float:
    count, began = 0, time.perf_counter()

    async def client() -> None:
        nonlocal count
        while time.perf_counter() < began + SECONDS:
            await step()
            count += 1

    await asyncio.gather(*(client() for _ in range(CLIENTS)))
    return count / (time.perf_counter() - began)


def blocking_rate(db: raylite.Database, sql: str) -> float:
    times = []
    for _ in range(150):
        began = time.perf_counter()
        db.execute(sql, key())
        times.append(time.perf_counter() - began)
    return 1 / median(times)


async def python_loads(prefix: str) -> dict[str, Load]:
    one, *tenants = [await raylite.connect_async(prefix + name) for name in NAMES]
    dedicated, hosted = [await asyncio.to_thread(raylite.connect, prefix + name) for name in NAMES[:2]]

    async def transfer() -> None:
        async with one.transaction() as transaction:
            for sql in (READ, WRITE, WRITE):
                await transaction.execute(sql, key())

    return {
        "blocking reads, hosted": partial(asyncio.to_thread, blocking_rate, hosted, READ),
        "blocking reads, dedicated": partial(asyncio.to_thread, blocking_rate, dedicated, READ),
        "blocking writes, hosted": partial(asyncio.to_thread, blocking_rate, hosted, WRITE),
        "one database, reads": partial(rate, lambda: one.execute(READ, key())),
        "one database, writes": partial(rate, lambda: one.execute(WRITE, key())),
        "one database, transactions": partial(rate, transfer),
        "many tenants, reads": partial(rate, lambda: random.choice(tenants).execute(READ, key())),
        "many tenants, writes": partial(rate, lambda: random.choice(tenants).execute(WRITE, key())),
    }


async def measure(base: str) -> dict[str, float]:
    """Return the median rate of each load, after a pass that warms up."""
    loads = {
        f"{side}: {name}": load
        for side, prefix in (("URL", f"{base}/db/"), ("cluster", ""))
        for name, load in (await python_loads(prefix)).items()
    }
    headers = {"authorization": f"Bearer {os.environ['RAYLITE_TOKEN']}"}
    async with aiohttp.ClientSession(base, headers=headers, raise_for_status=True) as session:

        async def post(path: str, body: object) -> None:
            async with session.post(path, json=body) as response:
                assert b"00000000" in await response.read()

        statement = {"sql": READ.replace("?", "1")}
        pipeline = {"requests": [{"type": "execute", "stmt": statement}, {"type": "close"}]}
        loads["libSQL: one database, reads"] = partial(rate, partial(post, "/db/one/v3/pipeline", pipeline))
        loads["D1: one database, reads"] = partial(rate, partial(post, "/d1/one/query", statement))
        passes = [{name: await load() for name, load in loads.items()} for _ in range(1 + PASSES)]
    return {name: median(one[name] for one in passes[1:]) for name in loads}


def run_round() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        raylite.init("local", data_dir=folder, regions=["enam"], dashboard=False)
        try:
            serve = [Path(sys.executable).with_name("raylite"), "serve", "--port", str(port)]
            environment = os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
            subprocess.run(serve, env=environment, check=True, stdout=subprocess.DEVNULL)
            for name in NAMES:
                raylite.connect(name, create=True, placement="dedicated" if name == "one" else "shared").exec(
                    SCHEMA
                )
            os.environ["RAYLITE_TOKEN"] = raylite.create_token("bench", "admin").token
            print(json.dumps(uvloop.run(measure(f"http://127.0.0.1:{port}"))))
        finally:
            raylite.shutdown()


def main() -> None:
    parser = argparse.ArgumentParser(prog="just bench by-url", description=__doc__)
    parser.add_argument("python", help="the interpreter of the other installation")
    parser.add_argument("--rounds", type=int, default=5)
    given = parser.parse_args()
    other, this = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
    sides = [(given.python, other), (sys.executable, this)]
    for _ in range(given.rounds):
        sides.reverse()
        for python, rates in sides:
            output = subprocess.run(
                [python, "-P", __file__, "round"], stdout=subprocess.PIPE, check=True
            ).stdout
            (line,) = (one for one in output.splitlines() if one.startswith(b"{"))
            for name, value in json.loads(line).items():
                rates[name].append(value)
    table = Table("Per second", "other", "this", "this ÷ other", "range")
    for name in this:
        ratios = [a / b for a, b in zip(this[name], other[name], strict=True)]
        medians = (f"{median(one[name]):,.0f}" for one in (other, this))
        table.add_row(name, *medians, f"{median(ratios):.2f}", f"{min(ratios):.2f}-{max(ratios):.2f}")
    Console(width=110).print(table)


if __name__ == "__main__":
    run_round() if sys.argv[1:] == ["round"] else main()
