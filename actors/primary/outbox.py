"""The send queue of one follower or replica."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raylite.actors.core.entry_writer import NewlyWrittenChunk, WalChunk
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.window import RecentLogChunkWindow
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt
from raylite.runtime.platform import threads
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor
from raylite.runtime.platform.tasks import SpawnTaskCallback

_wal_chunk_read_executor = DaemonThreadPoolExecutor(2, "chunks")
"""The threads that read chunks from the WAL for replication.

Heartbeats queue behind these reads, so no file copy or export may use the threads.
"""
SendAppendCallback = Callable[[SendAppend, list[bytes]], None]
LogChunksUnavailableCallback = Callable[[str, int], None]


class SharedWalReads:
    """Reads the chunks of large entries from the WAL, once for all peers that need them at about the same time."""

    def __init__(self) -> None:
        self._reads_by_ordinal: dict[int, asyncio.Future[bytes]] = {}

    async def read(self, ordinal: int, chunk: WalChunk) -> bytes:
        """Return the encoded chunk. Raise `Corrupt` if a WAL restart has overwritten it."""
        reads = self._reads_by_ordinal
        if (read := reads.get(ordinal)) is None:
            loop = asyncio.get_running_loop()
            read = reads[ordinal] = loop.run_in_executor(_wal_chunk_read_executor, chunk.read_and_encode)
            if len(reads) > limits.MAX_SHARED_WAL_READS:
                del reads[next(iter(reads))]
        return await threads.await_thread_result(read)  # it borrows the WAL's descriptor

    def clear(self) -> None:
        """Free the chunks that were read."""
        self._reads_by_ordinal.clear()


class PeerOutbox:
    """Sends append messages to one follower or replica, in order. Its queue is almost always empty.

    Chunks that are not in memory are read off the event loop. `window` holds the leader's recent log chunks, all of
    them `NewlyWrittenChunk`s.
    """

    def __init__(
        self,
        window: RecentLogChunkWindow,
        send: SendAppendCallback,
        missing: LogChunksUnavailableCallback,
        spawn: SpawnTaskCallback,
        wal_reads: SharedWalReads,
    ) -> None:
        self._wal_reads = wal_reads
        self._recent_chunks = window
        self._send_append = send
        self._on_log_chunks_unavailable = missing
        self._spawn_task = spawn
        self._queued_appends: list[SendAppend] = []
        self.is_reading_wal = False

    def send_or_queue(self, ship: SendAppend) -> None:
        """Send an append message now, or queue it if its chunks must be read from disk or other messages wait."""
        if not self._queued_appends and (
            ship.first_chunk_ordinal >= self._recent_chunks.first_chunk_ordinal
            or ship.first_chunk_ordinal == ship.end_chunk_ordinal
        ):
            chunks = []
            for ordinal in range(ship.first_chunk_ordinal, ship.end_chunk_ordinal):
                made = self._recent_chunks.chunk_at_ordinal(ordinal)
                if not (
                    isinstance(made, NewlyWrittenChunk) and isinstance(made.encoded_bytes_or_wal_chunk, bytes)
                ):
                    break
                chunks.append(made.encoded_bytes_or_wal_chunk)
            else:
                self._send_append(ship, chunks)
                return
        self._queued_appends.append(ship)
        if not self.is_reading_wal:
            self.is_reading_wal = True
            self._spawn_task(self._send_queued_appends())

    def clear(self) -> None:
        """Drop the queued messages, because the connection was lost or the peer continues from another position."""
        self._queued_appends.clear()

    async def _send_queued_appends(self) -> None:
        while self._queued_appends:
            ship = self._queued_appends[0]
            chunks = await self._load_log_chunks_for_append(ship)
            if not self._queued_appends or self._queued_appends[0] is not ship:
                continue
            if chunks is None:
                self.clear()
                self._on_log_chunks_unavailable(ship.peer_id, ship.first_chunk_ordinal)
            else:
                self._queued_appends.pop(0)
                self._send_append(ship, chunks)
        self.is_reading_wal = False

    async def _load_log_chunks_for_append(self, ship: SendAppend) -> list[bytes] | None:
        """Return the encoded log chunks for an append message, from memory or from SQLite's WAL.

        Return None if the primary no longer keeps one of them, or a WAL restart has overwritten it.
        """
        chunks: list[bytes] = []
        for ordinal in range(ship.first_chunk_ordinal, ship.end_chunk_ordinal):
            if ordinal < self._recent_chunks.first_chunk_ordinal:
                return None
            made = self._recent_chunks.chunk_at_ordinal(ordinal)
            assert isinstance(made, NewlyWrittenChunk), "the window holds only this primary's chunks"
            source = made.encoded_bytes_or_wal_chunk
            if isinstance(source, WalChunk):
                try:
                    source = await self._wal_reads.read(ordinal, source)
                except Corrupt:
                    return None
            chunks.append(source)
        return chunks
