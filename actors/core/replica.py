"""A replica's part in one database: hold what arrives, show what is confirmed (docs/internals/protocol.md)."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raylite.actors.core import messages as m
from raylite.actors.core.chunk import Chunk, check_end, count_same, describe_all
from raylite.actors.core.history import History
from raylite.policies.bookmark import Bookmark


class Write(msgspec.Struct, frozen=True):
    """Put these pieces behind what is written; readers do not see them yet."""

    chunks: Sequence[Chunk]
    encoded: Sequence[bytes]


class Truncate(msgspec.Struct, frozen=True):
    """Take back everything behind `position`; readers have not seen it."""

    position: Bookmark


class Publish(msgspec.Struct, frozen=True):
    """Show everything up to this entry. committed_us: the leader's clock when it was confirmed, 0 if unknown."""

    position: Bookmark
    committed_us: int


class Rebuild(msgspec.Struct, frozen=True):
    """What was shown is not in the leader's log: begin anew with an empty copy."""

    reason: str


class Answer(msgspec.Struct, frozen=True):
    """Answer the leader."""

    message: m.FromFollower


Effect = Write | Truncate | Publish | Rebuild | Answer


class ReplicaLog:
    """One copy.

    Invariants: `published` never falls and is confirmed; `held` is what is written behind it, each piece following
    the one before; only entries of which this very digest was confirmed are published.
    """

    describe = staticmethod(describe_all)

    def __init__(self, database: str, published: Bookmark, epoch: int = 0) -> None:
        self.database, self.published = database, published
        self.epoch = max(epoch, published.epoch)
        self.held: list[Chunk] = []
        self.history = History(published)

    @property
    def tail(self) -> Bookmark:
        """Where what is written ends."""
        return self.held[-1].position if self.held else self.published

    def receive(self, message: m.Append) -> list[Effect]:
        """The effects of a leader's append; raises `Corrupt`, unchanged, if it is not what it says."""
        if message.epoch < self.epoch:
            return [Answer(m.Refused(self.database, message.number, self.epoch))]
        chunks = self.describe(message.previous, message.chunks)
        check_end(chunks, message.position)
        self.epoch = message.epoch
        if message.epochs:
            self.history.learn_epochs(message.epochs)
        start = self._start(message.previous, chunks)
        if start is None:
            return [Answer(self._mismatch(message))]
        skip, kept = start
        effects = self._extend(kept, chunks[skip:], message.chunks[skip:])
        effects += self._publish(message)
        return [*effects, Answer(m.Appended(self.database, message.number, message.epoch, message.position))]

    def diverged(self, message: m.Diverged) -> list[Effect]:
        """A leader says that its log lacks what this copy shows."""
        if message.epoch < self.epoch:
            return []
        self.epoch = message.epoch
        return [
            Rebuild(
                f"the primary of epoch {message.epoch} does not have this replica's last log entry, {self.published}"
            )
        ]

    def step_back(self, published: Bookmark) -> None:
        """Nothing behind `published` could be written, so nothing there counts as held or shown any more."""
        self.held.clear()
        self.published = published

    def _mismatch(self, message: m.Append) -> m.Mismatch:
        return m.Mismatch(self.database, message.number, message.epoch, self.tail, self.published)

    def _start(self, previous: Bookmark, chunks: Sequence[Chunk]) -> tuple[int, int] | None:
        """(how many of `chunks` lie at or below `published`, how many of `held` precede the rest); None: unknown."""
        if previous.digest == self.published.digest:
            return 0, 0
        for count, chunk in enumerate(self.held, 1):
            if chunk.position.digest == previous.digest:
                return 0, count
        for skip, chunk in enumerate(chunks, 1):
            if chunk.position.digest == self.published.digest:
                return skip, 0
        return None

    def _extend(self, kept: int, chunks: Sequence[Chunk], encoded: Sequence[bytes]) -> list[Effect]:
        same = count_same(self.held[kept:], chunks)
        if same == len(chunks):
            return []
        effects = self._cut(kept + same)
        self.held += chunks[same:]
        return [*effects, Write(chunks[same:], encoded[same:])]

    def _cut(self, count: int) -> list[Effect]:
        if count == len(self.held):
            return []
        del self.held[count:]
        return [Truncate(self.tail)]

    def _publish(self, message: m.Append) -> list[Effect]:
        count = self._committed_count(message.committed)
        if not count:
            return []
        for chunk in self.held[:count]:
            if chunk.last:
                self.history.extend(chunk.position)
        self.published = self.held[count - 1].position
        del self.held[:count]
        return [Publish(self.published, message.committed_us)]

    def _committed_count(self, committed: Bookmark) -> int:
        """How many held pieces the confirmation covers: none unless the very entry that it names is held."""
        for count, chunk in enumerate(self.held, 1):
            if chunk.last and chunk.position.digest == committed.digest:
                return count
        return 0
