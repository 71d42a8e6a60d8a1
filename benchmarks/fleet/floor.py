"""The floor for many tenants: raylite's processes in minimal Python, with one message for all databases of a host.

A gateway forwards each statement to a host. The host runs all waiting statements on one thread, reads each commit's WAL
frames, and sends one message to each of five followers. A follower checks positions and digests, appends, and fsyncs.
The host responds at three of five. There are no tokens, limits, leases, idempotency keys, checkpoints, cold storage or
failures. Run `floor.py PORT` in an empty folder, and end its process group.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b
from typing import Any

import apsw
import msgspec
import uvicorn
import uvloop

FOLLOWERS = [f"follower-{number}" for number in range(5)]
WAL_HEADER_BYTES, FRAME_BYTES = 32, 24 + 4096
JOURNAL_BYTES = 256 << 20


def digest(previous: bytes, data: bytes) -> bytes:
    return blake2b(previous + data, digest_size=12).digest()


def encode(value: object) -> bytes:
    data = msgspec.msgpack.encode(value)
    return len(data).to_bytes(4) + data


async def messages(reader: asyncio.StreamReader) -> AsyncIterator[Any]:
    while True:
        yield msgspec.msgpack.decode(await reader.readexactly(int.from_bytes(await reader.readexactly(4))))


async def dial(path: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    async with asyncio.timeout(60):
        while True:
            try:
                return await asyncio.open_unix_connection(path)
            except OSError:
                await asyncio.sleep(0.1)


async def run_follower(name: str) -> None:
    journal = os.open(f"{name}.log", os.O_CREAT | os.O_WRONLY)
    os.posix_fallocate(journal, 0, JOURNAL_BYTES)
    logs: dict[str, tuple[int, bytes]] = {}

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async for number, entries in messages(reader):
            for database, position, claimed, pages in entries:
                last, previous = logs.get(database, (0, b""))
                assert (position, claimed) == (last + 1, digest(previous, pages))
                logs[database] = position, claimed
            os.write(journal, encode(entries))
            os.fdatasync(journal)
            writer.write(encode(number))

    await (await asyncio.start_unix_server(serve, name)).serve_forever()


class Database:
    """One tenant. `last_round` is the round that must commit before its results may leave."""

    def __init__(self, name: str) -> None:
        self.name, self.sql, self.digest = name, apsw.Connection(f"{name}.db"), b""
        self.sent_frames = self.frames = self.position = self.last_round = 0
        self.sql.execute(
            "PRAGMA journal_mode=wal; PRAGMA synchronous=off; PRAGMA wal_autocheckpoint=0; SELECT * FROM sqlite_schema"
        ).fetchall()
        self.sql.set_wal_hook(self._on_commit)
        self._wal = os.open(f"{name}.db-wal", os.O_RDONLY)

    def _on_commit(self, _connection: object, _name: str, frames: int) -> int:
        self.frames = frames
        return apsw.SQLITE_OK

    def take_entry(self) -> tuple[str, int, bytes, bytes]:
        size = (self.frames - self.sent_frames) * FRAME_BYTES
        pages = os.pread(self._wal, size, WAL_HEADER_BYTES + self.sent_frames * FRAME_BYTES)
        self.sent_frames, self.position, self.digest = (
            self.frames,
            self.position + 1,
            digest(self.digest, pages),
        )
        return self.name, self.position, self.digest, pages


class Host:
    """Runs the waiting statements of all tenants in rounds."""

    def __init__(self) -> None:
        self._databases: dict[str, Database] = {}
        self._requests: list[Any] = []
        self._has_work = asyncio.Event()
        self._acknowledged = [0] * len(FOLLOWERS)
        self._held: defaultdict[int, list[Any]] = defaultdict(list)

    async def run(self) -> None:
        followers, thread = [await dial(name) for name in FOLLOWERS], ThreadPoolExecutor(1)
        async with asyncio.TaskGroup() as tasks, await asyncio.start_unix_server(self._serve, "host"):
            for index, (reader, _) in enumerate(followers):
                tasks.create_task(self._watch(index, reader))
            for number in itertools.count(1):
                await self._has_work.wait()
                self._has_work.clear()
                requests, self._requests = self._requests, []
                entries, results = await asyncio.wrap_future(thread.submit(self._execute, requests, number))
                if entries:
                    data = encode((number, entries))
                    for _, writer in followers:
                        writer.write(data)
                for needed, result in results:
                    self._held[needed].append(result)
                self._release()

    def _execute(self, requests: list[Any], number: int) -> tuple[list[Any], list[Any]]:
        entries, results = [], []
        for key, name, sql, values in requests:
            database = self._databases.get(name) or self._databases.setdefault(name, Database(name))
            rows = database.sql.execute(sql, values).fetchall()
            if database.frames > database.sent_frames:
                entries.append(database.take_entry())
                database.last_round = number
            results.append((database.last_round, (key, rows)))
        return entries, results

    def _release(self) -> None:
        committed = sorted(self._acknowledged)[len(FOLLOWERS) // 2]
        if rounds := [one for one in self._held if one <= committed]:
            self._gateway.write(encode([result for one in rounds for result in self._held.pop(one)]))

    async def _watch(self, index: int, reader: asyncio.StreamReader) -> None:
        async for number in messages(reader):
            self._acknowledged[index] = number
            self._release()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._gateway = writer
        async for requests in messages(reader):
            self._requests += requests
            self._has_work.set()


async def run_gateway(port: int) -> None:
    (reader, writer), loop, keys = await dial("host"), asyncio.get_running_loop(), itertools.count()
    waiting: dict[int, asyncio.Future[Any]] = {}
    outbox: list[Any] = []

    def flush() -> None:
        writer.write(encode(outbox))
        outbox.clear()

    async def application(scope: Any, receive: Any, send: Any) -> None:
        statement = msgspec.json.decode((await receive())["body"])["requests"][0]["stmt"]
        if not outbox:
            loop.call_soon(flush)
        values = [int(one["value"]) for one in statement["args"]]
        outbox.append((key := next(keys), scope["path"].split("/")[2], statement["sql"], values))
        rows = waiting[key] = loop.create_future()
        result = {"rows": [[{"type": "text", "value": one} for one in row] for row in await rows]}
        response = {"type": "ok", "response": {"type": "execute", "result": result}}
        body = msgspec.json.encode({"baton": None, "results": [response]})
        await send(
            {
                "type": "http.response.start",
                "status": 200,
                "headers": [(b"content-length", b"%d" % len(body))],
            }
        )
        await send({"type": "http.response.body", "body": body})

    config = uvicorn.Config(application, port=port, lifespan="off", log_level="error", timeout_keep_alive=900)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(uvicorn.Server(config).serve())
        async for results in messages(reader):
            for key, rows in results:
                waiting.pop(key).set_result(rows)


if __name__ == "__main__":
    if (role := sys.argv[1]).isdigit():
        children = [subprocess.Popen([sys.executable, __file__, name]) for name in ("host", *FOLLOWERS)]
        uvloop.run(run_gateway(int(role)))
    else:
        uvloop.run(Host().run() if role == "host" else run_follower(role))
