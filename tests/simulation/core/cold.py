"""Cold storage as the primaries of one database fill it, and restores from it. No fault affects it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from tests.simulation.core.copies import DatabaseFile

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import Chunk, decode_header, encoded_idempotency_records

if TYPE_CHECKING:
    from tests.simulation.core.primaries import Primary

SHARE = 0.7
"""Of all runs, so many have cold storage."""
LONGEST_SECONDS = 0.8


class Cold:
    """The archived log: complete committed entries up to `held`. Followers were asked to compact up to `compacted`."""

    def __init__(self, start: Bookmark, seed: int) -> None:
        self.held = self.compacted = start
        self.random = Random(f"cold storage {seed}")
        self.used = self.random.random() < SHARE
        self._chunks: list[tuple[Chunk, bytes]] = []

    def put(self, after: Bookmark, chunks: Sequence[tuple[Chunk, bytes]]) -> None:
        """Takes what follows `after`, unless another primary was first."""
        while chunks and not chunks[-1][0].is_last_in_entry:
            chunks = chunks[:-1]
        if after == self.held and chunks:
            self._chunks += chunks
            self.held = chunks[-1][0].position

    def restore(self, file: DatabaseFile, until: Bookmark | None = None) -> None:
        """Rebuild a lagging file at the newest archived entry that is not later than `until`."""
        if file.applied.sequence >= self.held.sequence:
            return
        file.create_empty()
        keys = file.keys.copy()
        for chunk, encoded in self._chunks:
            if until is not None and chunk.position.sequence > until.sequence:
                break
            file.write(encoded)
            keys.add_encoded_write_results(
                chunk.position.sequence, encoded_idempotency_records(decode_header(encoded)[0])
            )
            if chunk.is_last_in_entry:
                file.reach(chunk.position, keys)


class Archiving:
    """One primary's uploads. It periodically reads committed entries, archives them and asks followers to compact."""

    def __init__(self, primary: Primary, cold: Cold) -> None:
        self._primary, self._cold = primary, cold
        if cold.used:
            self._again()

    def _again(self) -> None:
        self._primary.after(LONGEST_SECONDS * self._cold.random.random(), self._read)

    def _read(self) -> None:
        leader = self._primary.core.leader
        assert leader is not None, "it begins once the primary is open"
        if leader.followers_with_matching_log:
            source = self._cold.random.choice(leader.followers_with_matching_log)
            take = partial(self._take, leader.chunk_window.start_position)
            self._primary.outgoing.read(source, self._cold.held, take)
        self._again()

    def _take(self, agreed: Bookmark, reply: m.FollowerReply) -> None:
        primary, leader = self._primary, self._primary.core.leader
        if not isinstance(reply, m.ReadChunksReply) or leader is None:
            return
        chunks = primary.around.cores.describe(reply.after_position, reply.chunks)
        committed = [
            (chunk, encoded)
            for chunk, encoded in zip(chunks, reply.chunks, strict=True)
            if leader.is_position_committed(chunk.position, agreed)
        ]
        self._cold.put(reply.after_position, committed)
        primary.after(0.1 * self._cold.random.random(), partial(self._compact, self._cold.held))

    def _compact(self, held: Bookmark) -> None:
        self._cold.compacted = max(held, self._cold.compacted, key=lambda position: position.sequence)
        for member in self._primary.core.followers_to_connect:
            self._primary.outgoing.compact(member, held)
