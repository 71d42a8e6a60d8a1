"""Each way to run a transfer, in turns with PostgreSQL, dqlite and D1 in workerd. All of those must be installed.

A transfer reads one balance and updates two. The run fails if a query fails, or if a system's balances do not add up.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import msgspec
from rich.console import Console

import raylite
from benchmarks.record import Recorder, positive
from benchmarks.systems.d1 import D1, workerd
from benchmarks.systems.dqlite import Dqlite, dqlite
from benchmarks.systems.node import Raylite, node
from benchmarks.systems.postgres import Postgres, postgres
from benchmarks.timing import Once, median_ms, per_second
from benchmarks.workload import (
    ADD,
    BALANCE,
    BANK,
    CLIENTS,
    DEDICATED,
    LARGEST,
    TOTAL,
    transfer_statements,
    two_accounts,
)
from raylite.router.background import background

SETTLE_SECONDS = 5
TURN_SECONDS = 2.0


class Way(msgspec.Struct):
    """One figure for each round: a lone caller's median, and the rate of all callers."""

    name: str
    latency_ms: list[float] = []
    per_second: list[float] = []


def transfer(tx: raylite.Transaction, source: int, target: int) -> None:
    """Run a transfer at the primary, whose process cannot import the benchmarks' functions."""
    tx.execute(BALANCE, (source,))
    tx.execute(ADD, (-1, source))
    tx.execute(ADD, (1, target))


async def interactive(database: raylite.AsyncDatabase, *, speculative: bool = False) -> None:
    async with database.transaction(speculative=speculative) as tx:
        for sql, values in transfer_statements(*two_accounts()):
            await tx.execute(sql, values)


async def batch(database: raylite.AsyncDatabase) -> None:
    statements = transfer_statements(*two_accounts())
    await database.batch([database.prepare(sql).bind(*values) for sql, values in statements])


async def measure(
    direct: Raylite, by_url: Raylite, pg: Postgres, dq: Dqlite, d1: D1, rounds: int
) -> list[Way]:
    for system in direct, dq, d1:
        await system.create([DEDICATED])
        for sql in BANK:
            await (await system.client())(DEDICATED, sql)
    near, far = await direct.database(DEDICATED), await by_url.database(DEDICATED)
    callers: dict[str, list[Once]] = {
        f"{direct.name}, interactive": [partial(interactive, near)] * CLIENTS,
        f"{direct.name}, speculative": [partial(interactive, near, speculative=True)] * CLIENTS,
        f"{direct.name}, `db.call`": [lambda: near.call(transfer, *two_accounts())] * CLIENTS,
        f"{direct.name}, batch": [partial(batch, near)] * CLIENTS,
        f"{by_url.name}, interactive": [partial(interactive, far)] * CLIENTS,
        f"{by_url.name}, batch": [partial(batch, far)] * CLIENTS,
        f"{pg.name}, interactive": [await pg.transactor() for _ in range(CLIENTS)],
        f"{pg.name}, stored procedure": [await pg.procedure_caller() for _ in range(CLIENTS)],
        f"{dq.name}, interactive": [dq.transfer] * CLIENTS,
        f"{d1.name}, batch": [d1.transfer] * CLIENTS,
    }
    ways = [Way(name) for name in callers]
    await asyncio.sleep(SETTLE_SECONDS)
    for way in ways * rounds:
        way.latency_ms.append(await median_ms(callers[way.name][0]))
        way.per_second.append(await per_second(callers[way.name], TURN_SECONDS))
    for system in direct, pg, dq, d1:
        client = await system.client()
        total, largest = await client(DEDICATED, TOTAL), await client(DEDICATED, LARGEST)
        if total != 0 or not largest:
            raise RuntimeError(f"{system.name} has a total of {total}, and a largest balance of {largest}")
        await system.leave()
    return ways


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive, default=5)
    recorder = Recorder("transactions", parser)
    rounds = recorder.arguments.rounds
    with ExitStack() as running:
        folder = Path(running.enter_context(tempfile.TemporaryDirectory(prefix="raylite-bench-")))
        folder.chmod(0o755)  # PostgreSQL runs as another user
        pg = running.enter_context(postgres(folder)) or sys.exit("PostgreSQL is not installed.")
        dq, d1 = running.enter_context(dqlite(folder)), running.enter_context(workerd([DEDICATED]))
        direct, by_url, _ = running.enter_context(node(folder))
        ways = background.run(measure(direct, by_url, pg, dq, d1, rounds), seconds=None)
    Console().print({way.name: (median(way.latency_ms), median(way.per_second)) for way in ways})
    recorder.save(rounds=rounds, callers=CLIENTS, ways=ways)


if __name__ == "__main__":
    main()
