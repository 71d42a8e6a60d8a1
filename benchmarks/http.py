"""Clients of a gateway, in turns with a client inside the cluster and with workerd's own D1.

workerd keeps one copy, and syncs nothing. All clients run in one Python program.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path

import aiohttp
from rich.console import Console
from tests.compat.d1_corpus.record import DATABASE, PORT, reference
from tests.compat.d1_corpus.request import Request, rows, run

import raylite
from benchmarks.peers import ACCOUNTS, TEXT, Once, free_ports
from benchmarks.queries import ROUNDS, Raylite, Turns, in_turns, show_turns
from benchmarks.record import Recorder
from raylite.actors.cluster.gateways import GatewayOptions
from raylite.gateway import gateway
from raylite.router.background import background

WORKERD = Path("tests/compat/clients/node_modules/@cloudflare/workerd-linux-64/bin/workerd")
SESSIONS = 8


class Http:
    """One that speaks D1's protocol at that URL."""

    def __init__(self, name: str, setup: str, url: str) -> None:
        self.name, self.setup, self._url = name, setup, url
        self._clients: list[aiohttp.ClientSession] = []

    async def writer(self) -> Once:
        """See `Peer`."""
        return self._asks(run("INSERT INTO t VALUES (?, ?)", 1, TEXT))

    async def reader(self) -> Once:
        """See `Peer`."""
        return self._asks(rows("SELECT * FROM t WHERE rowid = 1"))

    async def counter(self) -> None:
        """See `Peer`."""

    async def primary_reader(self) -> None:
        """See `Peer`."""

    async def transactor(self) -> None:
        """See `Peer`; D1 has no transactions that a caller holds open."""

    async def leave(self) -> None:
        """See `Peer`."""
        for client in self._clients:
            await client.close()

    async def begin(self) -> None:
        """There is a table with a row."""
        for sql in (
            "CREATE TABLE IF NOT EXISTS t (a INTEGER, b TEXT)",
            f"INSERT INTO t VALUES (1, '{TEXT}')",
        ):
            await self._asks(run(sql))()

    def _asks(self, request: Request) -> Once:
        client = aiohttp.ClientSession(headers={DATABASE: "bench"})
        self._clients.append(client)

        async def ask() -> None:
            async with client.post(self._url + request.target, json=request.body) as answer:
                found = await answer.read()
                if b'"success":true' not in found:
                    raise RuntimeError(found.decode())

        return ask


async def measure(console: Console, port: int) -> list[Turns]:
    """Runs everything and prints it."""
    direct = await raylite.connect_async("bench", create=True)
    await direct.exec("CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER)")
    await direct.executemany("INSERT INTO accounts VALUES (?, 0)", [(one,) for one in range(ACCOUNTS)])
    (base,) = await gateway.ensure_gateways_running(
        GatewayOptions("127.0.0.1", port, "", allows_unauthenticated=True)
    )
    url = f"{base}/d1/bench"
    both = [
        Http("raylite, D1's protocol", "flushed by 3 of 5 followers", url),
        Http("D1 in workerd", "written to one local file, not flushed", f"http://127.0.0.1:{PORT}"),
    ]
    for one in both:
        await one.begin()
    by_url = Raylite(await raylite.connect_async(f"{base}/db/bench"), "raylite, by URL")
    found = await in_turns([by_url, Raylite(direct, "raylite, in the cluster"), *both], SESSIONS)
    show_turns(console, found, SESSIONS)
    await gateway.stop_gateways(port)
    return found


def main() -> None:
    """Measures on a system of its own."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--workerd", type=Path, default=WORKERD, help="its program; `just compat` installs it"
    )
    recorder, console = Recorder("http", parser), Console()
    given = recorder.arguments
    if not given.workerd.exists():
        sys.exit(f"{given.workerd} is not there: `just compat` installs it")
    console.print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, Python {sys.version.split()[0]}")
    with (
        tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder,
        reference(given.workerd.resolve(), ["bench"]),
    ):
        raylite.init(data_dir=folder)
        try:
            found = background.run(measure(console, *free_ports(1)), seconds=None)
        finally:
            raylite.shutdown()
    recorder.save(rounds=ROUNDS, sessions=SESSIONS, systems=found)


if __name__ == "__main__":
    main()
