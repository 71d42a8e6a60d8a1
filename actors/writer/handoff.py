"""Passes new log chunks from the writer's thread to the event loop, with backpressure from the quorum."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from raylite.actors.core.entry_writer import NewlyWrittenChunk
from raylite.actors.core.leader import Leader
from raylite.protocol import limits
from raylite.runtime.platform import machine


class LogChunkHandoffQueue:
    """A queue that carries chunks (parts of log entries) from the writer's thread to the event loop.

    It blocks the writer while too many chunks await a quorum. The loop takes the chunks, for replication,
    before it handles the results of the queries that created them.
    """

    def __init__(self, deliver: Callable[[Sequence[NewlyWrittenChunk]], None]) -> None:
        self._on_new_chunks = deliver
        self._is_closed = False
        self._pending_chunks: deque[Sequence[NewlyWrittenChunk]] = deque()
        self._put_allowed = machine.current_machine.new_threading_event()
        self._put_allowed.set()

    @property
    def would_block(self) -> bool:
        """Whether adding chunks would block the writer's thread, because too many chunks await a quorum."""
        return not self._put_allowed.is_set()

    def put(self, chunks: Sequence[NewlyWrittenChunk]) -> None:
        """Queue new log chunks for the event loop. Blocks the writer's thread while too many await a quorum."""
        if not self._is_closed:
            self._pending_chunks.append(chunks)
            if not self._put_allowed.is_set():
                self._put_allowed.wait(limits.CONFIRM_SECONDS)

    def update_backpressure(self, leader: Leader | None) -> None:
        """Make `put` block while too many chunks await a quorum, and unblock it otherwise.

        A script or a large transaction can create chunks faster than they commit.
        """
        if (
            leader
            and not self._is_closed
            and leader.chunk_window.end_chunk_ordinal - leader.commit_index.quorum_acked_chunk_ordinal
            > limits.MAX_UNCOMMITTED_LOG_CHUNKS
        ):
            self._put_allowed.clear()
        elif not self._put_allowed.is_set():
            self._put_allowed.set()

    def flush(self) -> None:
        """Pass the queued chunks to the `deliver` callback, on the event loop.

        While `put` is blocked, the callback is called even if no chunk is queued.
        """
        chunks: list[NewlyWrittenChunk] = []
        while self._pending_chunks:
            chunks += self._pending_chunks.popleft()
        if (chunks or not self._put_allowed.is_set()) and not self._is_closed:
            self._on_new_chunks(chunks)

    def close(self) -> None:
        """Stop passing log chunks on for replication, and unblock the writer's thread.

        Queued and later chunks are discarded, because clients were told that those writes were not applied.
        """
        self._is_closed = True
        self._put_allowed.set()  # nothing more will be committed, and `stop` waits for the thread
