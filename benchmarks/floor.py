"""The floor: the least that raylite's kind of write can cost in Python.

A primary inserts a row with APSW, and sends the WAL's new frames to five followers and a replica. Each checks a running
digest and writes the frames, and a follower also fsyncs them. There are no epochs, leases, retries or group commits.
Run as a script, this file is that whole system.
"""

from __future__ import annotations

import asyncio
import os
import select
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from hashlib import blake2b
from pathlib import Path

import apsw

_FOLLOWERS, _QUORUM = 5, 3
_DIGEST_BYTES, _PAGE_BYTES, _WAL_HEADER_BYTES = 12, 4096, 32
_FRAME_BYTES = 24 + _PAGE_BYTES
_MESSAGE_BYTES, _JOURNAL_BYTES = 64 << 10, 16 << 20
_CHECKPOINT_FRAMES = 1000


def _message_sockets() -> tuple[socket.socket, socket.socket]:
    return socket.socketpair(type=socket.SOCK_SEQPACKET)


class Floor:
    """Implements `Peer`, for writes only. All callers share one connection."""

    name = "Python floor"
    setup = f"flushed by {_QUORUM} of {_FOLLOWERS} followers, without any handling of failures"

    def __init__(self, folder: Path, text: str) -> None:
        self.folder, self._row, self._lock = folder, text.encode(), asyncio.Lock()
        self._socket, self._primary_socket = _message_sockets()
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self._primary_socket as theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__], cwd=self.folder, stdin=theirs.fileno()
            )
        self._socket.setblocking(False)

    def stop(self) -> None:
        self._socket.close()
        if self._process is not None:
            self._process.wait(30)

    async def writer(self) -> Callable[[], Awaitable[object]]:
        return self._write

    async def reader(self) -> None:
        """Return None, because the floor only writes."""

    primary_reader = counter = transactor = leave = reader

    async def _write(self) -> None:
        async with self._lock:
            self._socket.send(self._row)
            if not await asyncio.get_running_loop().sock_recv(self._socket, _DIGEST_BYTES):
                raise ConnectionError("the floor's primary has exited")


def _store_entries(primary: socket.socket, path: str, *, is_follower: bool) -> None:
    file, offset, digest = os.open(path, os.O_WRONLY | os.O_CREAT), 0, b""
    for _ in range(_JOURNAL_BYTES // _PAGE_BYTES):  # overwriting needs a cheaper fsync than appending
        os.write(file, bytes(_PAGE_BYTES))
    os.fsync(file)
    while message := primary.recv(_MESSAGE_BYTES):
        digest = blake2b(digest + message[_DIGEST_BYTES:], digest_size=_DIGEST_BYTES).digest()
        if not message.startswith(digest):
            raise ValueError("the digest does not match")
        offset = (offset + os.pwrite(file, message, offset)) % (_JOURNAL_BYTES - _MESSAGE_BYTES)
        if is_follower:
            os.fdatasync(file)
            primary.send(digest)


def _serve_writes(client: socket.socket, followers: list[socket.socket], replica: socket.socket) -> None:
    database, digest, sent_frames, frames = apsw.Connection("database"), b"", 0, 0

    def on_commit(_connection: apsw.Connection, _name: str, count: int) -> int:
        nonlocal frames
        frames = count
        return apsw.SQLITE_OK

    database.execute("PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF; CREATE TABLE t (a, b)").fetchall()
    database.set_wal_hook(on_commit)
    wal = os.open("database-wal", os.O_RDONLY)
    while row := client.recv(_MESSAGE_BYTES):
        database.execute("INSERT INTO t VALUES (1, ?)", (row.decode(),))
        entry = os.pread(
            wal, (frames - sent_frames) * _FRAME_BYTES, _WAL_HEADER_BYTES + sent_frames * _FRAME_BYTES
        )
        digest, sent_frames, acks = blake2b(digest + entry, digest_size=_DIGEST_BYTES).digest(), frames, 0
        for follower in followers:
            follower.send(digest + entry)
        while acks < _QUORUM:
            acks += sum(one.recv(_DIGEST_BYTES) == digest for one in select.select(followers, [], [])[0])
        client.send(digest)
        replica.send(digest + entry)
        if frames >= _CHECKPOINT_FRAMES:
            database.wal_checkpoint()
            sent_frames = 0


def _run_system() -> None:
    peers: list[socket.socket] = []
    for number in range(_FOLLOWERS + 1):
        ours, theirs = _message_sockets()
        peers.append(ours)
        if os.fork() == 0:
            for inherited in peers:
                inherited.close()
            try:
                _store_entries(theirs, f"journal-{number}", is_follower=number < _FOLLOWERS)
            finally:
                os._exit(0)
        theirs.close()
    _serve_writes(socket.socket(fileno=sys.stdin.fileno()), peers[:-1], peers[-1])


if __name__ == "__main__":
    _run_system()
