"""Transfers by `db.call`, beside `db.transaction()` and PostgreSQL's interactive transactions and stored procedure.

A transfer reads one balance and updates two. The four ways take turns in each round, on the same event loop.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
from rich.console import Console
from rich.table import Table

import raylite
from benchmarks.peers import ACCOUNTS, Once, Postgres, postgres, two_accounts
from benchmarks.queries import Raylite, cpu_ms_since, cpu_seconds, one_round_ms, processes_by_system
from benchmarks.record import Recorder
from raylite.router.background import background

CALL, TRANSACTION = "raylite, `db.call`", "raylite, `db.transaction()`"
SPECULATIVE = "raylite, `db.transaction(speculative=True)`"
INTERACTIVE, PROCEDURE = "PostgreSQL, interactive", "PostgreSQL, stored procedure"


class Way(msgspec.Struct):
    """One figure for each round: a lone caller's median, all callers' rate, and the CPU time of all processes."""

    name: str
    latency_ms: list[float] = []
    per_second: list[float] = []
    cpu_ms: list[float] = []


def transfer(tx: raylite.Transaction, source: int, target: int) -> None:
    add = tx.prepare("UPDATE accounts SET balance = balance + ? WHERE id = ?")
    tx.prepare("SELECT balance FROM accounts WHERE id = ?").bind(source).all()
    add.bind(-1, source).run()
    add.bind(1, target).run()


async def repeat(once: Once, until: float) -> int:
    count = 0
    while time.monotonic() < until:
        await once()
        count += 1
    return count


async def measure(peer: Postgres | None, callers: int, rounds: int, seconds: float) -> list[Way]:
    database = await raylite.connect_async("bench", create=True)
    await database.exec("CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
    await database.executemany("INSERT INTO accounts VALUES (?, 0)", [(one,) for one in range(ACCOUNTS)])

    async def caller() -> Once:
        return lambda: database.call(transfer, *two_accounts())

    makers: dict[str, Callable[[], Awaitable[Once]]] = {
        CALL: caller,
        TRANSACTION: Raylite(database).transactor,
        SPECULATIVE: partial(Raylite(database).transactor, speculative=True),
    }
    if peer is not None:
        makers |= {INTERACTIVE: peer.transactor, PROCEDURE: peer.procedure_caller}
    ways = [(Way(name), [await make() for _ in range(callers)]) for name, make in makers.items()]
    for _ in range(rounds):
        for way, many in ways:
            way.latency_ms.append(await one_round_ms(many[0]))
            system = peer if peer is not None and way.name in (INTERACTIVE, PROCEDURE) else Raylite(database)
            cpu, began = cpu_seconds(processes_by_system([system])[0]), time.monotonic()
            count = sum(await asyncio.gather(*(repeat(once, began + seconds) for once in many)))
            way.per_second.append(count / (time.monotonic() - began))
            way.cpu_ms.append(cpu_ms_since(cpu) / count)
    total, moved = (await database.execute("SELECT sum(balance), sum(abs(balance)) FROM accounts"))[0]
    if total or not moved:
        raise SystemExit(f"the transfers left a total of {total}, and moved {moved}")
    if peer is not None:
        await peer.leave()
    return [way for way, _ in ways]


def show(console: Console, ways: list[Way], callers: int) -> None:
    table = Table("transfer", "one caller, ms", f"{callers} callers, per second", "CPU ms", "db.call ÷ this")
    ours = statistics.median(ways[0].per_second)
    for way in ways:
        rate = statistics.median(way.per_second)
        table.add_row(
            way.name,
            f"{statistics.median(way.latency_ms):.2f}",
            f"{rate:,.0f} ({min(way.per_second):,.0f} to {max(way.per_second):,.0f})",
            f"{statistics.median(way.cpu_ms):.2f}",
            f"{ours / rate:.2f}",
        )
    console.print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--callers", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="for each way in each round")
    recorder, console = Recorder("calls", parser), Console()
    given = recorder.arguments
    console.print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as made:
        folder = Path(made)
        folder.chmod(0o755)  # PostgreSQL runs as another user
        with postgres(folder) as peer:
            raylite.init(data_dir=folder / "raylite")
            try:
                ways = background.run(measure(peer, given.callers, given.rounds, given.seconds))
            finally:
                raylite.shutdown()
    show(console, ways, given.callers)
    console.print(f"PostgreSQL: {'not installed' if peer is None else peer.setup}. raylite: {Raylite.setup}.")
    recorder.save(callers=given.callers, rounds=given.rounds, ways=ways)


if __name__ == "__main__":
    main()
