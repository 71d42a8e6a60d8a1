"""dqlite: five voters on loopback with default settings, from Debian's `libdqlite0`.

Run as the main module, this file is one node. The client speaks version 1 of dqlite's wire protocol.
"""

from __future__ import annotations

import asyncio
import ctypes
import enum
import os
import socket
import struct
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncGenerator, Generator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext
from pathlib import Path
from typing import Any

from benchmarks.ports import free_ports
from benchmarks.workload import DEDICATED, TENANT, Client, for_sqlite, transfer_statements, two_accounts

LIBRARY = "libdqlite.so.0"
VOTERS = 5
_HEADER = struct.Struct("<IB3x")
_TIMEOUT_SECONDS = 30
_FAILURE = _VOTER = 0
_INTEGER, _TEXT = 1, 3
_PROTOCOL_VERSION = 1


class _Request(enum.IntEnum):
    OPEN = 3
    PREPARE = 4
    EXEC = 5
    QUERY = 6
    ADD = 12
    ASSIGN = 13


def _encode(field: int | str | bytes) -> bytes:
    if isinstance(field, str):
        return field.encode() + bytes(8 - len(field.encode()) % 8)
    return field.to_bytes(8, "little", signed=True) if isinstance(field, int) else field


def _first_value(rows: bytes) -> int | str | None:
    """Decode a result with one column of integers or text."""
    row = rows[8 + (rows.index(0, 8) - 8) // 8 * 8 + 8 :]  # the column count and the padded name precede it
    if row[0] == _INTEGER:
        return int.from_bytes(row[8:16], "little", signed=True)
    return row[8:].partition(b"\0")[0].decode() if row[0] == _TEXT else None


class _Connection:
    """A connection to the leader, for one caller at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self.writer = reader, writer
        self._statements: dict[str, bytes] = {}
        writer.write(_encode(_PROTOCOL_VERSION))

    async def run(self, sql: str, values: Sequence[int] = ()) -> int | str | None:
        if sql not in self._statements:
            self._statements[sql] = (await self.call(_Request.PREPARE, 0, sql))[:8]
        types = [bytes((len(values), *[_INTEGER] * len(values))).ljust(8, b"\0")] if values else []
        kind = _Request.QUERY if sql.startswith("SELECT") else _Request.EXEC
        response = await self.call(kind, self._statements[sql], *types, *values)
        return _first_value(response) if kind is _Request.QUERY else None

    async def call(self, kind: _Request, *fields: int | str | bytes) -> bytes:
        body = b"".join(map(_encode, fields))
        self.writer.write(_HEADER.pack(len(body) // 8, kind) + body)
        words, outcome = _HEADER.unpack(await self._reader.readexactly(_HEADER.size))
        response = await self._reader.readexactly(8 * words)
        if outcome == _FAILURE:
            raise RuntimeError(response[8:].rstrip(b"\0").decode())
        return response


class Dqlite:
    """Has a database for each tenant. Its writers queue in the client, because they would get SQLITE_BUSY."""

    name = "dqlite"
    flushed_by = f"3 of {VOTERS} voters"

    def __init__(self, ports: Sequence[int]) -> None:
        self._ports = ports
        self._idle: defaultdict[str, list[_Connection]] = defaultdict(list)
        self._write_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def create(self, names: Sequence[str]) -> None:
        await self._add_voters()
        for name in names:
            for sql in TENANT:
                await self._run(name, sql)

    async def client(self) -> Client:
        return self._run

    async def replica_client(self) -> None:
        """Return None, because only the leader serves queries."""

    async def transfer(self) -> None:
        """Run a transfer as an interactive transaction."""
        async with self._write_locks[DEDICATED], self._connection(DEDICATED) as connection:
            for sql, values in ("BEGIN", ()), *transfer_statements(*two_accounts()), ("COMMIT", ()):
                await connection.run(sql, values)

    async def leave(self) -> None:
        for connections in self._idle.values():
            for one in connections:
                one.writer.close()

    async def _run(self, name: str, sql: str, *values: int) -> object:
        turn = nullcontext() if sql.startswith("SELECT") else self._write_locks[name]
        async with turn, self._connection(name) as connection:
            return await connection.run(for_sqlite(sql), values)

    @asynccontextmanager
    async def _connection(self, name: str) -> AsyncGenerator[_Connection]:
        if self._idle[name]:
            connection = self._idle[name].pop()
        else:
            connection = _Connection(*await asyncio.open_connection("127.0.0.1", self._ports[0]))
            await connection.call(_Request.OPEN, name, 0, "")
        yield connection
        self._idle[name].append(connection)

    async def _add_voters(self) -> None:
        connection = _Connection(*await asyncio.open_connection("127.0.0.1", self._ports[0]))

        async def change_members(kind: _Request, *fields: int | str) -> None:
            while True:
                try:
                    await connection.call(kind, *fields)
                except RuntimeError:  # the election or the previous change is still in progress
                    await asyncio.sleep(0.1)
                else:
                    return

        async with asyncio.timeout(_TIMEOUT_SECONDS):
            for number, port in enumerate(self._ports[1:], 2):
                await change_members(_Request.ADD, number, f"127.0.0.1:{port}")
                await change_members(_Request.ASSIGN, number, _VOTER)
        connection.writer.close()


@contextmanager
def dqlite(folder: Path) -> Generator[Dqlite]:
    """Run the nodes. The first is the leader, and `Dqlite.create` adds the others to its cluster."""
    ports = free_ports(VOTERS)
    with ExitStack() as cleanup:
        for number, port in enumerate(ports, 1):
            (own := folder / f"dqlite-{number}").mkdir()
            command = [sys.executable, "-m", __name__, str(number), f"127.0.0.1:{port}", own]
            node = cleanup.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            cleanup.callback(node.kill)
            if node.stdout is None or not node.stdout.readline():
                raise RuntimeError(f"dqlite's node {number} did not start. It needs {LIBRARY}.")
        yield Dqlite(ports)


def _connect_without_delay(_context: int, address: bytes, descriptor: Any) -> int:
    """Connect one node to another with TCP_NODELAY, as dqlite's Go client does."""
    try:
        connection = socket.create_connection(("127.0.0.1", int(address.rpartition(b":")[2])))
    except OSError:
        return 1
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    descriptor[0] = connection.detach()
    return 0


def _run_node(number: int, address: bytes, folder: bytes) -> None:
    """Run a node until standard input closes."""
    library, node = ctypes.CDLL(LIBRARY), ctypes.c_void_p()
    signature = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p, ctypes.POINTER(ctypes.c_int))
    connect = signature(_connect_without_delay)
    status = library.dqlite_node_create(ctypes.c_uint64(number), address, folder, ctypes.byref(node))
    status = status or library.dqlite_node_set_bind_address(node, address)
    status = status or library.dqlite_node_set_connect_func(node, connect, None)
    if not (status or library.dqlite_node_start(node)):
        os.write(sys.stdout.fileno(), b"started\n")
        sys.stdin.read()
    os._exit(0)  # the library's thread is still running


if __name__ == "__main__":
    _run_node(int(sys.argv[1]), *map(os.fsencode, sys.argv[2:]))
