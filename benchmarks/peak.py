"""More and more concurrent callers use one gateway. Its rate of completed work must not collapse.

The server is `raylite serve --local`, so its memory includes the databases'. Each caller starts its next read, write or
transaction as soon as the last has ended. A rate counts from the start until the last caller has finished.
A machine's speed drifts, so a series whose rate falls runs twice more, and the medians of the three rounds count.

The exit status is 1 if a rate falls below 0.7 of an earlier level's, anything fails except by a timeout or a stated
limit, the committed writes differ from the acknowledged ones, or the server's memory exceeds the gateway's budget.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import re
import resource
import secrets
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Generator
from concurrent.futures import ProcessPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count, product
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import uvloop

import raylite
from benchmarks.ports import free_ports
from benchmarks.record import Recorder, positive
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG

MB = 1 << 20
LEVELS = (32, 128, 512, 2048, 4096)
WORKS = ("reads", "writes", "transactions")
TRANSPORTS = ("websocket", "http")
LEAST_SHARE = 0.7
ROUNDS = 3
MEMORY_CAP_BYTES = 2 * limits.HTTP_MEMORY_BYTES
TIMEOUT, LIMIT, OTHER = KINDS = ("timeout", "limit", "other")
ROWS_PER_WORK = {"reads": 0, "writes": 1, "transactions": 2}
INSERT = "INSERT INTO written VALUES (?)"
_START_SECONDS = 60.0
_FINISH_SECONDS = 4 * DEFAULT_CONFIG.query_seconds
"""Time in which each request of a transaction can time out. A caller that takes longer hangs."""
_PAUSE_AFTER_FAILURE_SECONDS = 0.1
_SAMPLE_SECONDS = 0.05
_IDS_PER_JOB = 1 << 32


class Clients(NamedTuple):
    processes: int
    shares_token: bool


CLIENTS = {
    "one-token": Clients(1, shares_token=True),
    "processes": Clients(4, shares_token=True),
    "many-tokens": Clients(1, shares_token=False),
}


class Job(NamedTuple):
    """One process's part of a level. A caller's number selects its database."""

    work: str
    transport: str
    tokens_by_url: dict[str, str]
    callers: range
    seconds: float
    first_id: int


@dataclass
class Tally:
    """What the callers of one process saw. Each read, write and transaction has an id.

    Attributes:
        in_doubt: The ids whose error said that the write may have taken effect.
        examples: The first message for each kind and class of error.
        by_other_transport: The number of completions whose handle had not used the job's transport last.
    """

    seconds: float = 0.0
    completed: list[int] = field(default_factory=list)
    in_doubt: list[int] = field(default_factory=list)
    failures: Counter[str] = field(default_factory=Counter)
    examples: dict[str, str] = field(default_factory=dict)
    by_other_transport: int = 0

    def add_failure(self, number: int, error: Exception, request_seconds: float) -> None:
        kind = classify(error, request_seconds)
        self.failures[kind] += 1
        self.examples.setdefault(f"{kind}, {type(error).__name__}", str(error))
        if not isinstance(error, raylite.Error) or error.may_have_applied:
            self.in_doubt.append(number)


def classify(error: Exception, request_seconds: float) -> str:
    """Return the kind of a failure. A transaction that was rolled back as idle has not had its own timeout."""
    is_unavailable = isinstance(error, raylite.Unavailable | raylite.OutcomeUnknown | raylite.LimitExceeded)
    # The client gives up a little early, when too little time remains for another attempt.
    if is_unavailable and request_seconds > 0.9 * DEFAULT_CONFIG.query_seconds:
        return TIMEOUT
    is_refused = isinstance(error, raylite.Unreachable) and re.search("HTTP status (429|503)", error.reason)
    return LIMIT if is_refused or isinstance(error, raylite.Overloaded | raylite.LimitExceeded) else OTHER


def run_job(job: Job, start: threading.Barrier) -> Tally:
    """Run a job in a client process, with new connections."""
    os.environ["RAYLITE_TRANSPORT"] = "http" if job.transport == "http" else "auto"
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    return uvloop.run(run_callers(job, start))


async def run_callers(job: Job, start: threading.Barrier) -> Tally:
    tally, ids = Tally(), count(job.first_id)

    async def call_repeatedly(db: raylite.AsyncDatabase) -> None:
        while True:
            number, sent_at = next(ids), time.monotonic()
            try:
                if job.work == "reads":
                    if (rows := (await db.execute("SELECT ? + step FROM steps", (number,))).rows) != [
                        (number + 1,)
                    ]:
                        raise ValueError(f"the read of {number} returned {rows}")
                elif job.work == "writes":
                    await db.execute(INSERT, (number,))
                else:
                    async with db.transaction() as transaction:
                        for _ in range(ROWS_PER_WORK[job.work]):
                            await transaction.execute(INSERT, (number,))
                            sent_at = time.monotonic()
                tally.completed.append(number)
                tally.by_other_transport += db.transport != job.transport
            except Exception as error:  # noqa: BLE001 - counted
                tally.add_failure(number, error, time.monotonic() - sent_at)
                await asyncio.sleep(_PAUSE_AFTER_FAILURE_SECONDS)
            if time.monotonic() > began + job.seconds:
                return

    handles = [await raylite.connect_async(url, token=token) for url, token in job.tokens_by_url.items()]
    for db in handles:
        await db.execute("SELECT 1")
    await asyncio.to_thread(start.wait, _START_SECONDS)
    began = time.monotonic()
    async with asyncio.timeout(job.seconds + _FINISH_SECONDS):
        await asyncio.gather(*(call_repeatedly(handles[one % len(handles)]) for one in job.callers))
    tally.seconds = time.monotonic() - began
    return tally


class Server:
    """A running gateway with its databases, one token for them all, and one token for each."""

    def __init__(self, process: psutil.Process, base: str, root_token: str, databases: int) -> None:
        self.process = process
        urls = [f"{base}/db/tenant-{number}" for number in range(databases)]
        self._handles = [raylite.connect(url, token=root_token, create=True) for url in urls]
        for db in self._handles:
            db.exec("CREATE TABLE written (id); CREATE TABLE steps AS SELECT 1 AS step")
        shared = raylite.create_token("service", "write", pattern=f"{base}/db/tenant-*", token=root_token)
        self.shared_tokens = dict.fromkeys(urls, shared.token)
        self.own_tokens = {
            db.url: raylite.create_token(db.name, "write", db.url, token=root_token).token
            for db in self._handles
        }
        self._rows_in_doubt: dict[int, int] = {}

    def check_writes(self, tallies: list[Tally], rows_each: int) -> int:
        """Empty the tables, and return the number of wrong writes. One in doubt may commit during a later level."""
        rows = [row[0] for db in self._handles for row in db.execute("DELETE FROM written RETURNING id").rows]
        self._rows_in_doubt |= {number: rows_each for one in tallies for number in one.in_doubt}
        completed = [number for one in tallies for number in one.completed]
        return count_wrong_writes(rows, completed, self._rows_in_doubt, rows_each)


def count_wrong_writes(
    rows: list[Any], completed: list[int], rows_in_doubt: dict[int, int], rows_each: int
) -> int:
    """Count the writes that are lost, repeated, partial, or applied despite their error. A row is its write's id."""
    found = Counter(rows)
    wrong = sum(found.pop(number, 0) != rows_each for number in completed)
    return wrong + sum(copies != rows_in_doubt.pop(number, 0) for number, copies in found.items())


@contextmanager
def serving(databases: int) -> Generator[Server]:
    (port,), token = free_ports(1), secrets.token_hex(16)
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        program = Path(sys.executable).with_name("raylite")
        process = psutil.Popen(
            [program, "serve", "--local", "--data", folder, "--port", str(port), "--database", "ready"],
            env=os.environ | {"RAYLITE_TOKEN": token},
            stdout=subprocess.DEVNULL,
        )
        try:
            process.rlimit(resource.RLIMIT_DATA, (MEMORY_CAP_BYTES, MEMORY_CAP_BYTES))
            base, deadline = f"http://127.0.0.1:{port}", time.monotonic() + _START_SECONDS
            while time.monotonic() < deadline and process.poll() is None:
                with suppress(raylite.Unreachable):
                    raylite.connect(f"{base}/db/ready", token=token)
                    break
                time.sleep(0.1)
            yield Server(process, base, token, databases)
        finally:
            if process.poll() is None:
                process.kill()
            process.wait()


def measure_level(
    server: Server, pool: ProcessPoolExecutor, jobs: list[Job], start: threading.Barrier
) -> dict[str, Any]:
    running, peak_bytes = [pool.submit(run_job, job, start) for job in jobs], 0
    while wait(running, _SAMPLE_SECONDS).not_done:
        peak_bytes = max(peak_bytes, server.process.memory_info().rss)
    if server.process.status() == psutil.STATUS_ZOMBIE:
        sys.exit(f"The server died. Its memory had reached {peak_bytes // MB} MB.")
    tallies = [one.result() for one in running]
    completed, seconds = sum(len(one.completed) for one in tallies), max(one.seconds for one in tallies)
    return {
        "callers": sum(len(job.callers) for job in jobs),
        "per_second": round(completed / seconds, 1),
        "seconds": round(seconds, 1),
        "failures": {kind: sum(one.failures[kind] for one in tallies) for kind in KINDS},
        "examples": {name: text for one in tallies for name, text in one.examples.items()},
        "wrong_writes": server.check_writes(tallies, ROWS_PER_WORK[jobs[0].work]),
        "by_other_transport": sum(one.by_other_transport for one in tallies),
        "peak_mb": peak_bytes // MB,
    }


def combine(rounds: list[dict[str, Any]]) -> dict[str, Any]:
    """Return a level with the median rate of its rounds, and with the failures of them all."""
    return {
        "callers": rounds[0]["callers"],
        "rounds": [one["per_second"] for one in rounds],
        **{key: statistics.median(one[key] for one in rounds) for key in ("per_second", "seconds")},
        "failures": {kind: sum(one["failures"][kind] for one in rounds) for kind in KINDS},
        "examples": {name: text for one in rounds for name, text in one["examples"].items()},
        **{key: sum(one[key] for one in rounds) for key in ("wrong_writes", "by_other_transport")},
        "peak_mb": max(one["peak_mb"] for one in rounds),
    }


def judge(levels: list[dict[str, Any]]) -> None:
    """Add each level's `share` of the peak, and its `faults`. Few callers need not reach the peak."""
    rates = [one["per_second"] for one in levels]
    for index, one in enumerate(levels):
        one["share"] = round(one["per_second"] / (max(rates) or 1), 2)
        checks = {
            "rate": not one["per_second"] or one["per_second"] < LEAST_SHARE * max(rates[: index + 1]),
            "failures": one["failures"][OTHER],
            "writes": one["wrong_writes"],
            "memory": one["peak_mb"] * MB > limits.HTTP_MEMORY_BYTES,
        }
        one["faults"] = [name for name, has_failed in checks.items() if has_failed]


def report(series: dict[str, Any]) -> None:
    def print_row(*cells: object) -> None:
        print("".join(f"{one!s:>11}" for one in cells), flush=True)

    print(f"\n{series['work']}, {series['clients']}, {series['transport']}")
    print_row("callers", "per second", "of peak", "seconds", *KINDS, "bad writes", "peak MB")
    for one in series["levels"]:
        rate = f"{one['per_second']:,.0f}", f"{one['share']:.2f}", one["seconds"]
        print_row(one["callers"], *rate, *one["failures"].values(), one["wrong_writes"], one["peak_mb"])
        if len(one["rounds"]) > 1:
            print(f"    the median of {one['rounds']}")
        for name, text in one["examples"].items():
            print(f"    {name}: {text}")
        if one["by_other_transport"]:
            print(f"    {one['by_other_transport']:,} ended on the other transport")
        if one["faults"]:
            print(f"    FAILED: {', '.join(one['faults'])}")


def measure(given: argparse.Namespace) -> list[dict[str, Any]]:
    found, first_ids, context = [], count(0, _IDS_PER_JOB), multiprocessing.get_context("spawn")
    with (
        context.Manager() as manager,
        ProcessPoolExecutor(max(CLIENTS[one].processes for one in given.clients), context) as pool,
        serving(given.databases) as server,
    ):

        def measure_round(work: str, clients: Clients, transport: str) -> list[dict[str, Any]]:
            processes, tokens = (
                clients.processes,
                server.shared_tokens if clients.shares_token else server.own_tokens,
            )
            levels = []
            for callers in sorted(given.callers):
                # Consecutive numbers give each process callers for every database.
                parts = [
                    range(callers * at // processes, callers * (at + 1) // processes)
                    for at in range(processes)
                ]
                jobs = [Job(work, transport, tokens, one, given.seconds, next(first_ids)) for one in parts]
                levels.append(measure_level(server, pool, jobs, manager.Barrier(processes)))
            return levels

        for work, name, transport in product(given.work, given.clients, given.transport):
            rounds = [measure_round(work, CLIENTS[name], transport)]
            judge(rounds[0])
            if any("rate" in one["faults"] for one in rounds[0]):
                rounds += [measure_round(work, CLIENTS[name], transport) for _ in range(ROUNDS - 1)]
            levels = [combine([*one]) for one in zip(*rounds, strict=True)]
            judge(levels)
            found.append({"work": work, "clients": name, "transport": transport, "levels": levels})
            report(found[-1])
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--work", nargs="+", choices=WORKS, default=WORKS, help="what the callers do")
    parser.add_argument(
        "--clients",
        nargs="+",
        choices=CLIENTS,
        default=[*CLIENTS],
        help="one process with one token, four processes with one token, or one process with a token for each database",
    )
    parser.add_argument(
        "--transport", nargs="+", choices=TRANSPORTS, default=TRANSPORTS, help="how they connect"
    )
    parser.add_argument(
        "--callers", nargs="+", type=positive, default=LEVELS, help="the levels of concurrency"
    )
    parser.add_argument("--databases", type=positive, default=32, help="the number of databases")
    parser.add_argument(
        "--seconds", type=float, default=3.0, help="the time for which a level starts new work"
    )
    recorder = Recorder("peak", parser)
    given = recorder.arguments
    for name in [one for one in os.environ if one.startswith("RAYLITE_")]:
        del os.environ[name]
    found = measure(given)
    recorder.save(seconds=given.seconds, databases=given.databases, series=found)
    levels = [level for one in found for level in one["levels"]]
    failed = sum(bool(one["faults"]) for one in levels)
    print(
        f"\n{failed} of {len(levels)} levels failed. The server's memory reached "
        f"{max(one['peak_mb'] for one in levels):,} MB, and the budget is {limits.HTTP_MEMORY_BYTES // MB:,} MB."
    )
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
