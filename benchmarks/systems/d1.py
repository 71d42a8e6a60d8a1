"""A client of the protocol of D1's binding, and the D1 that workerd has for local development."""

from __future__ import annotations

import sys
from collections.abc import Generator, Sequence
from contextlib import contextmanager

import aiohttp
import msgspec
from tests.compat.d1_corpus.record import DATABASE, PORT, reference
from tests.compat.d1_corpus.request import Request, batch, rows
from tests.support.source import ROOT

from benchmarks.workload import DEDICATED, TENANT, Client, for_sqlite, transfer_statements, two_accounts

WORKERD = ROOT / "tests/compat/clients/node_modules/@cloudflare/workerd-linux-64/bin/workerd"


class D1:
    """`url` may contain `{}` for a database's name. workerd takes that name from a header."""

    def __init__(self, name: str, flushed_by: str, url: str, token: str = "") -> None:
        self.name, self.flushed_by, self._url, self._token = name, flushed_by, url, token
        self._session: aiohttp.ClientSession | None = None

    async def create(self, names: Sequence[str]) -> None:
        for name in names:
            await self._send(name, batch(*map(for_sqlite, TENANT)))

    async def client(self) -> Client:
        return lambda name, sql, *values: self._send(name, rows(for_sqlite(sql), *values))

    async def replica_client(self) -> None:
        """Return None, because this client uses no sessions."""

    async def transfer(self) -> None:
        """Run a transfer as one batch. D1 has no interactive transactions."""
        statements = transfer_statements(*two_accounts())
        await self._send(DEDICATED, batch(*((sql, *values) for sql, values in statements)))

    async def leave(self) -> None:
        if self._session is not None:
            await self._session.close()

    async def _send(self, name: str, request: Request) -> object:
        self._session = self._session or aiohttp.ClientSession()
        url, headers = self._url.format(name) + request.target, {DATABASE: name}
        headers |= {"authorization": f"Bearer {self._token}"} if self._token else {}
        async with self._session.post(url, json=request.body, headers=headers) as response:
            body = msgspec.json.decode(await response.read())
        results = body if isinstance(body, list) else [body]
        if not all(one["success"] for one in results):
            raise RuntimeError(body)
        return next((row[0] for row in results[0]["results"]["rows"]), None)


@contextmanager
def workerd(names: Sequence[str]) -> Generator[D1]:
    """Run workerd with these databases."""
    if not WORKERD.exists():
        sys.exit(
            "workerd is missing. Run `npm install --prefix tests/compat/clients --no-save --ignore-scripts`."
        )
    with reference(WORKERD, names):
        yield D1("D1 in workerd", "Its only copy", f"http://127.0.0.1:{PORT}")
