"""Checkers that watch from outside: they know the disks and the answers, and nothing of what the cores believe.

An entry is safe once a quorum of each set of its members has synced it on behalf of the leader that made it: from then
on it, and all before it, must stay. Every violation begins with its checker's name.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
from tests.simulation.core.disk import Record
from tests.simulation.core.entries import NewChunk
from tests.simulation.core.history import Kind, Operation
from tests.simulation.core.requests import Answer

from raylite.actors.core.log_effects import StoreChunk
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.quorum import Members, majority

MOST_VIOLATIONS = 20


class Checker:
    """The names of the checkers."""

    ACKNOWLEDGED = "acknowledged"
    """No acknowledged write is lost, none is there twice, and none that was refused."""
    ORDER = "order"
    """One log: all commits of a sequence number name the same entry."""
    EPOCH = "epoch"
    """In an epoch one primary commits."""
    KEPT = "kept"
    """No follower discards its log, since no disk is corrupt."""
    COMMITTED = "committed"
    """Primaries and followers count only safe entries as committed."""
    VISIBLE = "visible"
    """Nothing is visible in a response, on a replica or in a database file before it is safe."""
    SESSION = "session"
    """Sessions never go back, read their writes, write after what they read; answers are one snapshot each."""
    LINEAR = "linear"
    """A primary's answer is never older than what any primary told anyone before the question."""
    LEASE = "lease"
    """While a primary may answer reads by its lease, no later one commits anything."""
    CONVERGED = "converged"
    """In the end the primary and all replicas have the same pages."""
    STUCK = "stuck"
    """Once all faults are over, writes are acknowledged and replicas catch up within bounded time."""
    DEADLINE = "deadline"
    """Every query gets a result or an error by its deadline."""


class Entry(msgspec.Struct, frozen=True):
    """An entry that some primary made. write: 0 if it is none."""

    position: Bookmark
    previous: Bookmark
    members: Members
    write: int
    pages: Sequence[int]


class Checkers:
    """All that was seen, and what was wrong with it."""

    def __init__(self, start: Bookmark, members: Members) -> None:
        self.violations: list[str] = []
        self.start = start
        self.entries: dict[Bookmark, Entry] = {start: Entry(start, start, members, 0, ())}
        self.written: dict[int, Bookmark] = {}
        self.safe: dict[int, Bookmark] = {0: start}
        self.safe_end = 0
        self.operations: list[Operation] = []
        self.latest = 0
        self._voters: dict[Bookmark, set[str]] = {}
        self._committed: dict[int, Bookmark] = {0: start}
        self._committers: dict[int, str] = {}

    def violated(self, checker: str, what: str) -> None:
        """Notes a violation."""
        if len(self.violations) < MOST_VIOLATIONS:
            self.violations.append(f"{checker}: {what}")

    def is_safe(self, position: Bookmark) -> bool:
        """Whether this very entry can never be lost any more."""
        return self.safe.get(position.sequence) == position

    # What primaries make and followers sync

    def made(self, previous: Bookmark, made: Sequence[NewChunk], operation: Operation | None) -> None:
        """A primary made an entry."""
        chunk = made[-1].chunk
        if previous not in self.entries:
            previous = next((one for one in self.entries if one.digest == previous.digest), self.start)
        members = chunk.new_members or self.entries[previous].members
        write, pages = (operation.write, operation.pages) if operation else (0, ())
        self.entries[chunk.position] = Entry(chunk.position, previous, members, write, pages)
        if write:
            former = self.written.setdefault(write, chunk.position)
            if not self.is_safe(former):
                self.written[write] = chunk.position
        if chunk.new_members and not chunk.new_members.incoming:
            self._narrow(chunk.position)

    def _narrow(self, position: Bookmark) -> None:
        """A change of members ends at this entry, which needs no quorum of the former set any more.

        If the entry that began it is safe, every later leader needs a quorum of the new set, so that set alone makes
        safe what lies between the two as well.
        """
        members, between = self.entries[position].members, list[Bookmark]()
        one = self.entries[position].previous
        while not self.is_safe(one):
            between.append(one)
            one = self.entries[one].previous
        if self.entries[one].members.incoming == members.current:
            for one in between:
                self.entries[one] = msgspec.structs.replace(self.entries[one], members=members)
                self._judge(one)

    def synced(self, incarnation: str, records: Sequence[Record]) -> None:
        """A follower has these on disk."""
        for record in records:
            change = record.change
            if not isinstance(change, StoreChunk) or not change.chunk.is_last_in_entry:
                continue
            if change.chunk.position.epoch == record.epoch:
                self._vote(incarnation, change.chunk.position)

    def _vote(self, incarnation: str, position: Bookmark) -> None:
        self._voters.setdefault(position, set()).add(incarnation)
        self._judge(position)

    def _judge(self, position: Bookmark) -> None:
        voters = self._voters.get(position, set())
        if len(voters) >= 3 and not self.is_safe(position) and position in self.entries:
            sets = self.entries[position].members.voting_sets
            if all(sum(one.incarnation in voters for one in part) >= majority(len(part)) for part in sets):
                self._become_safe(position)

    def _become_safe(self, position: Bookmark) -> None:
        while not self.is_safe(position):
            other = self.safe.get(position.sequence)
            if other is not None:
                self.violated(Checker.ORDER, f"a quorum each stored {other} and {position}")
                return
            self._check_once(position)
            self.safe[position.sequence] = position
            self.safe_end = max(self.safe_end, position.sequence)
            position = self.entries[position].previous

    def _check_once(self, position: Bookmark) -> None:
        """A write that is sent again may be run by several primaries, but is in the log once."""
        write = self.entries[position].write
        if not write:
            return
        if self.is_safe(self.written[write]):
            self.violated(
                Checker.ACKNOWLEDGED, f"write {write} is at {self.written[write]} and at {position}"
            )
        self.written[write] = position

    # What cores believe

    def committed(self, primary: str, epoch: int, position: Bookmark) -> None:
        """A primary says that this entry is committed."""
        if not self.is_safe(position):
            self.violated(
                Checker.COMMITTED, f"{primary} in epoch {epoch} committed {position}: no quorum has it"
            )
        other = self._committers.setdefault(epoch, primary)
        if other != primary:
            self.violated(Checker.EPOCH, f"{other} and {primary} both committed in epoch {epoch}")
        self._agree(position, primary)

    def follower_committed(self, position: Bookmark, follower: str) -> None:
        """Record that a follower's commit position is at this entry."""
        if not self.is_safe(position):
            self.violated(Checker.COMMITTED, f"{follower} committed {position}: no quorum has it")
        self._agree(position, follower)

    def _agree(self, position: Bookmark, who: str) -> None:
        other = self._committed.setdefault(position.sequence, position)
        if other != position:
            self.violated(Checker.ORDER, f"{who} committed {position}, but {other} was committed before")

    def visible(self, position: Bookmark, where: str) -> None:
        """Record that this entry is visible to the readers of a replica or a database file."""
        if not self.is_safe(position):
            self.violated(Checker.VISIBLE, f"{where} shows {position}: no quorum has it")

    # What clients are told

    def answered(self, operation: Operation, answer: Answer, actor: str) -> None:
        """An answer, or an error of a statement, leaves."""
        if operation.kind is Kind.WRITE:
            position = self.written.get(operation.write)
            if position is None or not self.is_safe(position):
                what = f"{actor} acknowledged write {operation.write} at {position}: no quorum has it"
                self.violated(Checker.ACKNOWLEDGED, what)
        for write in (answer.seen, answer.value):
            position = self.written.get(write)
            if write and (position is None or not self.is_safe(position)):
                self.violated(
                    Checker.VISIBLE, f"{actor} showed write {write} at {position}: no quorum has it"
                )

    def told(self, operation: Operation) -> None:
        """A client has its answer."""
        write = operation.write if operation.kind is Kind.WRITE else operation.seen
        if operation.by_primary and write in self.written:
            self.latest = max(self.latest, self.written[write].sequence)

    def log(self) -> Mapping[int, Entry]:
        """All that is safe, by sequence."""
        return {sequence: self.entries[position] for sequence, position in sorted(self.safe.items())}
