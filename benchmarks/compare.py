"""Compare this raylite with another installation, such as an earlier commit, in alternating rounds.

Each round starts a new system in a new process, so only one Ray cluster runs at a time. This file uses only the public
API, because the other installation runs it too.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil
from rich.console import Console
from rich.table import Table

import raylite

CALLS = 1000
LOADED_ROWS = 1_000_000
IDLE_CPU_PERCENT = 25
IDLE_WAIT_SECONDS = 60
ROUND_TIMEOUT_SECONDS = 900


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, which include Ray's processes."""
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def wait_until_idle() -> None:
    """Wait for background work, such as the start of replicas, to end."""
    if not any(psutil.cpu_percent(1) < IDLE_CPU_PERCENT for _ in range(IDLE_WAIT_SECONDS)):
        raise TimeoutError(f"the machine did not become idle within {IDLE_WAIT_SECONDS} s")


def time_calls(name: str, operation: Callable[[], object], count: int = CALLS) -> dict[str, float]:
    """Return an operation's median latency and its mean CPU time in all processes, in milliseconds."""
    wait_until_idle()
    latencies, cpu_before = list[float](), cpu_seconds()
    for _ in range(count):
        began = time.perf_counter()
        operation()
        latencies.append(time.perf_counter() - began)
    cpu = (cpu_seconds() - cpu_before) / count
    return {name: 1000 * statistics.median(latencies), f"{name}, CPU": 1000 * cpu}


def measure_round(folder: Path) -> dict[str, float]:
    """Start a system with one replica, and measure it with the blocking client."""
    csv = folder / "rows.csv"
    with csv.open("w") as file:
        file.write("id,name,price,note\n")
        file.writelines(f"{row},name {row},{row % 997}.5,{'x' * 40}\n" for row in range(LOADED_ROWS))
    began = time.perf_counter()
    raylite.init(data_dir=folder / "data", regions=["enam"])
    database = raylite.connect("bench", create=True)
    database.exec("CREATE TABLE t (a INTEGER, b TEXT)")
    first_answer_ms = 1000 * (time.perf_counter() - began)
    database.exec("CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
    database.exec("INSERT INTO accounts VALUES (1, 0), (2, 0)")

    def transfer() -> None:
        with database.transaction() as transaction:
            transaction.prepare("SELECT balance FROM accounts WHERE id = ?").bind(1).all()
            add = transaction.prepare("UPDATE accounts SET balance = balance + ? WHERE id = ?")
            add.bind(-1, 1).run()
            add.bind(1, 2).run()

    return {
        "first answer": first_answer_ms,
        **time_calls("write", database.prepare("INSERT INTO t VALUES (?, ?)").bind(1, "x" * 100).run),
        **time_calls("transfer", transfer),
        **time_calls(
            "read at the primary", database.prepare("SELECT * FROM t WHERE rowid = 1").all, 5 * CALLS
        ),
        **time_calls("load", lambda: database.load("loaded", csv), 1),
    }


def run_round(python: str) -> dict[str, float]:
    """Measure one round in a new process of this interpreter."""
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        # -P keeps this folder off sys.path, where http.py would shadow the standard library.
        command = [python, "-P", __file__, python, "--round-in", folder]
        subprocess.run(command, env=environment, timeout=ROUND_TIMEOUT_SECONDS, check=True)
        return dict(json.loads(Path(folder, "figures.json").read_text()))


def main() -> None:
    """Print the medians of both installations, and the median and range of the rounds' ratios."""
    parser = argparse.ArgumentParser(prog="just compare", description=__doc__)
    parser.add_argument("python", help="the interpreter of the other installation")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--round-in", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.round_in:
        (given.round_in / "figures.json").write_text(json.dumps(measure_round(given.round_in)))
        return
    if given.rounds < 1:
        parser.error("--rounds must be at least 1")
    other, this = list[dict[str, float]](), list[dict[str, float]]()
    order = [(given.python, other), (sys.executable, this)]
    for _ in range(given.rounds):
        for python, rounds in order:
            rounds.append(run_round(python))
        order.reverse()
    table = Table("", "other, ms", "this, ms", "this ÷ other", "range")
    for name in this[0]:
        ratios = [ours[name] / theirs[name] for ours, theirs in zip(this, other, strict=True)]
        medians = (f"{statistics.median(one[name] for one in rounds):,.2f}" for rounds in (other, this))
        table.add_row(
            name, *medians, f"{statistics.median(ratios):.2f}", f"{min(ratios):.2f}-{max(ratios):.2f}"
        )
    Console().print(table)


if __name__ == "__main__":
    main()
