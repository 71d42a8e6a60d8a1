"""dqlite as a peer: five voters on loopback with default settings, from Debian's `libdqlite0`.

Run as a script, this file is one node. The client speaks version 1 of dqlite's wire protocol.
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
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

LIBRARY = "libdqlite.so.0"
_HEADER = struct.Struct("<IB3x")
_TIMEOUT_SECONDS = 30
_FAILURE = _VOTER = 0
_ONE_TEXT_PARAMETER = bytes((1, 3, 0, 0, 0, 0, 0, 0))


class _Request(enum.IntEnum):
    OPEN = 3
    PREPARE = 4
    EXEC = 5
    QUERY = 6
    EXEC_SQL = 8
    ADD = 12
    ASSIGN = 13


def _encode(field: int | str | bytes) -> bytes:
    if isinstance(field, str):
        return field.encode() + bytes(8 - len(field.encode()) % 8)
    return field.to_bytes(8, "little") if isinstance(field, int) else field


def is_installed() -> bool:
    try:
        ctypes.CDLL(LIBRARY)
    except OSError:
        return False
    return True


class Dqlite:
    """Implements `Peer`. All callers share one connection, because concurrent writers would get SQLITE_BUSY."""

    name = "dqlite"
    setup = "flushed by 3 of 5 voters"

    def __init__(self, folder: Path, ports: Sequence[int], text: str) -> None:
        self.folder, self._ports, self._text = folder, ports, text
        self._nodes: list[subprocess.Popen[bytes]] = []
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._lock = asyncio.Lock()

    def start(self) -> None:
        for number, port in enumerate(self._ports, 1):
            (folder := self.folder / str(number)).mkdir()
            command = [sys.executable, "-P", __file__, str(number), f"127.0.0.1:{port}"]
            node = subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self._nodes.append(node)
            if node.stdout is None or not node.stdout.readline():
                raise RuntimeError(f"dqlite's node {number} did not start")

    def stop(self) -> None:
        for node in self._nodes:
            node.kill()
            node.communicate()

    async def writer(self) -> Callable[[], Awaitable[object]]:
        statement = await self._prepare("INSERT INTO t VALUES (1, ?)")
        return partial(self._call, _Request.EXEC, statement, _ONE_TEXT_PARAMETER, self._text)

    async def primary_reader(self) -> Callable[[], Awaitable[object]]:
        return partial(self._call, _Request.QUERY, await self._prepare("SELECT * FROM t WHERE rowid = 1"))

    async def reader(self) -> None:
        """Return None, because only the leader serves queries."""

    counter = transactor = reader

    async def leave(self) -> None:
        if self._streams is not None:
            self._streams[1].close()

    async def _prepare(self, sql: str) -> bytes:
        if self._streams is None:
            self._streams = await asyncio.open_connection("127.0.0.1", self._ports[0])
            self._streams[1].write(_encode(1))
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                for number, port in enumerate(self._ports[1:], 2):
                    await self._change_members(_Request.ADD, number, f"127.0.0.1:{port}")
                    await self._change_members(_Request.ASSIGN, number, _VOTER)
                await self._call(_Request.OPEN, "bench", 0, "")
                await self._call(_Request.EXEC_SQL, 0, "CREATE TABLE t (a INTEGER, b TEXT)")
        return (await self._call(_Request.PREPARE, 0, sql))[:8]

    async def _change_members(self, kind: _Request, *fields: int | str) -> None:
        while True:
            try:
                await self._call(kind, *fields)
            except RuntimeError:  # the election or the previous change is still in progress
                await asyncio.sleep(0.1)
            else:
                return

    async def _call(self, kind: _Request, *fields: int | str | bytes) -> bytes:
        assert self._streams is not None, "`_prepare` has connected"
        (reader, writer), body = self._streams, b"".join(map(_encode, fields))
        async with self._lock:
            writer.write(_HEADER.pack(len(body) // 8, kind) + body)
            words, outcome = _HEADER.unpack(await reader.readexactly(_HEADER.size))
            response = await reader.readexactly(8 * words)
        if outcome == _FAILURE:
            raise RuntimeError(response[8:].rstrip(b"\0").decode())
        return response


def _connect_without_delay(_context: int, address: bytes, descriptor: Any) -> int:
    """Connect one node to another with TCP_NODELAY, as dqlite's Go client does."""
    try:
        connection = socket.create_connection(("127.0.0.1", int(address.rpartition(b":")[2])))
    except OSError:
        return 1
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    descriptor[0] = connection.detach()
    return 0


def _run_node(number: int, address: bytes) -> None:
    """Run a node in the working directory until standard input closes."""
    library, node = ctypes.CDLL(LIBRARY), ctypes.c_void_p()
    signature = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p, ctypes.POINTER(ctypes.c_int))
    connect = signature(_connect_without_delay)
    status = library.dqlite_node_create(ctypes.c_uint64(number), address, os.getcwdb(), ctypes.byref(node))
    status = status or library.dqlite_node_set_bind_address(node, address)
    status = status or library.dqlite_node_set_connect_func(node, connect, None)
    if not (status or library.dqlite_node_start(node)):
        os.write(sys.stdout.fileno(), b"started\n")
        sys.stdin.read()
    os._exit(0)  # the library's thread is still running


if __name__ == "__main__":
    _run_node(int(sys.argv[1]), sys.argv[2].encode())
