"""Reads a journal at its start: what every database holds, what is damaged, what must be written anew.

Damage and a torn tail differ by one place in the newest segment: before it everything was once synced, so a bad record
there is damage, and the databases that it concerns are given up, the others go on. Behind it the journal ends at the
first bad record, for an unsynced batch reaches the disk in any order; and the records up to there may be in the
system's memory alone, even after a sync that failed. They are copied into a new segment and synced with it.
"""

from __future__ import annotations

import errno
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from raylite.actors.core.log_effects import StoreGaveUp, StoreTruncate
from raylite.actors.core.log_index import Location
from raylite.actors.follower import checkpoint as log_checkpoint
from raylite.actors.follower.records import (
    MAGIC,
    Encoder,
    Head,
    Kind,
    Parts,
    Record,
    check_readable,
    decode_head,
    take_apart,
)
from raylite.actors.follower.segment import BLOCK_BYTES, FIRST, Header, decode_header, path_of
from raylite.actors.follower.state import Recovered
from raylite.actors.storage.files import Files
from raylite.policies import limits
from raylite.policies.errors import Corrupt


class Fresh(msgspec.Struct, frozen=True):
    """The segment to go on with. body: its first records; databases: ids in them.

    last: the segment that was the newest, 0 if there is no readable one; last_end: where its last live record ends.
    """

    header: Header
    body: bytes
    databases: frozenset[bytes]
    last: int = 0
    last_end: int = 0


class Recovery:
    """Applies segments in order, and writes nothing.

    states: every database that the journal knows. salts: by segment. superseded: segments that the checkpoint has
    replaced. found_damage: whether a file is unreadable, or a log is given up that no earlier start gave up.
    """

    def __init__(self) -> None:
        self.states: dict[str, Recovered] = {}
        self.salts: dict[int, bytes] = {}
        self.superseded: list[Path] = []
        self.found_damage = False

    def run(self, files: Files, directory: Path, numbers: Sequence[int], salt: bytes) -> Fresh:
        """Reads the checkpoint and all segments, if any; what is returned must be durable before `states` are used.

        Raises `UnsupportedVersion` for anything that is intact but of an unknown version.
        """
        checkpoint = log_checkpoint.read(files, directory)
        if checkpoint is not None:
            self.states = {kept.database: Recovered.kept(kept) for kept in checkpoint.databases}
            self.superseded = [path_of(directory, number) for number in numbers if number < checkpoint.first]
            numbers = numbers[len(self.superseded) :]
        elif log_checkpoint.NAME in files.names(directory):
            self.found_damage = True
        fresh = self._read(files, directory, numbers, salt, checkpoint.first if checkpoint else 1)
        self.found_damage |= any(state.gave_up and not state.noted for state in self.states.values())
        return fresh

    def _read(self, files: Files, directory: Path, numbers: Sequence[int], salt: bytes, first: int) -> Fresh:
        headers = [read_header(files, directory, number) for number in numbers]
        newest: Scan | None = None
        for before, number, header, following in zip(
            [first - 1, *numbers], numbers, headers, [*headers[1:], None], strict=False
        ):
            if header is not None and header.previous != before:
                self._lose(list(self.states))  # the segment between them is gone
            adjacent = following is not None and following.previous == number
            newest = scan(files, directory, number, following if adjacent else None)
            self._replay(newest)
            for state in self.states.values():
                state.forget(number - limits.JOURNAL_INDEXED_SEGMENTS + 1)
        return self._begin(salt, first) if newest is None else self._continue(newest, salt)

    def _begin(self, salt: bytes, first: int) -> Fresh:
        self._lose(list(self.states))
        self.salts[first] = salt
        return Fresh(Header(first, salt, first - 1), b"", frozenset())

    def _replay(self, scanned: Scan) -> None:
        """Applies what was certainly synced in one segment, then gives up what is damaged in it."""
        if scanned.header is None:
            self.found_damage = True
            self._lose(list(self.states))
            return
        self.salts[scanned.number] = scanned.header.salt
        lost: set[str] = set()
        for item in scanned.items:
            if item.start >= scanned.synced:
                break
            if isinstance(item, Bad):
                lost |= self._concerned(item, scanned)
            elif item.head.kind != Kind.SYNCED:
                location = Location(scanned.number, item.start, item.head.end - item.start)
                self._apply(item, location, lost)
        self._lose(lost)

    def _concerned(self, bad: Bad, scanned: Scan) -> frozenset[str]:
        """Whose records the bad bytes may have held: with no sound head, of every database of the segment."""
        if bad.database is not None:
            return frozenset((bad.database,))
        if scanned.databases > len(scanned.seen):
            self.found_damage = True  # also if that database is unknown now
            return scanned.seen.union(self.states)  # one of them has no other record here, and may be any
        return scanned.seen

    def _apply(self, item: Good, location: Location, lost: set[str]) -> None:
        database = item.head.database
        if item.head.kind == Kind.DROPPED:
            lost.discard(database)
        if database in lost:
            return
        try:
            self._state(database).replay(item.head.kind, item.payload, location)
        except Corrupt:
            lost.add(database)

    def _continue(self, scanned: Scan, salt: bytes) -> Fresh:
        header = _successor(scanned, salt)
        self.salts[header.number] = salt
        databases: set[bytes] = set()
        encoder = Encoder(header.number, salt, FIRST, FIRST, databases)
        lost: set[str] = set()
        for item in scanned.live:
            if item.head.kind != Kind.SYNCED:
                kind, database = Kind(item.head.kind), item.head.database.encode()
                self._apply(item, encoder.add(Parts(kind, database, b"", item.payload)), lost)
        self._lose(lost)
        self._tidy(encoder)
        header = msgspec.structs.replace(header, synced=encoder.end, databases=len(databases))
        last = scanned.number if scanned.header is not None else 0
        return Fresh(header, encoder.take(), frozenset(databases), last, scanned.end)

    def _tidy(self, encoder: Encoder) -> None:
        """No log ends inside an entry, and whoever was given up stays so."""
        for state in self.states.values():
            state.settle()
            tail = state.held.index.tail
            if state.end != tail:
                cut = StoreTruncate(tail)
                state.apply(cut, encoder.add(take_apart(Record(state.database, cut))))
            if state.gave_up and not state.noted:
                encoder.add(take_apart(Record(state.database, StoreGaveUp())))

    def _state(self, database: str) -> Recovered:
        state = self.states.get(database)
        if state is None:
            state = self.states[database] = Recovered(database)
        return state

    def _lose(self, databases: Iterable[str]) -> None:
        for database in databases:
            self._state(database).lose()


def _successor(scanned: Scan, salt: bytes) -> Header:
    """The header of the segment behind `scanned`, or of the one in its place if nothing in it was ever synced."""
    old = scanned.header
    if old is not None and scanned.synced == FIRST:
        return msgspec.structs.replace(old, salt=salt, synced=FIRST, databases=0)
    return Header(scanned.number + 1, salt, scanned.number, scanned.synced, scanned.databases)


class Good(msgspec.Struct, frozen=True, gc=False):
    """A record whose checksums fit."""

    head: Head
    payload: memoryview

    @property
    def start(self) -> int:
        """Offset of the record."""
        return self.head.start


class Bad(msgspec.Struct, frozen=True, gc=False):
    """Bytes that are no sound record. database: whose record it is if its head is sound, else None."""

    start: int
    end: int
    database: str | None = None


class Scan(msgspec.Struct, frozen=True):
    """One segment. synced: everything before this offset was once synced; databases: how many it has had.

    header: None if it is damaged, and then there are no items; seen: the databases of all sound heads.
    """

    number: int
    header: Header | None
    items: Sequence[Good | Bad]
    synced: int
    databases: int
    seen: frozenset[str]

    @property
    def live(self) -> Sequence[Good]:
        """Records that were not certainly synced, up to the first bad one."""
        tail: list[Good] = []
        for item in self.items:
            if item.start >= self.synced:
                if isinstance(item, Bad):
                    break
                tail.append(item)
        return tail

    @property
    def end(self) -> int:
        """Where the live records end."""
        live = self.live
        return live[-1].head.end if live else self.synced


def scan(files: Files, directory: Path, number: int, following: Header | None) -> Scan:
    """Everything in one segment; following: the header of the next one, which says where this one ends."""
    descriptor = files.open(path_of(directory, number))
    try:
        data = _read(files, descriptor, files.size(descriptor))
    finally:
        files.close(descriptor)
    header = decode_header(data[:FIRST], number)
    if header is None:
        return Scan(number, None, (), FIRST, 0, frozenset())
    end = following.previous_end if following else len(data)
    return _summed_up(header, list(_items(data, header.salt, end)), end, following)


def read_header(files: Files, directory: Path, number: int) -> Header | None:
    """The header of one segment, None if it is damaged."""
    descriptor = files.open(path_of(directory, number))
    try:
        return decode_header(_read(files, descriptor, FIRST), number)
    finally:
        files.close(descriptor)


def _read(files: Files, descriptor: int, size: int) -> bytes:
    """The first `size` bytes; blocks that the disk cannot read are zeros, and so found damaged."""
    try:
        return files.pread(descriptor, size, 0)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    return b"".join(
        _read_block(files, descriptor, min(BLOCK_BYTES, size - offset), offset)
        for offset in range(0, size, BLOCK_BYTES)
    )


def _read_block(files: Files, descriptor: int, size: int, offset: int) -> bytes:
    try:
        return files.pread(descriptor, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return bytes(size)


def _summed_up(
    header: Header, found: list[tuple[Good | Bad, Head | None]], end: int, following: Header | None
) -> Scan:
    heads = [head for _, head in found if head is not None]
    synced = end if following else max((header.synced, *(head.synced for head in heads)))
    counts = (header.databases, *(head.databases for head in heads))
    databases = max(counts if following is None else (following.previous_databases, *counts))
    seen = frozenset(head.database for head in heads if head.database)
    return Scan(header.number, header, [item for item, _ in found], synced, databases, seen)


def _items(data: bytes, salt: bytes, end: int) -> Iterator[tuple[Good | Bad, Head | None]]:
    """Good and bad stretches from the first record to `end`, each with its head if that is sound."""
    view = memoryview(data)
    offset = FIRST
    while offset < end:
        head = decode_head(view, offset, offset, salt)
        if head is None:
            start, offset = offset, _next(data, view, offset + 1, salt, end)
            yield Bad(start, offset), None
        else:
            offset = min(head.end, end)
            yield _judged(view, head, end), head


def _judged(view: memoryview, head: Head, end: int) -> Good | Bad:
    payload = view[head.payload : head.end]
    if head.end <= min(end, len(view)) and zlib.crc32(payload) == head.checksum:
        check_readable(head.kind, payload)
        return Good(head, payload)
    return Bad(head.start, min(head.end, end), head.database)


def _next(data: bytes, view: memoryview, offset: int, salt: bytes, end: int) -> int:
    """Where the next record with a sound head begins, `end` if none does."""
    marker = MAGIC + salt
    while (offset := data.find(marker, offset, end)) >= 0:
        if decode_head(view, offset, offset, salt) is not None:
            return offset
        offset += 1
    return end
