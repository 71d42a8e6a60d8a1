"""The send queue of one follower or replica."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from raylite.actors.core.chunk import describe
from raylite.actors.core.entry_writer import NewChunk, WalChunk
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.window import ChunkWindow
from raylite.actors.platform import threads
from raylite.actors.platform.executor import DaemonExecutor
from raylite.actors.service.service import SpawnTask
from raylite.policies.errors import Corrupt

_chunk_read_executor = DaemonExecutor(2, "chunks")
"""The threads that read chunks from the WAL for replication.

Heartbeats queue behind these reads, so no file copy or export may use the threads.
"""
Send = Callable[[SendAppend, list[bytes]], None]
OnChunksMissing = Callable[[str, int], None]


class PeerOutbox:
    """Sends append messages to one follower or replica, in order. Its queue is almost always empty.

    Chunks that are not in memory are read off the event loop. `window` is the leader's, and holds only `NewChunk`s.
    """

    def __init__(self, window: ChunkWindow, send: Send, missing: OnChunksMissing, spawn: SpawnTask) -> None:
        self._window, self._send, self._missing, self._spawn = window, send, missing, spawn
        self._waiting: deque[SendAppend] = deque()
        self._is_draining = False

    def send_or_queue(self, ship: SendAppend) -> None:
        """Send an append message now, or queue it if its chunks must be read from disk or other messages wait."""
        if not self._waiting and (ship.first >= self._window.first or ship.first == ship.end):
            made = self._window.run(ship.first, ship.end)
            chunks = [
                one.source for one in made if isinstance(one, NewChunk) and isinstance(one.source, bytes)
            ]
            if len(chunks) == len(made):
                self._send(ship, chunks)
                return
        self._waiting.append(ship)
        if not self._is_draining:
            self._is_draining = True
            self._spawn(self._drain())

    def clear(self) -> None:
        """Drop the queued messages, because the connection was lost or the peer continues from another position."""
        self._waiting.clear()

    async def _drain(self) -> None:
        while self._waiting:
            ship = self._waiting[0]
            chunks = await self._load(ship)
            if not self._waiting or self._waiting[0] is not ship:
                continue
            if chunks is None:
                self.clear()
                self._missing(ship.peer, ship.first)
            else:
                self._waiting.popleft()
                self._send(ship, chunks)
        self._is_draining = False

    async def _load(self, ship: SendAppend) -> list[bytes] | None:
        """Load the message's chunks. Return None if a chunk has left the replication window or its WAL restarted."""
        chunks: list[bytes] = []
        for ordinal in range(ship.first, ship.end):
            if ordinal < self._window.first:
                return None
            made, before = self._window.chunk(ordinal), self._window.position(ordinal)
            assert isinstance(made, NewChunk), "the window holds only this primary's chunks"
            source = made.source
            if isinstance(source, WalChunk):
                try:
                    loading = asyncio.get_running_loop().run_in_executor(_chunk_read_executor, source.load)
                    source = await threads.join(loading)  # it borrows the WAL's descriptor
                    if describe(before, source).position != made.position:
                        return None
                except Corrupt:
                    return None
            chunks.append(source)
        return chunks
