"""Journal recovery: rebuilds each database's log at startup, detects corruption and rewrites the unsynced tail.

The fsynced offset of the newest segment separates corruption from a torn tail. Everything before that offset was once
durable, so an invalid record there is corruption: the logs of the affected databases are discarded, and the others are
kept.

After that offset, the journal ends at the first invalid record, because an unsynced batch can reach the disk in any
order. The valid records up to there may exist only in the page cache, even after a failed fsync. They are therefore
copied into a new segment and fsynced with it.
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
from raylite.actors.follower.recovered_log import Recovered
from raylite.actors.follower.segment import BLOCK_BYTES, FIRST, Header, decode_header, path_of
from raylite.actors.storage.files import Files
from raylite.policies import limits
from raylite.policies.errors import Corrupt


class Fresh(msgspec.Struct, frozen=True):
    """The segment that must be created to finish recovery.

    Attributes:
        body: The segment's first records, encoded.
        databases: The ids of the databases in those records.
        last: The number of the newest existing segment, or 0 if there is none or it is unreadable.
        last_end: The offset at which the valid records of that segment end.
    """

    header: Header
    body: bytes
    databases: frozenset[bytes]
    last: int = 0
    last_end: int = 0


class Recovery:
    """Replays a journal's segments in order, without writing anything.

    Attributes:
        states: The recovered state of every database in the journal, by id.
        salts: The salt of each segment, by segment number.
        superseded: The segment files that the checkpoint has replaced.
        found_damage: Whether a file is unreadable, or a log is discarded that no earlier start had discarded.
    """

    def __init__(self) -> None:
        self.states: dict[str, Recovered] = {}
        self.salts: dict[int, bytes] = {}
        self.superseded: list[Path] = []
        self.found_damage = False

    def run(self, files: Files, directory: Path, numbers: Sequence[int], salt: bytes) -> Fresh:
        """Read the checkpoint and all segments. The returned segment must be durable before `states` is used.

        Raises `UnsupportedVersion` for anything that is intact but has an unknown version.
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
                self._lose(list(self.states))  # a segment before this one is missing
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
        """Apply a segment's records that were certainly fsynced, then discard the logs with corrupt records."""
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
        """Return the databases whose records the invalid bytes may have held.

        Without a valid record header, that is every database in the segment.
        """
        if bad.database is not None:
            return frozenset((bad.database,))
        if scanned.databases > len(scanned.seen):
            self.found_damage = True  # even if no other record names the affected database
            return scanned.seen.union(
                self.states
            )  # some database has no valid record here, and it could be any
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
        """Truncate each log that ends in an incomplete entry, and record each newly discarded log."""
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
    """Return the header of the segment after `scanned`, or of its replacement if none of its records was fsynced."""
    old = scanned.header
    if old is not None and scanned.synced == FIRST:
        return msgspec.structs.replace(old, salt=salt, synced=FIRST, databases=0)
    return Header(scanned.number + 1, salt, scanned.number, scanned.synced, scanned.databases)


class Good(msgspec.Struct, frozen=True, gc=False):
    """A journal record whose header and payload checksums are both valid."""

    head: Head
    payload: memoryview

    @property
    def start(self) -> int:
        """The offset of the record in its segment."""
        return self.head.start


class Bad(msgspec.Struct, frozen=True, gc=False):
    """A range of a segment that is not a valid record. `database` is set if the record's header is valid."""

    start: int
    end: int
    database: str | None = None


class Scan(msgspec.Struct, frozen=True):
    """The contents of one segment.

    Attributes:
        header: The segment header, or None if it is corrupt. There are no items in that case.
        synced: Everything before this offset was once fsynced.
        databases: The number of databases that have had records in the segment.
        seen: The databases named by the valid record headers.
    """

    number: int
    header: Header | None
    items: Sequence[Good | Bad]
    synced: int
    databases: int
    seen: frozenset[str]

    @property
    def live(self) -> Sequence[Good]:
        """The records that may not have been fsynced, up to the first invalid one."""
        tail: list[Good] = []
        for item in self.items:
            if item.start >= self.synced:
                if isinstance(item, Bad):
                    break
                tail.append(item)
        return tail

    @property
    def end(self) -> int:
        """The offset at which the `unsynced_tail` ends."""
        live = self.live
        return live[-1].head.end if live else self.synced


def scan(files: Files, directory: Path, number: int, following: Header | None) -> Scan:
    """Read and verify one segment. `following` is the next segment's header, which states where this one ends."""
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
    """Return the header of a segment, or None if it is corrupt."""
    descriptor = files.open(path_of(directory, number))
    try:
        return decode_header(_read(files, descriptor, FIRST), number)
    finally:
        files.close(descriptor)


def _read(files: Files, descriptor: int, size: int) -> bytes:
    """Return the first `size` bytes of a file. Unreadable blocks become zeros, which fail their checksums later."""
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
    """Yield a segment's valid records and invalid ranges up to `end`, each with its header if that is valid."""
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
    """Return the offset of the next record with a valid header, or `end` if there is none."""
    marker = MAGIC + salt
    while (offset := data.find(marker, offset, end)) >= 0:
        if decode_head(view, offset, offset, salt) is not None:
            return offset
        offset += 1
    return end
