"""Queries of several installations in short turns, which resolve a few percent on a noisy machine.

All systems run at once, each on its own Ray node. Run as a script, this file is one of them. It uses only the public
API, because the other installations run it too.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import ray

import raylite

INSERT, SELECT = f"INSERT INTO t (v) VALUES ('{'x' * 100}')", "SELECT v FROM t WHERE id = 1"
CALLERS = 32
TURN_SECONDS = 0.15
WARM_UP_SECONDS = 1
SETTLE_SECONDS = 10
_REPLY_PREFIX = "= "

Operation = Sequence[Callable[[], object]]
"""Calls, of which only the last is timed."""


def _start_gateway() -> str:
    """Start a gateway, and return what precedes a database's name in its URL."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    subprocess.run(
        [Path(sys.executable).with_name("raylite"), "serve", f"--port={port}"],
        env=os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    os.environ["RAYLITE_TOKEN"] = raylite.create_token("bench", "admin").token
    return f"http://127.0.0.1:{port}/db/"


def _operations(runner: asyncio.Runner) -> dict[str, Operation]:
    """Create two databases, and return the operations in the cluster, and by URL if this raylite has that."""

    def run_at_once(database: raylite.AsyncDatabase, sql: str) -> None:
        async def callers() -> None:
            await asyncio.gather(*(database.execute(sql) for _ in range(CALLERS)))

        runner.run(callers())

    operations: dict[str, Operation] = {}
    for name, placement in ("dedicated", "dedicated"), ("hosted", "shared"):
        database = raylite.connect(name, create=True, placement=placement)
        database.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
        write, read = database.prepare(INSERT).run, database.prepare(SELECT).all
        operations |= {
            f"{name} write": [write],
            f"{name} read": [read],
            f"{name} read after a write": [write, read],
        }
    names = {"": "hosted"}
    if "token" in inspect.signature(raylite.connect).parameters:
        names[" by URL"] = f"{_start_gateway()}hosted"
        database = raylite.connect(names[" by URL"])
        operations["hosted write by URL"] = [database.prepare(INSERT).run]
        operations["hosted read by URL"] = [database.prepare(SELECT).all]
    for way, name in names.items():
        shared = runner.run(raylite.connect_async(name))
        for kind, sql in ("writes", INSERT), ("reads", SELECT):
            operations[f"{CALLERS} hosted {kind} at once{way}"] = [partial(run_at_once, shared, sql)]
    return operations


def _median_ms(operation: Operation, seconds: float) -> float:
    (*untimed, function), times, end = operation, list[float](), time.perf_counter() + seconds
    while not times or time.perf_counter() < end:
        for call in untimed:
            call()
        began = time.perf_counter()
        function()
        times.append(1000 * (time.perf_counter() - began))
    return statistics.median(times)


def serve(folder: str) -> None:
    """Print the operations' names. Then run a turn of each one that standard input names, and print its median time."""
    raylite.init("local", data_dir=folder)
    with asyncio.Runner() as runner:
        operations = _operations(runner)
        for operation in operations.values():
            _median_ms(operation, WARM_UP_SECONDS)
        print(f"{_REPLY_PREFIX}{json.dumps(list(operations))}", flush=True)
        for line in sys.stdin:
            print(f"{_REPLY_PREFIX}{_median_ms(operations[line.strip()], TURN_SECONDS)}", flush=True)
    raylite.shutdown()


def _reply(system: subprocess.Popen[str]) -> Any:
    return next(json.loads(one[2:]) for one in system.stdout or () if one.startswith(_REPLY_PREFIX))


def measure(pythons: Sequence[str], turns: int) -> list[dict[str, list[float]]]:
    """Return the milliseconds of each installation's turns, for the operations that all of them have."""
    found: list[dict[str, list[float]]] = [{} for _ in pythons]
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    with ExitStack() as cleanup:
        order, offered = [], []
        for python, times in zip(pythons, found, strict=True):
            folder = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="r"))
            system = subprocess.Popen(
                [python, "-P", __file__, f"{folder}/data"],
                env=environment | {"RAY_TMPDIR": folder},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            cleanup.callback(system.communicate)
            offered.append(_reply(system))
            order.append((system, times))
        names = [name for name in offered[0] if all(name in one for one in offered)]
        time.sleep(SETTLE_SECONDS)
        for _ in range(turns):
            order.append(order.pop(0))
            for name in names:
                for system, times in order:
                    print(name, file=system.stdin, flush=True)
                    times.setdefault(name, []).append(_reply(system))
    return found


if __name__ == "__main__":
    serve(sys.argv[1])
