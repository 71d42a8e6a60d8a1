"""A client of the HTTP application over a whole system in one process, as an ASGI server would call it."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, MutableMapping
from pathlib import Path
from typing import Any, cast

import msgspec
from starlette.types import ASGIApp
from tests.support.cold_system import ColdSystem
from tests.support.driver import Driver
from tests.support.local_system import LocalSystem

from raylite.client.database import AsyncDatabase
from raylite.gateway.http.application import application
from raylite.gateway.http.gate import AdmissionMiddleware
from raylite.gateway.http.ports import AllowAllAuthorizer, Authorizer, Leave, TargetDatabase
from raylite.policies.placement.location import LocationRequest, describe_entry
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseEntry, DatabasePage
from raylite.protocol.errors import DatabaseExists, DatabaseNotFound, NotAllowed, QueryNotFound
from raylite.protocol.patterns import name_matches_glob
from raylite.protocol.tokens import Scope
from raylite.router.query.router import Router

CREATED_US = 1_700_000_000_000_000

Message = MutableMapping[str, Any]


class LocalDatabases:
    """`Databases` and `DatabaseManager` of a local system: its shop, and those that are made.

    opening: what `open` waits for.
    """

    def __init__(self, system: LocalSystem) -> None:
        self._system = system
        self._entries = {"shop": _entry("shop", system.database_id, "auto")}
        self.drivers = {"shop": Driver(system)}
        self._routers: dict[str, Router] = {}
        self.opening: asyncio.Event | None = None
        self.deleted: list[DatabaseEntry] = []

    async def find_query_target(self, name: str) -> TargetDatabase:
        entry = await self.lookup(name)
        driver = self.drivers[entry.name]
        router = self._routers.setdefault(entry.name, Router(entry.name, "weur", driver, driver))
        return TargetDatabase(router, entry.database_id)

    @property
    def admin(self):
        return self

    async def send(self, operation):
        name = operation.database
        match operation:
            case ops.CreateDatabase():
                where = LocationRequest(
                    operation.durability, operation.allowed_regions, operation.jurisdiction
                )
                return self.describe(
                    await self.create(operation.name, operation.location_hint, operation.replication, where)
                )
            case ops.ListDatabases(pattern, _, limit, offset):
                found = [
                    one for name, one in sorted(self._entries.items()) if name_matches_glob(name, pattern)
                ]
                return DatabasePage(tuple(map(self.describe, found[offset : offset + limit])), len(found))
            case ops.ListSizes():
                sizes = [ops.DatabaseSize(name, "enam", False, None, None) for name in self._entries]
                return ops.SizePage(tuple(sizes), len(sizes))
            case ops.ListQueries():
                return ops.RunningQueries([])
            case ops.CancelQuery(number):
                raise QueryNotFound(f"{number:x}")
            case ops.ListTokens():
                return []
            case ops.ListDeletedDatabases():
                return ops.DeletedPage(())
            case ops.CreateToken() | ops.RevokeToken() | ops.RenameDatabase() | ops.EraseDatabase():
                raise NotAllowed(operation.rule.what, "This system has no catalogue.")
            case ops.SetReadReplication(mode):
                self._entries[name] = msgspec.structs.replace(self._entries[name], replication=mode)
                return self.describe(self._entries[name])
            case ops.DeleteDatabase():
                return await self.delete(name)
            case ops.UndeleteDatabase(new_name):
                return self.describe(await self.undelete(name, new_name))
        return await self.drivers[name].send(operation)

    def describe(self, entry):
        return describe_entry(entry, self._system.settings)

    async def read_usage(self, queries):
        return [[] for _ in queries]

    def check_may_spool(self, entry):
        assert not entry.allowed_regions

    async def create(self, name: str, location_hint: str, replication: str, where=None) -> DatabaseEntry:
        if where:
            where.resolve(self._system.settings)
        if name in self._entries:
            raise DatabaseExists(name)
        entry = _entry(name, secrets.token_hex(16), replication, location_hint or "enam")
        await self._system.start_another(entry, lambda entry, members: None)
        self.drivers[name] = Driver(self._system, "weur", name, entry.database_id)
        self._entries[name] = entry
        return entry

    async def lookup(self, name: str) -> DatabaseEntry:
        for entry in self._entries.values():
            if name in (entry.name, entry.database_id):
                return entry
        raise DatabaseNotFound(name)

    async def open(self, name: str) -> AsyncDatabase:
        driver = self.drivers[(await self.lookup(name)).name]
        if self.opening is not None:
            await self.opening.wait()
        return driver.database()

    async def delete(self, name: str) -> None:
        entry = self._entries.pop((await self.lookup(name)).name)
        self.deleted.append(entry)
        await self._system.end(f"primary:{entry.name}")
        await self.drivers.pop(entry.name).close()

    async def undelete(self, name: str, new_name: str) -> DatabaseEntry:
        entry = next((one for one in self.deleted if name in (one.name, one.database_id)), None)
        return await (self.lookup(name) if entry is None else self.create(new_name or entry.name, "", "auto"))

    async def close(self) -> None:
        for driver in self.drivers.values():
            await driver.close()


class OneToken:
    """Lets the bearer of `secret` do what its scopes say, with databases that it may use."""

    def __init__(self, *scopes: Scope, databases: tuple[str, ...] = ()) -> None:
        self._scopes, self._databases = scopes, databases

    async def check(self, token: str, scope: Scope, database: str) -> Leave | None:
        known = not self._databases or database in self._databases
        may = any(one.includes(scope) for one in self._scopes)
        return Leave(database) if token == "secret" and may and known else None

    async def who(self, token: str) -> str:
        return "ada" if token == "secret" else ""


class Response(msgspec.Struct):
    """content: decoded if it is JSON, else bytes."""

    status: int
    headers: dict[str, str]
    content: Any


class Client:
    """Sends requests to the application as an ASGI server would."""

    def __init__(self, system: LocalSystem, authorizer: Authorizer) -> None:
        self.databases, self.system = LocalDatabases(system), system
        self.spool = system.directory / "spool"
        self.application = application(self.databases, authorizer, self.databases, self.spool)
        self.gate = AdmissionMiddleware(self.application, authorizer)
        self._life = self.application.router.lifespan_context(self.application)

    async def send(self, method: str, url: str, body: object = b"", **headers: str) -> Response:
        path, _, query = url.removeprefix("http://d1").partition("?")
        given = [(name.replace("_", "-").encode(), text.encode()) for name, text in headers.items()]
        host = [] if "host" in headers else [(b"host", b"d1")]
        scope = {
            "type": "http", "asgi": {"version": "3.0"}, "http_version": "1.1", "method": method, "scheme": "http",
            "path": path, "raw_path": path.encode(), "query_string": query.encode(), "root_path": "",
            "headers": [*host, *given], "server": ("d1", 80),
        }  # fmt: skip
        return await exchange(self.gate, scope, _parts(body))

    async def post(self, url: str, body: object, **headers: str) -> Response:
        return await self.send("POST", url, body, **headers)

    async def begin(self) -> None:
        await self._life.__aenter__()

    async def leave(self) -> None:
        """The application's lifespan ends; again does nothing."""
        await self._life.__aexit__(None, None, None)

    async def end(self) -> None:
        await self.leave()
        await self.databases.close()


async def exchange(application: ASGIApp, scope: Message, parts: AsyncIterator[bytes]) -> Response:
    """Sends a request whose body comes in parts; the application may wait for the end of the connection, too."""
    sent: list[Message] = []
    received, ended = False, asyncio.Event()

    async def receive() -> Message:
        nonlocal received
        if received:
            await ended.wait()
            return {"type": "http.disconnect"}
        part = await anext(parts, None)
        received = part is None
        return {"type": "http.request", "body": part or b"", "more_body": not received}

    async def send(message: Message) -> None:
        sent.append(message)
        is_endless = any(value.startswith(b"text/event-stream") for _, value in sent[0]["headers"])
        if is_endless or (message["type"] == "http.response.body" and not message.get("more_body", False)):
            ended.set()

    await application(scope, receive, send)
    found = {name.decode(): text.decode() for name, text in sent[0]["headers"]}
    content = b"".join(one.get("body", b"") for one in sent[1:])
    is_json = found.get("content-type", "").startswith("application/json")
    return Response(sent[0]["status"], found, msgspec.json.decode(content) if is_json else content)


async def _parts(body: object) -> AsyncIterator[bytes]:
    """What is given in parts comes so; other bytes at once, all else as JSON."""
    if isinstance(body, AsyncIterator):
        async for part in cast("AsyncIterator[bytes]", body):
            yield part
    else:
        yield body if isinstance(body, bytes) else msgspec.json.encode(body)


def served(
    directory: Path,
    case: Callable[[Client], Awaitable[None]],
    authorizer: Authorizer | None = None,
    kind: type[LocalSystem] = LocalSystem,
    database_id: str = "0123456789abcdef" * 2,
) -> None:
    """Runs a case with the application over a system that has one primary."""

    async def main() -> None:
        system = kind(directory)
        system.database_id = database_id
        if isinstance(system, ColdSystem):
            system.claim()
        await system.start()
        client = Client(system, authorizer or AllowAllAuthorizer())
        try:
            system.start_primary()
            await client.begin()
            await case(client)
        finally:
            await client.end()
            await system.stop()

    asyncio.run(main())


def _entry(name: str, database_id: str, replication: str, region: str = "enam") -> DatabaseEntry:
    return DatabaseEntry(database_id, name, None, region, (), replication, CREATED_US)
