"""A lone query by URL with this installation's client and another's, in short turns against one gateway."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from statistics import median, quantiles

from rich.console import Console
from rich.table import Table
from tests.compat.frameworks.wagtail_site import start_gateway

import raylite

CLIENT = """
import asyncio, json, os, sys, time
import raylite

CALLS, url, runner = 50, os.environ["RAYLITE_URL"] + "/db/bench", asyncio.Runner()
blocking, awaited = raylite.connect(url), runner.run(raylite.connect_async(url))

async def run_async(sql):
    for _ in range(CALLS):
        await awaited.execute(sql)

for is_async, sql in map(json.loads, sys.stdin):
    before = time.perf_counter(), time.process_time()
    runner.run(run_async(sql)) if is_async else [blocking.execute(sql) for _ in range(CALLS)]
    after = time.perf_counter(), time.process_time()
    print([1000 * (end - start) / CALLS for start, end in zip(before, after)], flush=True)
runner.close()
"""
READ, WRITE = "SELECT v FROM t WHERE id = 1", "REPLACE INTO t VALUES (1, random())"
OPERATIONS = {"blocking write": (False, WRITE), "blocking read": (False, READ), "async read": (True, READ)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="just bench url-client", description=__doc__)
    parser.add_argument("python", help="the interpreter of the other installation")
    parser.add_argument("--turns", type=int, default=30)
    given = parser.parse_args()
    other, this = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
    with ExitStack() as cleanup:
        folder = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="raylite-bench-"))
        raylite.init("local", data_dir=folder, regions=["enam"], placement="shared")
        cleanup.callback(raylite.shutdown)
        raylite.connect("bench", create=True).execute("CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
        env, clients = os.environ | start_gateway(), []
        for python, times in ((given.python, other), (sys.executable, this)):
            client = subprocess.Popen(
                [python, "-Pc", CLIENT], env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            clients.append((cleanup.enter_context(client), times))
        for _ in range(given.turns):
            clients.reverse()
            for name, operation in OPERATIONS.items():
                for client, times in clients:
                    print(json.dumps(operation), file=client.stdin, flush=True)
                    elapsed_ms, cpu_ms = json.loads(client.stdout.readline())
                    times[name].append(elapsed_ms)
                    times[f"{name}, client's CPU"].append(cpu_ms)
    table = Table("", "other", "this", "this ÷ other", "quartiles", caption="Times are in milliseconds.")
    for name in this:
        low, ratio, high = quantiles(a / b for a, b in zip(this[name], other[name], strict=True))
        table.add_row(
            name,
            *(f"{median(one[name]):.2f}" for one in (other, this)),
            f"{ratio:.2f}",
            f"{low:.2f}-{high:.2f}",
        )
    Console().print(table)


if __name__ == "__main__":
    main()
