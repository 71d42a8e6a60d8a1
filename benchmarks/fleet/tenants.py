"""The tenants' schema and statements, and the clients that send them. PostgreSQL has a table for each tenant."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence

import raylite
from benchmarks.peers import TEXT, Postgres
from benchmarks.tenants.fleet import for_each

CLIENTS = 32
ROWS = 500
DEDICATED = "one"
READ, WRITE = "SELECT v FROM {t} WHERE id = {p}", "UPDATE {t} SET n = n + 1 WHERE id = {p}"
_SET_UP = (
    "CREATE TABLE {t} (id INTEGER PRIMARY KEY, n INTEGER, v TEXT)",
    f"WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {ROWS}) "
    f"INSERT INTO {{t}} SELECT i, 0, '{TEXT}' FROM s",
)
_UNUSED_TABLE = (
    "CREATE TABLE m{n} (id INTEGER PRIMARY KEY, parent INTEGER REFERENCES t, name TEXT NOT NULL, "
    "state TEXT DEFAULT 'new', amount REAL, created TEXT, changed TEXT)",
    "CREATE INDEX m{n}_parent ON m{n} (parent)",
)

Client = Callable[..., Awaitable[object]]
"""Takes a tenant's name, a statement and its integer parameters."""


async def create_databases(names: Sequence[str], tables: int) -> None:
    """Create raylite's tenants, each with unused tables that give it the schema of a real application."""
    statements = [one.format(t="t") for one in _SET_UP]
    statements += [one.format(n=number) for number in range(tables) for one in _UNUSED_TABLE]

    async def create(name: str) -> None:
        placement = "dedicated" if name == DEDICATED else "shared"
        database = await raylite.connect_async(name, create=True, placement=placement)
        await database.batch([database.prepare(one) for one in statements])

    await for_each(names, 8, create)


async def create_tables(client: Client, names: Sequence[str]) -> None:
    """Create the tenants of another system."""
    for name in names:
        for sql in _SET_UP:
            await client(name, sql)


async def hrana_client(port: int, token: str = "") -> Client:
    """Return a minimal client of libSQL's protocol, so that its own CPU time hardly counts."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)

    async def run(name: str, sql: str, *values: int) -> None:
        arguments = [{"type": "integer", "value": str(one)} for one in values]
        execute = {"type": "execute", "stmt": {"sql": sql.format(t="t", p="?"), "args": arguments}}
        body = json.dumps({"baton": None, "requests": [execute, {"type": "close"}]})
        writer.write(
            f"POST /db/{name}/v2/pipeline HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {token}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        head = await reader.readuntil(b"\r\n\r\n")
        reply = await reader.readexactly(int(head.lower().split(b"content-length:")[1].split()[0]))
        if not head.startswith(b"HTTP/1.1 200") or b'"error"' in reply:
            raise RuntimeError(reply.decode())

    return run


async def python_client(names: Sequence[str], url_prefix: str = "", token: str | None = None) -> Client:
    """Return raylite's own client, in the cluster or by URL. Without a session, it reads at the primary."""
    handles = {name: await raylite.connect_async(url_prefix + name, token=token) for name in names}
    return lambda name, sql, *values: handles[name].execute(sql.format(t="t", p="?"), values)


async def postgres_client(peer: Postgres) -> Client:
    connection = await peer.connect(statement_cache_size=20_000)
    return lambda name, sql, *values: connection.fetch(sql.format(t=name, p="$1"), *values)
