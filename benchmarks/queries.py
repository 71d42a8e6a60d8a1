"""A quorum write and a session read beside a bare call of a Ray actor, and beside other systems with as many copies.

All in one run on one node. Medians of five rounds, in which the systems take turns; then how late replicas are, and
where a write's time goes. The machine's load is printed with it: figures of two runs say nothing about each other.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import apsw
import msgspec
import psutil
import ray
from rich.console import Console
from rich.table import Table

import raylite
from benchmarks.peers import ACCOUNTS, TEXT, Once, Peer, running, two_accounts
from benchmarks.record import Recorder
from raylite.actors.cluster import ray_calls
from raylite.client import api
from raylite.client.handles import open_database_handle
from raylite.client.runtime import Runtime, client_region
from raylite.router.background import background

ROUNDS = 5
CALLS = 200
SESSIONS = 32
SECONDS = 3.0
SHOWN = 50
ROWS, AT_ONCE = 200_000, 1000


class Bare:
    """An async actor whose one method does nothing."""

    async def call(self) -> None:
        """Returns."""


class Raylite:
    """This system, as the others are asked."""

    setup = "flushed by 3 of 5 followers"

    def __init__(self, database: raylite.AsyncDatabase, name: str = "raylite") -> None:
        self.name, self._database = name, database

    async def writer(self) -> Once:
        """See `Peer`."""
        return writes(self._database)

    async def reader(self) -> Once:
        """See `Peer`."""
        return reads(self._database)

    async def primary_reader(self) -> Once:
        """See `Peer`."""
        return self._database.prepare("SELECT * FROM t WHERE rowid = 1").all

    async def counter(self) -> Once:
        """See `Peer`; a replica is asked."""
        statement = self._database.with_session().prepare("SELECT max(rowid) AS n FROM t")
        return partial(statement.first, "n")

    async def transactor(self, *, speculative: bool = False) -> Once:
        """See `Peer`."""
        session = self._database.with_session()

        async def transact() -> None:
            source, target = two_accounts()
            async with session.transaction(speculative=speculative) as tx:
                add = tx.prepare("UPDATE accounts SET balance = balance + ? WHERE id = ?")
                await tx.prepare("SELECT balance FROM accounts WHERE id = ?").bind(source).all()
                await add.bind(-1, source).run()
                await add.bind(1, target).run()

        return transact

    async def leave(self) -> None:
        """See `Peer`; sessions need no end."""


async def median_ms(once: Once) -> float:
    """The median over all rounds of one call after another."""
    return statistics.median([await one_round_ms(once) for _ in range(ROUNDS)])


async def one_round_ms(once: Once) -> float:
    """The median of one call after another."""
    taken: list[float] = []
    for _ in range(CALLS):
        began = time.perf_counter()
        await once()
        taken.append(1000 * (time.perf_counter() - began))
    return statistics.median(taken)


async def per_second(many: Sequence[Once], seconds: float = SECONDS) -> float:
    """Calls a second when each of `many` calls without pause."""
    began = time.monotonic()
    counts = await asyncio.gather(*(_repeat(once, began + seconds) for once in many))
    return sum(counts) / (time.monotonic() - began)


async def lag_ms(write: Once, count: Once) -> float:
    """How long after its acknowledgement a copy shows a write, while nothing else happens."""
    taken: list[float] = []
    for _ in range(SHOWN):
        before = await count()
        await write()
        began = time.perf_counter()
        while await count() == before:
            pass
        taken.append(1000 * (time.perf_counter() - began))
        await asyncio.sleep(0.01)
    return statistics.median(taken)


def processes_by_system(peers: Sequence[Peer]) -> list[list[int]]:
    """Return the ids of each system's processes, including this client.

    Another system's processes work in its folder. raylite has all other descendants of this process, and so Ray's too.
    """
    folders = [getattr(peer, "folder", None) for peer in peers]
    working = {one.pid: Path(one.info["cwd"] or "/") for one in psutil.process_iter(["cwd"])}
    found = [
        {pid for pid, at in working.items() if folder and at.is_relative_to(folder)} for folder in folders
    ]
    others = {one.pid for one in psutil.Process().children(recursive=True)}.difference(*found)
    return [[os.getpid(), *(pids or others)] for pids in found]


def cpu_seconds(pids: Sequence[int]) -> dict[int, float]:
    """Return the CPU time of each process that is still running."""
    found: dict[int, float] = {}
    for pid in pids:
        with suppress(OSError):  # this is `clock_getcpuclockid`, which is finer than the ticks in /proc
            found[pid] = time.clock_gettime(~pid << 3 | 2)
    return found


def cpu_ms_since(before: dict[int, float]) -> float:
    """Return the CPU time that the processes have used since a call of `cpu_seconds`."""
    return 1000 * sum(seconds - before[pid] for pid, seconds in cpu_seconds([*before]).items())


async def _repeat(once: Once, until: float) -> int:
    count = 0
    while time.monotonic() < until:
        await once()
        count += 1
    return count


def writes(database: raylite.AsyncDatabase) -> Once:
    """A write of one row in a session of its own."""
    statement = database.with_session().prepare("INSERT INTO t VALUES (?, ?)").bind(1, TEXT)
    return statement.run


def reads(database: raylite.AsyncDatabase) -> Once:
    """A point read in a session of its own."""
    return database.with_session().prepare("SELECT * FROM t WHERE rowid = 1").all


def sync_ms(folder: Path) -> float:
    """Milliseconds to write and sync one entry of a page to a file that is written already."""
    data, taken = os.urandom(4200), list[float]()
    with open(folder / "sync", "w+b") as file:
        file.write(bytes(len(data) * CALLS))
        os.fsync(file.fileno())
        for index in range(CALLS):
            began = time.perf_counter()
            os.pwrite(file.fileno(), data, index * len(data))
            os.fdatasync(file.fileno())
            taken.append(1000 * (time.perf_counter() - began))
    return statistics.median(taken)


async def measure(
    console: Console, folder: Path, peers: Sequence[Peer]
) -> tuple[list[Turns], dict[str, float]]:
    """Run and print everything. Return the comparison and the bulk figures."""
    stream = await raylite.connect_async("bench", create=True)
    await stream.exec("CREATE TABLE IF NOT EXISTS t (a INTEGER, b TEXT)")
    await stream.exec("CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
    await stream.prepare("INSERT INTO accounts VALUES (?, 0)").run_many([(one,) for one in range(ACCOUNTS)])
    entry = await ray_calls.call("registry", "lookup", "bench")
    settings = await asyncio.to_thread(api.settings)
    plain, streaming = Runtime(settings, streams=False), Runtime(settings)
    called = open_database_handle(plain, entry, client_region(settings))
    bare: Any = ray.remote(Bare).options(num_cpus=0).remote()
    connection = await streaming.transport_for_region(client_region(settings)).connection("primary:bench")
    await bare.call.remote()
    limits = {
        "stream": await median_ms(connection.ping),
        "Ray call": await median_ms(bare.call.remote),
    }
    table = Table(
        "what", "travels by", "ms", "bare call ms", "ratio", title=f"One client, medians of {ROUNDS} rounds"
    )
    for way, database in (("stream", stream), ("Ray call", called)):
        for what, once in (("quorum write", writes(database)), ("session read", reads(database))):
            taken = await median_ms(once)
            table.add_row(what, way, f"{taken:.3f}", f"{limits[way]:.3f}", f"{taken / limits[way]:.1f}")
    console.print(table)
    distant = Runtime(msgspec.structs.replace(settings, data_dir=str(folder / "another-node")))
    by_call = Raylite(open_database_handle(distant, entry, client_region(settings)), "raylite, remote reads")
    found = await in_turns([Raylite(stream), by_call, *peers])
    show_turns(console, found)
    bulk = await _rows(console, stream, folder)
    await _shares(console, stream, folder, limits["stream"])
    for runtime in (plain, streaming, distant):
        await runtime.close()
    return found, bulk


class Turns(msgspec.Struct):
    """What one system did in each of its rounds. Milliseconds of one client; calls a second of several.

    cpu_ms: processor time of all processes for each of several clients' writes, clients included; lag_ms: until a copy
    shows a write; transaction_ms, transactions: the same as for writes, of transfers.
    """

    system: str
    acknowledged: str
    write_ms: list[float] = []
    writes: list[float] = []
    read_ms: list[float] = []
    reads: list[float] = []
    cpu_ms: list[float] = []
    lag_ms: list[float] = []
    transaction_ms: list[float] = []
    transactions: list[float] = []
    primary_read_ms: list[float] = []
    write_cpu_ms: list[float] = []
    read_cpu_ms: list[float] = []
    primary_read_cpu_ms: list[float] = []
    transaction_cpu_ms: list[float] = []


async def in_turns(peers: Sequence[Peer], sessions: int = SESSIONS) -> list[Turns]:
    """Each system in each round, one after the other; the others run, and nobody asks them."""
    found = [Turns(peer.name, peer.setup) for peer in peers]
    writers = [[await peer.writer() for _ in range(sessions)] for peer in peers]
    readers = [[await peer.reader() for _ in range(sessions)] for peer in peers]
    primary_readers = [await peer.primary_reader() for peer in peers]
    counters = [await peer.counter() for peer in peers]
    transactors = [[await peer.transactor() for _ in range(sessions)] for peer in peers]
    for _ in range(ROUNDS):
        each = zip(
            found,
            processes_by_system(peers),
            writers,
            readers,
            primary_readers,
            counters,
            transactors,
            strict=True,
        )
        for turns, pids, write, read, read_primary, count, transact in each:
            for once, latencies, cpu in (
                (write[0], turns.write_ms, turns.write_cpu_ms),
                (read[0], turns.read_ms, turns.read_cpu_ms),
                (read_primary, turns.primary_read_ms, turns.primary_read_cpu_ms),
                (transact[0], turns.transaction_ms, turns.transaction_cpu_ms),
            ):
                if once is not None:
                    before = cpu_seconds(pids)
                    latencies.append(await one_round_ms(once))
                    cpu.append(cpu_ms_since(before) / CALLS)
            if count is not None:
                turns.lag_ms.append(await lag_ms(write[0], count))
            before = cpu_seconds(pids)
            turns.writes.append(await per_second(write))
            turns.cpu_ms.append(cpu_ms_since(before) / (turns.writes[-1] * SECONDS))
            for callers, rates in ((read, turns.reads), (transact, turns.transactions)):
                if callers[0] is not None:
                    rates.append(await per_second([one for one in callers if one is not None]))
    for peer in peers:
        await peer.leave()
    return found


def show_turns(console: Console, found: Sequence[Turns], sessions: int = SESSIONS) -> None:
    """Prints medians with ranges, and those of this system beside those of each other one."""
    columns = (
        "system",
        "write ms",
        "read ms",
        "copy late ms",
        f"{sessions} sessions: writes/s",
        "CPU ms",
        "reads/s",
        "transfer ms",
        f"{sessions}: transfers/s",
        "primary read ms",
    )
    table = Table(*columns, title=f"In turns, medians of {ROUNDS} rounds")
    figures = [
        (
            one.write_ms,
            one.read_ms,
            one.lag_ms,
            one.writes,
            one.cpu_ms,
            one.reads,
            one.transaction_ms,
            one.transactions,
            one.primary_read_ms,
        )
        for one in found
    ]
    for turns, its in zip(found, figures, strict=True):
        table.add_row(turns.system, *map(_range, its))
    for turns, its in zip(found[1:], figures[1:], strict=True):
        pairs = zip(figures[0], its, strict=True)
        ratios = [f"{statistics.median(a) / statistics.median(b):.2f}" if a and b else "" for a, b in pairs]
        table.add_row(f"raylite / {turns.system}", *ratios)
    console.print(table)
    for turns in found:
        console.print(f"{turns.system}: a write that is acknowledged was {turns.acknowledged}")


def _range(figures: Sequence[float]) -> str:
    if not figures:
        return ""
    digits = 0 if min(figures) > 100 else 2
    low, high = min(figures), max(figures)
    return f"{statistics.median(figures):.{digits}f}\n{low:.{digits}f}-{high:.{digits}f}"


async def _rows(console: Console, database: raylite.AsyncDatabase, folder: Path) -> dict[str, float]:
    """Many rows written in transactions of some, and read whole, beside SQLite in one process without a copy."""
    alone = apsw.Connection(str(folder / "sqlite"))
    alone.execute("PRAGMA journal_mode=WAL")
    insert, select, ratios = (
        "INSERT INTO many VALUES (?, ?)",
        "SELECT * FROM many",
        list[tuple[float, float]](),
    )
    for _ in range(ROUNDS):
        taken: list[float] = []
        await database.exec("DROP TABLE IF EXISTS many; CREATE TABLE many (a INTEGER, b TEXT)")
        alone.execute("DROP TABLE IF EXISTS many; CREATE TABLE many (a INTEGER, b TEXT)")
        parts = [[(n, "x" * 20) for n in range(at, at + AT_ONCE)] for at in range(0, ROWS, AT_ONCE)]
        statement = database.prepare(insert)
        taken.append(time.perf_counter())
        for part in parts:
            await statement.run_many(part)
        taken.append(time.perf_counter())
        for part in parts:
            with alone:
                alone.executemany(insert, part)
        taken.append(time.perf_counter())
        assert len(await database.prepare(select).raw()) == ROWS
        taken.append(time.perf_counter())
        assert len([list(row) for row in alone.execute(select)]) == ROWS
        taken.append(time.perf_counter())
        wrote, wrote_alone, read, read_alone = (after - before for before, after in pairwise(taken))
        ratios.append((wrote_alone / wrote, read_alone / read))
    writes, reads_whole = (statistics.median(one) for one in zip(*ratios, strict=True))
    console.print(
        f"{ROWS} rows, {AT_ONCE} a transaction: {writes:.2f} of SQLite's speed in one process; read whole in one "
        f"answer: {reads_whole:.2f}"
    )
    return {"rows": ROWS, "rows_per_call": AT_ONCE, "write_ratio": writes, "read_ratio": reads_whole}


async def _shares(console: Console, database: raylite.AsyncDatabase, folder: Path, ping_ms: float) -> None:
    write = writes(database)
    results = [await write() for _ in range(CALLS)]
    found = [one for one in results if isinstance(one, raylite.Result)]
    whole = statistics.median(one.meta.timings.round_trip_ms for one in found)
    sqlite = statistics.median(one.meta.duration for one in found)
    sync = await asyncio.to_thread(sync_ms, folder)
    rest = whole - sqlite - sync - 2 * ping_ms
    console.print(
        f"a write takes {whole:.2f} ms: driver to primary and primary to follower and back {2 * ping_ms:.2f}, "
        f"SQLite {sqlite:.2f}, one sync of 4.2 KB {sync:.2f}; the rest, {rest:.2f}, is threads, encoding and "
        "five followers that share this machine"
    )


def main() -> None:
    """Measures on a system of its own."""
    parser = argparse.ArgumentParser(description=__doc__)
    recorder, console = Recorder("queries", parser), Console()
    machine = f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, Python {sys.version.split()[0]}"
    console.print(machine)
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as made:
        folder = Path(made)
        folder.chmod(0o755)  # other systems run as other users
        with running(folder) as peers:
            raylite.init(data_dir=folder / "raylite")
            try:
                found, bulk = background.run(measure(console, folder, peers), seconds=None)
            finally:
                raylite.shutdown()
    console.print(f"load at the end {os.getloadavg()[0]:.1f}")
    recorder.save(rounds=ROUNDS, sessions=SESSIONS, systems=found, bulk=bulk)


if __name__ == "__main__":
    main()
