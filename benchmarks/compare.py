"""Compare this raylite with another installation, such as an earlier commit, in alternating rounds.

Lone queries first take short turns, with both systems running. Each round then starts one new system in a new process.
A round uses only the public API, because the other installation runs it too.
"""

from __future__ import annotations

import argparse
import asyncio
import http.client
import inspect
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count, cycle
from pathlib import Path

import psutil
from rich.console import Console
from rich.table import Table

import raylite

PASSES = 10
CALLERS = 32
FEW_CALLERS = 8
TRANSFERS_PER_CALLER = 3
POOL_OF_HOSTED_DATABASES = 40
KILLS = 3
IDLE_SECONDS = 5
INSERT = f"INSERT INTO t VALUES (1, '{'x' * 100}')"
BALANCE = "SELECT balance FROM accounts WHERE id = ?"
ADD = "UPDATE accounts SET balance = balance + ? WHERE id = ?"
LOADED_ROWS = 1_000_000
IDLE_CPU_PERCENT = 25
IDLE_WAIT_SECONDS = 60
ROUND_TIMEOUT_SECONDS = 900


def all_processes() -> dict[psutil.Process, float]:
    """Return this process and its descendants, which include Ray's processes, for `cpu_seconds`."""
    return dict.fromkeys((psutil.Process(), *psutil.Process().children(recursive=True)), 0.0)


def cpu_seconds(processes: dict[psutil.Process, float]) -> float:
    """Update the CPU time of each process that is still running, and return the total."""
    for process in processes:
        with suppress(OSError):  # this is `clock_getcpuclockid`, which is finer than the ticks in /proc
            processes[process] = time.clock_gettime(~process.pid << 3 | 2)
    return sum(processes.values())


def wait_until_idle() -> None:
    """Wait for background work, such as the start of replicas, to end."""
    if not any(psutil.cpu_percent(0.5) < IDLE_CPU_PERCENT for _ in range(2 * IDLE_WAIT_SECONDS)):
        raise TimeoutError(f"the machine did not become idle within {IDLE_WAIT_SECONDS} s")


def time_in_turns(operations: dict[str, tuple[Callable[[], object], int]], passes: int) -> dict[str, float]:
    """Return each operation's median latency and its mean CPU time in all processes, in milliseconds.

    Each pass calls every operation the given number of times. A shared machine's speed changes within seconds, so
    many short passes vary less than one long measurement.
    """
    wait_until_idle()
    processes = all_processes()
    latencies, cpu = {name: list[float]() for name in operations}, dict.fromkeys(operations, 0.0)
    for _ in range(passes):
        for name, (operation, calls) in operations.items():
            cpu[name] -= cpu_seconds(processes)
            for _ in range(calls):
                began = time.perf_counter()
                operation()
                latencies[name].append(time.perf_counter() - began)
            cpu[name] += cpu_seconds(processes)
    figures: dict[str, float] = {}
    for name, taken in latencies.items():
        figures |= {name: 1000 * statistics.median(taken), f"{name}, CPU": 1000 * cpu[name] / len(taken)}
    return figures


def measure_idle() -> dict[str, float]:
    """Return the CPU use and the proportional memory of all processes."""
    time.sleep(3)  # replicas start one after another
    wait_until_idle()
    processes = all_processes()
    before, memory = cpu_seconds(processes), 0
    time.sleep(IDLE_SECONDS)
    used = cpu_seconds(processes) - before
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            memory += process.memory_full_info().pss
    return {"idle CPU, millicores": 1000 * used / IDLE_SECONDS, "idle memory, MB": memory / 1e6}


def transfer(database: raylite.Database) -> None:
    """Read one account, and update two."""
    with database.transaction() as transaction:
        transaction.execute(BALANCE, [1])
        transaction.execute(ADD, [-1, 1])
        transaction.execute(ADD, [1, 2])


async def transfer_in(transaction: raylite.AsyncTransaction) -> None:
    """Run the statements of `transfer`."""
    await transaction.execute(BALANCE, [1])
    await transaction.execute(ADD, [-1, 1])
    await transaction.execute(ADD, [1, 2])


async def transfer_concurrently(database: raylite.AsyncDatabase) -> None:
    """Run the transfers of many callers. The transactions are speculative, if this raylite has that option."""
    options = dict.fromkeys({"speculative"} & inspect.signature(database.transaction).parameters.keys(), True)

    async def run_transfers() -> None:
        for _ in range(TRANSFERS_PER_CALLER):
            async with database.transaction(**options) as transaction:
                await transfer_in(transaction)

    await asyncio.gather(*(run_transfers() for _ in range(CALLERS)))


def operations_of_many_callers(
    runner: asyncio.Runner, port: int
) -> dict[str, tuple[Callable[[], object], int]]:
    """Return concurrent writes, reads and plain transfers in the cluster, and by URL if this raylite has that."""

    async def transfer_once(database: raylite.AsyncDatabase) -> None:
        async with database.transaction() as transaction:
            await transfer_in(transaction)

    def run(once: Callable[[], Awaitable[object]], calls: int) -> None:
        async def caller() -> None:
            for _ in range(calls // FEW_CALLERS):
                await once()

        async def callers() -> None:
            await asyncio.gather(*(caller() for _ in range(FEW_CALLERS)))

        runner.run(callers())

    names = {"": "bench"}
    if "token" in inspect.signature(raylite.connect_async).parameters:
        names[" by URL"] = f"http://127.0.0.1:{port}/db/bench"
    operations = {}
    for way, name in names.items():
        database = runner.run(raylite.connect_async(name))
        for what, once, calls in (
            ("writes", partial(database.execute, INSERT), 96),
            ("reads", partial(database.execute, BALANCE, [1]), 160),
            ("transfers", partial(transfer_once, database), 32),
        ):
            operations[f"{calls} {what} of {FEW_CALLERS} callers{way}"] = (partial(run, once, calls), 1)
    return operations


def create_hosted(numbers: Iterator[int]) -> raylite.Database:
    """Create a hosted database, and write to it."""
    database = raylite.connect(f"tenant-{next(numbers)}", create=True, placement="shared")
    database.exec("CREATE TABLE t (a INTEGER, b TEXT)")
    return database


def start_gateway(data: Path) -> int:
    """Start the HTTP gateway, and return its port."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    serve = [
        str(Path(sys.executable).with_name("raylite")),
        "serve",
        "--insecure",
        f"--port={port}",
        f"--data={data}",
    ]
    subprocess.run(serve, stdout=subprocess.DEVNULL, check=True)
    return port


def http_writer(port: int) -> Callable[[], None]:
    """Return a function that writes through the gateway."""
    connection, body = http.client.HTTPConnection("127.0.0.1", port), json.dumps({"sql": INSERT}).encode()

    def write() -> None:
        connection.request("POST", "/d1/bench/execute", body, {"Content-Type": "application/json"})
        if b'"success":true' not in (response := connection.getresponse().read()):
            raise RuntimeError(response.decode())

    return write


def failover_ms(database: raylite.Database) -> float:
    """Kill the only dedicated primary, and return the time until the next write is acknowledged."""
    time.sleep(2.5)  # a primary that dies sooner is restarted with backoff
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if process.name().startswith("ray::Primary"):
                process.kill()
                began = time.perf_counter()
                database.execute(INSERT)
                return 1000 * (time.perf_counter() - began)
    raise RuntimeError("no primary is running")


def measure_round(folder: Path) -> dict[str, float]:
    """Start a system with one replica, and measure it. A single caller uses the blocking client."""
    csv = folder / "rows.csv"
    with csv.open("w") as file:
        file.write("id,name,price,note\n")
        file.writelines(f"{row},name {row},{row % 997}.5,{'x' * 40}\n" for row in range(LOADED_ROWS))
    began = time.perf_counter()
    raylite.init(data_dir=folder / "data", regions=["enam"])
    database = raylite.connect("bench", create=True, placement="dedicated")
    database.exec("CREATE TABLE t (a INTEGER, b TEXT)")
    first_answer_ms = 1000 * (time.perf_counter() - began)
    database.exec("CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
    database.exec("INSERT INTO accounts VALUES (1, 0), (2, 0)")
    figures = {"first answer": first_answer_ms, **measure_idle()}
    figures["failover"] = statistics.median(failover_ms(database) for _ in range(KILLS))
    port = start_gateway(folder / "data")
    with asyncio.Runner() as runner:
        shared = runner.run(raylite.connect_async("bench"))
        many = f"{CALLERS * TRANSFERS_PER_CALLER} transfers of {CALLERS} callers"
        figures |= time_in_turns(
            {
                "control: a Python loop": (lambda: sum(n * n for n in range(50_000)), 10),
                "write": (database.prepare("INSERT INTO t VALUES (?, ?)").bind(1, "x" * 100).run, 100),
                "transfer": (partial(transfer, database), 60),
                many: (lambda: runner.run(transfer_concurrently(shared)), 1),
                "read at the primary": (database.prepare("SELECT * FROM t WHERE rowid = 1").all, 500),
                "HTTP write": (http_writer(port), 50),
                **operations_of_many_callers(runner, port),
            },
            PASSES,
        )
    figures |= time_in_turns({"load": (lambda: database.load("loaded", csv), 1)}, 1)
    create = partial(create_hosted, count())
    hosted = cycle([create() for _ in range(POOL_OF_HOSTED_DATABASES)])
    return figures | time_in_turns(
        {"create": (create, 5), "hosted write": (lambda: next(hosted).execute(INSERT), 120)}, PASSES
    )


def measure_bare_ray() -> dict[str, float]:
    """Measure `import ray` and `ray.init` with Ray's defaults, but on loopback and without usage statistics."""
    from raylite.actors.cluster import ray_node  # noqa: PLC0415 - only this installation runs this function

    began = time.perf_counter()
    import ray  # noqa: PLC0415 - the first answer includes this import too

    with ray_node.make_ray_accept_node_ip(ray_node.LOOPBACK_IP), ray_node.patch_ray_process_commands():
        ray.init(address="local", logging_level="error")
    return {"ray.init": 1000 * (time.perf_counter() - began)}


def run_round(python: str, *options: str) -> dict[str, float]:
    """Measure one round in a new process of this interpreter."""
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        # -P keeps this folder's modules off sys.path.
        command = [python, "-P", __file__, python, "--round-in", folder, *options]
        subprocess.run(
            command, env=environment, stdout=subprocess.DEVNULL, timeout=ROUND_TIMEOUT_SECONDS, check=True
        )
        return dict(json.loads(Path(folder, "figures.json").read_text()))


def compare_in_short_turns(python: str, turns: int) -> None:
    """Print the times of lone queries, and the quartiles of the turns' ratios."""
    from benchmarks import short_turns  # noqa: PLC0415 - the other installation runs this file without the package

    other, this = short_turns.measure([python, sys.executable], turns)
    table = Table("", "other", "this", "this ÷ other", "quartiles", caption="Times are in milliseconds.")
    for name in this:
        low, ratio, high = statistics.quantiles(a / b for a, b in zip(this[name], other[name], strict=True))
        medians = (f"{statistics.median(one[name]):.2f}" for one in (other, this))
        table.add_row(name, *medians, f"{ratio:.2f}", f"{low:.2f}-{high:.2f}")
    Console().print(table)


def main() -> None:
    """Print the medians of both installations, and the median and range of the rounds' ratios."""
    parser = argparse.ArgumentParser(prog="just bench compare", description=__doc__)
    parser.add_argument("python", help="the interpreter of the other installation")
    parser.add_argument("--rounds", type=int, default=5, help="with 0, only the short turns run")
    parser.add_argument("--turns", type=int, default=100)
    parser.add_argument("--round-in", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--bare", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.round_in:
        figures = measure_bare_ray() if given.bare else measure_round(given.round_in)
        (given.round_in / "figures.json").write_text(json.dumps(figures))
        return
    if given.turns > 1:
        compare_in_short_turns(given.python, given.turns)
    if given.rounds < 1:
        return
    other, this = list[dict[str, float]](), list[dict[str, float]]()
    order = [(given.python, other), (sys.executable, this)]
    for _ in range(given.rounds):
        for python, rounds in order:
            rounds.append(run_round(python))
        order.reverse()
        bare_ms = run_round(sys.executable, "--bare")["ray.init"]
        for figures in (other[-1], this[-1]):
            figures["first answer ÷ ray.init"] = figures["first answer"] / bare_ms
    table = Table("", "other", "this", "this ÷ other", "range", caption="Times are in milliseconds.")
    for name in (one for one in this[0] if one in other[0]):
        ratios = [ours[name] / theirs[name] for ours, theirs in zip(this, other, strict=True)]
        medians = (f"{statistics.median(one[name] for one in rounds):,.2f}" for rounds in (other, this))
        table.add_row(
            name, *medians, f"{statistics.median(ratios):.2f}", f"{min(ratios):.2f}-{max(ratios):.2f}"
        )
    Console().print(table)


if __name__ == "__main__":
    main()
