"""raylite on one node with one region and a gateway. Its client is the async one, in the cluster or by URL."""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

import raylite
from benchmarks.ports import free_ports
from benchmarks.systems.d1 import D1
from benchmarks.tenants.fleet import for_each
from benchmarks.workload import DEDICATED, TENANT, UNUSED, Client, for_sqlite
from raylite.actors.cluster.gateways import GatewayOptions
from raylite.gateway import gateway
from raylite.router.background import background

_REPLICA_START_SECONDS = 60


class Raylite:
    flushed_by = "3 of 5 followers"

    def __init__(self, name: str, url_prefix: str = "", token: str | None = None) -> None:
        self.name, self._prefix, self._token = name, url_prefix, token
        self._handles: dict[str, raylite.AsyncDatabase] = {}

    async def create(self, names: Sequence[str]) -> None:
        async def create(name: str) -> None:
            placement = "dedicated" if name == DEDICATED else "shared"
            database = await raylite.connect_async(
                self._prefix + name, token=self._token, create=True, placement=placement
            )
            await database.batch([database.prepare(for_sqlite(one)) for one in (*TENANT, *UNUSED)])

        await for_each(names, 8, create)

    async def database(self, name: str) -> raylite.AsyncDatabase:
        if name not in self._handles:
            self._handles[name] = await raylite.connect_async(self._prefix + name, token=self._token)
        return self._handles[name]

    async def client(self) -> Client:
        async def run(name: str, sql: str, *values: int) -> object:
            return _first_value(await (await self.database(name)).execute(for_sqlite(sql), values))

        return run

    async def replica_client(self) -> Client:
        """Return a session of the dedicated database, once its replica serves reads."""
        session = (await self.database(DEDICATED)).with_session()
        async with asyncio.timeout(_REPLICA_START_SECONDS):
            while (await session.prepare("SELECT 1").run()).meta.served_by_primary:  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.05)

        async def run(_: str, sql: str, *values: int) -> object:
            return _first_value(await session.execute(for_sqlite(sql), values))

        return run

    async def leave(self) -> None:
        """Do nothing, because `raylite.shutdown` closes the connections."""


def _first_value(result: raylite.Result) -> object:
    return result.rows[0][0] if result.rows else None


@contextmanager
def node_with_gateway(folder: Path) -> Generator[tuple[str, str]]:
    """Run the node. Yield the gateway's URL and an `admin` token."""
    raylite.init("local", data_dir=folder / "raylite", regions=["enam"])
    try:
        token = raylite.create_token("bench", "admin").token
        options = GatewayOptions("127.0.0.1", *free_ports(1), "")
        (base,) = background.run(gateway.ensure_gateways_running(options), seconds=None)
        yield base, token
    finally:
        raylite.shutdown()


@contextmanager
def node(folder: Path) -> Generator[tuple[Raylite, Raylite, D1]]:
    """Run the node. Yield its clients: in the cluster, by URL, and of D1's protocol."""
    with node_with_gateway(folder) as (base, token):
        yield (
            Raylite("raylite in the cluster"),
            Raylite("raylite by URL", f"{base}/db/", token),
            D1("raylite by D1's protocol", Raylite.flushed_by, f"{base}/d1/{{}}", token),
        )
