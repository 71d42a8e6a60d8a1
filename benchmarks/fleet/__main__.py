"""Requests by URL to one database and to many tenants, in turns with a Python floor and PostgreSQL.

32 connections send Hrana requests to one node with one region. The skewed load picks tenants by Zipf's law, and writes
one time in ten. With `--host-capacity 50`, most tenants' files are closed. A failed request ends the run.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import random
import signal
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import psutil
from rich.console import Console
from rich.table import Table

import raylite
from benchmarks.fleet import floor, tenants
from benchmarks.fleet.tenants import CLIENTS, DEDICATED, Client
from benchmarks.peers import Postgres, free_ports, postgres
from benchmarks.queries import cpu_ms_since, cpu_seconds, per_second
from benchmarks.record import Recorder
from raylite.actors.cluster.gateways import GatewayOptions
from raylite.gateway import gateway
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.router.background import background

ROLES = ("Gateway", "Primary", "Host", "Follower")
SETTLE_SECONDS = 20
PEER_SECONDS = 1.5
READ_TOKEN = "Many tenants, reads with a `read` token"

Figures = dict[str, dict[str, list[float]]]
"""One figure for each round, by load and then by system or role."""


def cpu_by_role() -> dict[str, dict[int, float]]:
    names = {one.pid: one.info["name"] for one in psutil.process_iter(["name"])}
    return {
        role: cpu_seconds([pid for pid, name in names.items() if name.startswith(f"ray::{role}")])
        for role in ROLES
    }


async def measure(
    given: argparse.Namespace, peer: Postgres | None, ports: list[int], tokens: list[str]
) -> tuple[Figures, Figures]:
    """Return the rates, and raylite's CPU time for a request. Fail if a write is missing afterwards."""
    names = [f"t{number}" for number in range(given.tenants)]
    await gateway.ensure_gateways_running(GatewayOptions("127.0.0.1", ports[0], ""))
    await tenants.create_databases([DEDICATED, *names], given.tables)
    others = {"Python floor": partial(tenants.hrana_client, ports[1])}
    others |= {"PostgreSQL": partial(tenants.postgres_client, peer)} if peer else {}
    clients = {system: [await connect() for _ in range(CLIENTS)] for system, connect in others.items()}
    for first, *_ in clients.values():
        await tenants.create_tables(first, [DEDICATED, *names])
    await asyncio.sleep(SETTLE_SECONDS)
    weights = [*itertools.accumulate(1 / rank for rank in range(1, len(names) + 1))]
    loads: dict[str, tuple[Callable[[], str], float]] = {
        "One dedicated database, reads": (lambda: DEDICATED, 0),
        "One dedicated database, writes": (lambda: DEDICATED, 1),
        "Many tenants, reads": (partial(random.choice, names), 0),
        READ_TOKEN: (partial(random.choice, names), 0),
        "Many tenants, writes": (partial(random.choice, names), 1),
        "Many tenants, skewed": (lambda: random.choices(names, cum_weights=weights)[0], 0.1),
    }
    written: Counter[tuple[str, str]] = Counter()

    async def request(system: str, client: Client, load: str) -> None:
        pick, write_share = loads[load]
        name, is_write = pick(), random.random() < write_share
        await client(name, tenants.WRITE if is_write else tenants.READ, random.randint(1, tenants.ROWS))
        written[system, name] += is_write

    admins, readers = [[await tenants.hrana_client(ports[0], one) for _ in range(CLIENTS)] for one in tokens]
    rates: Figures = {load: defaultdict(list) for load in loads}
    cpu_ms: Figures = {load: defaultdict(list) for load in loads}
    for load in [*loads] * given.rounds:
        for system, many in (
            {"raylite": readers} if load == READ_TOKEN else {"raylite": admins, **clients}
        ).items():
            before, seconds = (cpu_by_role(), given.seconds) if system == "raylite" else ({}, PEER_SECONDS)
            rate = await per_second([partial(request, system, one, load) for one in many], seconds)
            rates[load][system].append(rate)
            for role, used in before.items():
                cpu_ms[load][role].append(cpu_ms_since(used) / rate / seconds)
    for name in DEDICATED, *names:
        (total,) = (await (await raylite.connect_async(name)).execute("SELECT sum(n) FROM t"))[0]
        if total != written["raylite", name]:
            raise RuntimeError(f"{name} has {total} of {written['raylite', name]} writes")
    return rates, cpu_ms


def show(title: str, figures: Figures, digits: int) -> None:
    columns = [*next(iter(figures.values()))]
    table = Table(title, *columns)
    for load, row in figures.items():
        table.add_row(load, *(f"{median(row[one]):,.{digits}f}" if one in row else "" for one in columns))
    Console().print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tenants", type=int, default=300)
    parser.add_argument("--tables", type=int, default=40, help="unused tables in each of raylite's tenants")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5, help="for each of raylite's loads in each round")
    parser.add_argument("--host-capacity", type=int, default=DEFAULT_CONFIG.host_capacity)
    recorder = Recorder("fleet", parser)
    given, ports = recorder.arguments, free_ports(2)
    with ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="raylite-bench-")))
        folder.chmod(0o755)  # PostgreSQL runs as another user
        peer = cleanup.enter_context(postgres(folder))
        command = [sys.executable, floor.__file__, str(ports[1])]
        process = cleanup.enter_context(subprocess.Popen(command, cwd=folder, process_group=0))
        cleanup.callback(os.killpg, process.pid, signal.SIGKILL)
        raylite.init(
            "local",
            data_dir=folder / "raylite",
            regions=["enam"],
            settings={"host_capacity": given.host_capacity},
        )
        cleanup.callback(raylite.shutdown)
        tokens = [raylite.create_token(scope, scope).token for scope in ("admin", "read")]
        rates, cpu_ms = background.run(measure(given, peer, ports, tokens), seconds=None)
    show("Requests per second", rates, 0)
    show("CPU ms for a request", cpu_ms, 2)
    recorder.save(tenants=given.tenants, rates=rates, cpu_ms=cpu_ms)


if __name__ == "__main__":
    main()
