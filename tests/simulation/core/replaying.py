"""A starting primary replays the followers' log into its file, up to the first entry of its epoch."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.limits import RETRY_DELAY_SECONDS
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import decode_header, encoded_idempotency_records

if TYPE_CHECKING:
    from tests.simulation.core.primaries import Primary


class Replaying:
    """Reads the chunks up to `position` and writes them into the file. A doubtful file is emptied first."""

    def __init__(self, primary: Primary, position: Bookmark) -> None:
        self._primary, self._position = primary, position
        self._file = primary.directory.file
        self._reached = self._file.applied
        self._old_goal = self._file.goal
        self._keys = self._file.keys.copy()
        self._round = 0

    def start(self) -> None:
        """Begins; calls `Primary.replayed` at the end."""
        if self._old_goal is not None and self._old_goal.sequence > self._position.sequence:
            self._start_empty()
        self._go_on()

    def _start_empty(self) -> None:
        self._file.create_empty()
        self._reached, self._old_goal = self._file.applied, None
        self._keys = self._file.keys.copy()

    def _from_cold_storage(self) -> None:
        """Followers have compacted the next entries."""
        self._start_empty()
        self._primary.around.cold.restore(self._file, self._position)
        self._reached = self._file.applied
        self._keys = self._file.keys.copy()

    def _go_on(self) -> None:
        if self._reached.digest == self._position.digest and self._old_goal is None:
            self._file.reach(self._position, self._keys)
            self._primary.replayed()
            return
        if self._reached.sequence >= self._position.sequence:
            self._start_empty()
        if self._file.goal != self._position:
            self._primary.around.checkers.visible(self._position, f"the file of {self._primary.name}")
            self._file.goal = self._position
        self._read()

    def _read(self) -> None:
        self._round += 1
        leader = self._primary.core.leader
        agreeing = leader.followers_with_matching_log if leader else []
        if agreeing:
            source = agreeing[self._round % len(agreeing)]
            self._primary.outgoing.read(source, self._reached, partial(self._take, self._round))
        self._primary.after(RETRY_DELAY_SECONDS, partial(self._retry, self._round))

    def _retry(self, attempt: int) -> None:
        if attempt == self._round:
            self._read()

    def _take(self, attempt: int, reply: m.FollowerReply) -> None:
        if attempt != self._round:
            return
        self._round += 1
        match reply:
            case m.ReadChunksReply() if reply.chunks and reply.after_position == self._reached:
                self._write(reply)
            case m.PositionNotFound() if reply.log_base_position.sequence > self._reached.sequence:
                self._from_cold_storage()
            case m.ReadChunksReply() | m.PositionNotFound():
                self._start_empty()
            case _:
                pass
        self._go_on()

    def _write(self, reply: m.ReadChunksReply) -> None:
        for chunk, data in zip(
            self._primary.around.cores.describe(self._reached, reply.chunks), reply.chunks, strict=True
        ):
            self._file.write(data)
            self._keys.add_encoded_write_results(
                chunk.position.sequence, encoded_idempotency_records(decode_header(data)[0])
            )
            self._reached = chunk.position
            if self._old_goal is not None and chunk.is_last_in_entry and chunk.position == self._old_goal:
                self._old_goal = None
            if chunk.position == self._position:
                return
