"""Lone queries of two installations in short turns, which resolve a few percent on a noisy machine.

Both systems run at once, each on its own Ray node. Run as a script, this file is one of them. It uses only the public
API, because the other installation runs it too.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack

import raylite

OPERATIONS = tuple(
    f"{placement} {query}"
    for placement in ("dedicated", "hosted")
    for query in ("write", "read", "read after a write")
)
CALLS_PER_TURN = 50
WARM_UP_CALLS = 500
SETTLE_SECONDS = 10
_REPLY_PREFIX = "= "


def serve(folder: str) -> None:
    """Run a turn of the operation that each line of standard input names, and print its median time."""
    raylite.init("local", data_dir=folder)
    # Of each operation's calls, only the last is timed.
    operations: list[Sequence[Callable[[], object]]] = []
    for placement in "dedicated", "shared":
        database = raylite.connect(placement, create=True, placement=placement)
        database.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
        write = database.prepare("INSERT INTO t (v) VALUES (?)").bind("x" * 100).run
        read = database.prepare("SELECT v FROM t WHERE id = 1").all
        operations += [write], [read], [write, read]
    for calls in operations * WARM_UP_CALLS:
        calls[-1]()
    print(f"{_REPLY_PREFIX}0", flush=True)
    for line in sys.stdin:
        (*untimed, function), times = operations[OPERATIONS.index(line.strip())], []
        for _ in range(CALLS_PER_TURN):
            for call in untimed:
                call()
            began = time.perf_counter()
            function()
            times.append(1000 * (time.perf_counter() - began))
        print(f"{_REPLY_PREFIX}{statistics.median(times)}", flush=True)
    raylite.shutdown()


def _reply(system: subprocess.Popen[str]) -> float:
    return next(json.loads(one[2:]) for one in system.stdout or () if one.startswith(_REPLY_PREFIX))


def measure(pythons: Sequence[str], turns: int) -> list[dict[str, list[float]]]:
    """Return the milliseconds of each installation's turns, by operation."""
    found: list[dict[str, list[float]]] = [{name: [] for name in OPERATIONS} for _ in pythons]
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    with ExitStack() as cleanup:
        order = []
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
            _reply(system)
            order.append((system, times))
        time.sleep(SETTLE_SECONDS)
        for _ in range(turns):
            order.reverse()
            for name in OPERATIONS:
                for system, times in order:
                    print(name, file=system.stdin, flush=True)
                    times[name].append(_reply(system))
    return found


if __name__ == "__main__":
    serve(sys.argv[1])
