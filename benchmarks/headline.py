"""Reads and updates of one database and of many tenants, in turns with PostgreSQL, etcd, dqlite and D1 in workerd.

All of those must be installed. The run fails if a query fails, or if a system lacks an update afterwards.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from rich.console import Console

from benchmarks.record import Recorder, positive
from benchmarks.systems.d1 import workerd
from benchmarks.systems.dqlite import dqlite
from benchmarks.systems.etcd import Etcd, etcd
from benchmarks.systems.node import node
from benchmarks.systems.postgres import postgres
from benchmarks.timing import median_ms, per_second
from benchmarks.workload import CLIENTS, COUNT_UPDATES, DEDICATED, READ, ROWS, TEXT, UPDATE, Client, System
from raylite.router.background import background

SETTLE_SECONDS = 15
TURN_SECONDS = 1.5

Figures = defaultdict[str, list[float]]
"""One figure for each round, by measurement."""


class Turns:
    """One system's clients and figures. `updates` counts by tenant, for all clients of the same data."""

    def __init__(self, system: System, updates: Counter[str]) -> None:
        self.system, self._updates = system, updates
        self.figures: Figures = defaultdict(list)
        self._clients: list[Client] = []
        self._at_replica: Client | None = None

    async def connect(self) -> None:
        self._clients = [await self.system.client() for _ in range(CLIENTS)]
        self._at_replica = await self.system.replica_client()

    async def take(self, tenants: Sequence[str]) -> None:
        if self._at_replica:
            self.figures["replica_read_ms"].append(
                await median_ms(partial(self._request, self._at_replica, [DEDICATED], READ))
            )
        for kind, sql in ("read", READ), ("update", UPDATE):
            callers = [partial(self._request, one, [DEDICATED], sql) for one in self._clients]
            self.figures[f"{kind}_ms"].append(await median_ms(callers[0]))
            self.figures[f"{kind}s"].append(await per_second(callers, TURN_SECONDS))
        for name in tenants:  # a system may have closed the files since its last turn
            await self._request(self._clients[0], [name], READ)
        for kind, sql in ("read", READ), ("update", UPDATE):
            callers = [partial(self._request, one, tenants, sql) for one in self._clients]
            self.figures[f"tenant_{kind}s"].append(await per_second(callers, TURN_SECONDS))

    async def check_updates(self) -> None:
        for name, count in self._updates.items():
            if (stored := await self._clients[0](name, COUNT_UPDATES)) != count:
                raise RuntimeError(f"{self.system.name} has {stored} of {count} updates of {name}")

    async def _request(self, client: Client, names: Sequence[str], sql: str) -> None:
        name = random.choice(names)
        value = await client(name, sql, random.randint(1, ROWS))
        if sql == UPDATE:
            self._updates[name] += 1
        elif value != TEXT:
            raise RuntimeError(f"{self.system.name} read {value!r} in {name}")


async def measure(groups: Sequence[Sequence[System]], tenants: Sequence[str], rounds: int) -> list[Turns]:
    """Let the systems take turns. Those of one group reach the same data in different ways."""
    everyone: list[Turns] = []
    for group in groups:
        await group[0].create([DEDICATED, *tenants])
        updates = Counter[str]()
        everyone += [Turns(system, updates) for system in group]
    for turns in everyone:
        await turns.connect()
    await asyncio.sleep(SETTLE_SECONDS)
    for turns in everyone * rounds:
        await turns.take(tenants)
    for turns in everyone:
        if not isinstance(turns.system, Etcd):  # a put replaces the value, so it keeps no count
            await turns.check_updates()
        await turns.system.leave()
    return everyone


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive, default=5)
    parser.add_argument("--tenants", type=positive, default=300)
    recorder = Recorder("headline", parser)
    given = recorder.arguments
    tenants = [f"t{number}" for number in range(given.tenants)]
    with ExitStack() as running:
        folder = Path(running.enter_context(tempfile.TemporaryDirectory(prefix="raylite-bench-")))
        folder.chmod(0o755)  # PostgreSQL runs as another user
        starts = postgres(folder), etcd(folder), dqlite(folder), workerd([DEDICATED, *tenants])
        peers = [running.enter_context(one) or sys.exit("PostgreSQL is not installed.") for one in starts]
        groups = [running.enter_context(node(folder)), *([one] for one in peers)]
        everyone = background.run(measure(groups, tenants, given.rounds), seconds=None)
    Console().print(
        {one.system.name: {key: median(row) for key, row in one.figures.items()} for one in everyone}
    )
    recorder.save(
        rounds=given.rounds,
        clients=CLIENTS,
        tenants=given.tenants,
        systems=[
            {"name": one.system.name, "flushed_by": one.system.flushed_by, **one.figures} for one in everyone
        ],
    )


if __name__ == "__main__":
    main()
