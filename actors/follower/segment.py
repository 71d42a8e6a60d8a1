"""Segments of a follower's journal, the records in them, and their directory.

Segments are preallocated files, each written once from front to back.

`lock` is held by `flock` while the journal is open, so one process at a time uses the directory; `owner` says for which
follower of which system it was made.

A segment's header stands in its first two blocks, the same twice. It is durable before the file gets its name, and all
of the segment before is synced by then, up to the end that the header gives; what lies beyond that end is dead. So only
the newest segment can have a torn tail, and no file is ever written over: nothing stale can follow an end. Layout of
the header, big-endian (docs/internals/formats.md): magic, version, salt, number, previous number, its end, how many
databases it has, up to where this one was synced when it got its name, how many databases it had then, checksum.

A record is one change of one database. Layout, big-endian: magic and the segment's salt; version, kind, length of the
database id; payload length and checksum; how many databases the segment has had so far, this one included; up to which
offset the segment was synced when this was written; checksum of all that, of the id, and of the record's own offset;
id; payload.

The checksums are zlib's CRC-32: it finds every flipped bit and every burst of up to 32, costs 2 microseconds for a
page and needs no further package; what a piece is in the end vouched for by is the digest of its log. The salt is
random, so that neither an older segment's blocks nor a page that holds a copy of a journal passes for a record.
"""

from __future__ import annotations

import enum
import re
import struct
import zlib
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec

from raylite.actors.core.log import (
    Base,
    Location,
    StoreBase,
    StoreConfirmed,
    StoreCut,
    StoreDropped,
    StoreFounded,
    StoreGaveUp,
    StorePiece,
    StorePromise,
)
from raylite.actors.core.piece import check_version, decode_members, encode_members
from raylite.actors.storage.files import Files, full_as_error, is_full
from raylite.policies.bookmark import PACKED_BYTES, Bookmark
from raylite.policies.errors import Corrupt, ForeignDirectory, StorageFull, Unreachable
from raylite.policies.limits import JOURNAL_ZERO_BYTES
from raylite.policies.versions import check_stored, unknown_format

VERSION = 1
MAGIC = b"RLJR"
SALT_BYTES = 8
_FIXED = struct.Struct(f">4s{SALT_BYTES}sBBBxIIII")
_CHECKSUM = struct.Struct(">I")
_EPOCH = struct.Struct(">Q")
PLACE_BYTES = PACKED_BYTES
HEAD_BYTES = _FIXED.size + _CHECKSUM.size
ID_BYTES = 255


class StoreJoined(msgspec.Struct, frozen=True):
    """Write that this follower joined the database, as `incarnation`, with an empty log."""

    incarnation: str


Change = (
    StorePiece
    | StoreConfirmed
    | StorePromise
    | StoreCut
    | StoreFounded
    | StoreBase
    | StoreJoined
    | StoreGaveUp
    | StoreDropped
)


class Record(msgspec.Struct, frozen=True):
    """One change of one database. database: its id, at most 255 bytes."""

    database: str
    change: Change


class Kind(enum.IntEnum):
    """What a record says."""

    JOINED = 1
    FOUNDED = 2
    PROMISED = 3
    PIECE = 4
    CUT = 5
    CONFIRMED = 6
    GAVE_UP = 7
    SYNCED = 8
    REBASED = 9
    DROPPED = 11


_KINDS = frozenset(map(int, Kind))
LAZY = frozenset((Kind.CONFIRMED, Kind.SYNCED))
"""Kinds that nothing waits for: a log without them is as true."""


class Parts(msgspec.Struct, frozen=True, gc=False):
    """A record but for what its place in a segment adds. The payload is `head` followed by `body`."""

    kind: Kind
    database: bytes
    head: bytes = b""
    body: bytes | memoryview = b""

    @property
    def size(self) -> int:
        """Bytes of the whole record."""
        return HEAD_BYTES + len(self.database) + len(self.head) + len(self.body)


SYNCED = Parts(Kind.SYNCED, b"")


class Head(msgspec.Struct, frozen=True, gc=False):
    """A record's own description, its checksum verified. start, payload, end: offsets in the segment."""

    kind: int
    database: str
    checksum: int
    databases: int
    synced: int
    start: int
    payload: int
    end: int


def take_apart(record: Record) -> Parts:
    """The record as bytes; the piece's own are not copied."""
    database = record.database.encode()
    if len(database) > ID_BYTES:
        raise ValueError(f"database id is too long: {len(database)} bytes (limit: {ID_BYTES})")
    match record.change:
        case StorePiece(piece, encoded):
            return Parts(Kind.PIECE, database, piece.place.pack(), encoded)
        case StoreConfirmed(place):
            return Parts(Kind.CONFIRMED, database, place.pack())
        case StorePromise(epoch):
            return Parts(Kind.PROMISED, database, _EPOCH.pack(epoch))
        case StoreCut(place):
            return Parts(Kind.CUT, database, place.pack())
        case StoreFounded(members):
            return Parts(Kind.FOUNDED, database, encode_members(members))
        case StoreBase(base):
            return Parts(Kind.REBASED, database, msgspec.msgpack.encode(base))
        case StoreJoined(incarnation):
            return Parts(Kind.JOINED, database, incarnation.encode())
        case StoreGaveUp():
            return Parts(Kind.GAVE_UP, database)
        case StoreDropped():
            return Parts(Kind.DROPPED, database)


def check_readable(kind: int, payload: memoryview) -> None:
    """Raise `UnsupportedVersion` if a record with valid checksums has a kind or a piece version that is unknown."""
    if kind not in _KINDS:
        raise unknown_format("a journal record", f"kind {kind}", f"kinds up to {max(_KINDS)}")
    if kind == Kind.PIECE:
        check_version(payload[PLACE_BYTES:], "a log entry in a journal")


def decode_change(kind: int, payload: memoryview) -> Change:
    """The change in a payload, whatever its kind but PIECE; raises `Corrupt` if it is none."""
    try:
        match kind:
            case Kind.CONFIRMED:
                return StoreConfirmed(_only_place(payload))
            case Kind.PROMISED:
                return StorePromise(_EPOCH.unpack(payload)[0])
            case Kind.CUT:
                return StoreCut(_only_place(payload))
            case Kind.FOUNDED:
                return StoreFounded(decode_members(bytes(payload)))
            case Kind.REBASED:
                return StoreBase(msgspec.msgpack.decode(payload, type=Base))
            case Kind.JOINED:
                return StoreJoined(str(payload, "utf-8"))
            case Kind.GAVE_UP if not payload:
                return StoreGaveUp()
            case Kind.DROPPED if not payload:
                return StoreDropped()
            case Kind.GAVE_UP | Kind.DROPPED:
                raise ValueError(f"payload has {len(payload)} bytes, expected none")
            case _:
                raise Corrupt("a follower's journal", f"a record of kind {kind}", "unknown record kind")
    except (struct.error, ValueError, RecursionError) as error:  # also text that is no UTF-8
        raise Corrupt(
            "a follower's journal", f"a record of kind {kind}", f"the record cannot be decoded: {error}"
        ) from error


def decode_place(payload: memoryview) -> Bookmark:
    """The bookmark at the beginning of a payload; raises `Corrupt` if that is shorter."""
    if len(payload) < PLACE_BYTES:
        raise Corrupt(
            "a follower's journal",
            "a record's bookmark",
            f"record is truncated: {len(payload)} bytes, expected {PLACE_BYTES}",
        )
    return Bookmark.unpack(payload[:PLACE_BYTES])


def _only_place(payload: memoryview) -> Bookmark:
    if len(payload) != PLACE_BYTES:
        raise ValueError(f"bookmark has {len(payload)} bytes, expected {PLACE_BYTES}")
    return decode_place(payload)


class Encoder:
    """Makes the bytes of records that follow each other in one segment.

    `databases` grows by those that occur, also if the bytes are never written: it may count too many, never too few.
    """

    def __init__(self, segment: int, salt: bytes, offset: int, synced: int, databases: set[bytes]) -> None:
        self._segment, self._salt, self._synced, self._databases = segment, salt, synced, databases
        self._buffers: list[bytes | memoryview] = []
        self.end = offset

    def add(self, parts: Parts) -> Location:
        """Puts one more record at the end."""
        if parts.database:
            self._databases.add(parts.database)
        checksum = zlib.crc32(parts.body, zlib.crc32(parts.head))
        size = len(parts.head) + len(parts.body)
        fixed = _FIXED.pack(
            MAGIC, self._salt, VERSION, parts.kind, len(parts.database), size, checksum,
            len(self._databases), self._synced,
        )  # fmt: skip
        location = Location(self._segment, self.end, HEAD_BYTES + len(parts.database) + size)
        own = _CHECKSUM.pack(zlib.crc32(parts.database, zlib.crc32(fixed, self.end)))
        self._buffers += (fixed, own, parts.database, parts.head, parts.body)
        self.end += location.size
        return location

    def take(self, *, zeros: int = 0) -> bytes:
        """All bytes, and as many zeros behind them."""
        return b"".join((*self._buffers, bytes(zeros)))


def decode_head(data: memoryview, index: int, offset: int, salt: bytes) -> Head | None:
    """The head of the record at `index` of `data`, which is `offset` in its segment; None if there is no sound one.

    Raises `UnsupportedVersion` if it is sound and of another version, for then nothing here can be judged.
    """
    if index + HEAD_BYTES > len(data):
        return None
    fixed = data[index : index + _FIXED.size]
    magic, found, version, kind, id_size, size, checksum, databases, synced = _FIXED.unpack(fixed)
    if magic != MAGIC or found != salt:
        return None
    database = data[index + HEAD_BYTES : index + HEAD_BYTES + id_size]
    (own,) = _CHECKSUM.unpack_from(data, index + _FIXED.size)
    if own != zlib.crc32(database, zlib.crc32(fixed, offset)):
        return None
    check_stored("a journal record", version, VERSION)
    payload = offset + HEAD_BYTES + id_size
    try:
        name = str(database, "utf-8")
    except UnicodeDecodeError:
        return None
    return Head(kind, name, checksum, databases, synced, offset, payload, payload + size)


LOCK = "lock"
OWNER = "owner"
SEGMENT_SUFFIX = ".journal"
_NEW_OWNER = "owner.new"
_OWNER_BYTES = 4096


class Owner(msgspec.Struct, frozen=True):
    """Whose a journal is. follower: the actor's name; system_id: the system that it belongs to."""

    follower: str
    system_id: str

    def __str__(self) -> str:
        return f"{self.follower} of system {self.system_id}"


def claim(files: Files, directory: Path, owner: Owner, seconds: float) -> int:
    """A descriptor that holds the directory's lock; an empty directory becomes this owner's, durably.

    Raises `Unreachable` if another process holds the lock for `seconds`, `ForeignDirectory` if it is another's,
    `StorageFull` if there is no room for its first files.
    """
    with full_as_error(directory):
        return _claim(files, directory, owner, seconds)


def _claim(files: Files, directory: Path, owner: Owner, seconds: float) -> int:
    files.make_directory(directory)
    try:
        lock = files.lock(directory / LOCK, seconds)
    except BlockingIOError as error:
        raise Unreachable(
            str(directory), f"the directory is locked by another process (waited {seconds:g} s)"
        ) from error
    with ExitStack() as undo:
        undo.callback(files.close, lock)
        _settle(files, directory, owner)
        undo.pop_all()
    return lock


def _settle(files: Files, directory: Path, owner: Owner) -> None:
    """Writes the owner into a directory that has no segment yet, else compares."""
    names = files.names(directory)
    if OWNER in names:
        found = _read(files, directory)
        if found != owner:
            raise ForeignDirectory(str(directory), str(found), str(owner))
    elif any(name.endswith(SEGMENT_SUFFIX) for name in names):
        raise Corrupt(
            "a follower's journal directory",
            str(directory),
            f"the `{OWNER}` file, which identifies the follower, is missing",
        )
    else:
        _write(files, directory, owner)


def _write(files: Files, directory: Path, owner: Owner) -> None:
    descriptor = files.open(directory / _NEW_OWNER, create=True)
    try:
        files.truncate(descriptor, 0)
        files.pwrite(descriptor, msgspec.json.encode(owner), 0)
        files.fdatasync(descriptor)
    finally:
        files.close(descriptor)
    files.rename(directory / _NEW_OWNER, directory / OWNER)
    files.sync_directory(directory)


def _read(files: Files, directory: Path) -> Owner:
    descriptor = files.open(directory / OWNER)
    try:
        return msgspec.json.decode(files.pread(descriptor, _OWNER_BYTES, 0), type=Owner)
    except (ValueError, RecursionError) as error:  # also text that is no UTF-8
        raise Corrupt(
            "a follower's journal directory",
            str(directory / OWNER),
            "the file that identifies the follower cannot be decoded",
        ) from error
    finally:
        files.close(descriptor)


_HEADER_VERSION = 1
_HEADER_MAGIC = b"RLJS"
BLOCK_BYTES = 4096
FIRST = 2 * BLOCK_BYTES
"""Offset of the first record."""
_HEADER = struct.Struct(f">4sB3x{SALT_BYTES}sQQIIII")
_SPARE = "spare"
_NAME = re.compile(rf"([0-9a-f]{{16}}){re.escape(SEGMENT_SUFFIX)}")


class Header(msgspec.Struct, frozen=True):
    """A segment's own description. previous: number of the one before, 0 if this is the first; ends are offsets."""

    number: int
    salt: bytes
    previous: int = 0
    previous_end: int = 0
    previous_databases: int = 0
    synced: int = FIRST
    databases: int = 0


def encode_header(header: Header) -> bytes:
    """The first `FIRST` bytes of a segment."""
    fixed = _HEADER.pack(
        _HEADER_MAGIC, _HEADER_VERSION, header.salt, header.number, header.previous, header.previous_end,
        header.previous_databases, header.synced, header.databases,
    )  # fmt: skip
    return (fixed + _CHECKSUM.pack(zlib.crc32(fixed))).ljust(BLOCK_BYTES, b"\0") * 2


def decode_header(data: bytes, number: int) -> Header | None:
    """The header of segment `number` from its first bytes, None if both copies are damaged."""
    for start in (0, BLOCK_BYTES):
        header = _decode_copy(data[start : start + BLOCK_BYTES])
        if header is not None and header.number == number:
            return header
    return None


def _decode_copy(block: bytes) -> Header | None:
    if len(block) < _HEADER.size + _CHECKSUM.size or block[: len(_HEADER_MAGIC)] != _HEADER_MAGIC:
        return None
    (checksum,) = _CHECKSUM.unpack_from(block, _HEADER.size)
    if checksum != zlib.crc32(block[: _HEADER.size]):
        return None
    _, version, salt, number, previous, end, databases, synced, own = _HEADER.unpack_from(block)
    check_stored(f"journal segment {number}", version, _HEADER_VERSION)
    return Header(number, salt, previous, end, databases, synced, own)


def path_of(directory: Path, number: int) -> Path:
    """Where a segment is."""
    return directory / f"{number:016x}{SEGMENT_SUFFIX}"


def numbers(files: Files, directory: Path) -> list[int]:
    """The numbers of the segments in a directory, ascending."""
    found = map(_NAME.fullmatch, files.names(directory))
    return sorted(int(match[1], 16) for match in found if match is not None)


class OpenSegment:
    """The segment that is written to. Used by one thread. needed: the end of what counts only once it is synced.

    Invariants: synced <= end <= capacity; a mark always fits behind what was written.
    """

    def __init__(self, files: Files, descriptor: int, header: Header, databases: set[bytes]) -> None:
        self._files, self._descriptor, self._databases = files, descriptor, databases
        self.header = header
        self.capacity = files.size(descriptor)
        self.end = self.synced = self.needed = header.synced
        self._noting = self._noted = header.synced
        self._zeroed = min(self.end + JOURNAL_ZERO_BYTES, self.capacity)

    @property
    def unmarked(self) -> bool:
        """Whether the disk does not say yet that all is synced which is."""
        return min(self.needed, self.synced) > self._noted

    @property
    def databases(self) -> int:
        """How many databases have records here."""
        return len(self._databases)

    def fits(self, size: int) -> bool:
        """Whether records of `size` bytes in all have room, and a mark behind them."""
        return self.end + size + SYNCED.size <= self.capacity

    def append(self, records: Sequence[Parts]) -> list[Location]:
        """Writes records that fit, by one call to the system. After an error the segment must not be written to."""
        encoder = Encoder(self.header.number, self.header.salt, self.end, self.synced, self._databases)
        locations = [encoder.add(one) for one in records]
        ahead = 0  # how many zeros to write behind the records: none if the next ones overwrite zeros anyway
        if encoder.end > self._zeroed and encoder.end - self.end < JOURNAL_ZERO_BYTES:
            ahead = min(JOURNAL_ZERO_BYTES, self.capacity - encoder.end)
        self._files.pwrite(self._descriptor, encoder.take(zeros=ahead), self.end)
        self._zeroed = max(self._zeroed, encoder.end + ahead)
        self.end, self._noting = encoder.end, self.synced
        if any(one.kind not in LAZY for one in records):
            self.needed = self.end
        return locations

    def sync(self) -> None:
        """All that was written is durable on return. After an error the segment must not be written to."""
        self._files.fdatasync(self._descriptor)
        self.synced, self._noted = self.end, self._noting

    def close(self) -> None:
        """Gives the file back."""
        self._files.close(self._descriptor)


def create(files: Files, directory: Path, header: Header, body: bytes, sizes: Sequence[int]) -> int:
    """A descriptor of a new segment that holds `body` durably; an older file of its number is replaced in one step.

    sizes: bytes to preallocate, the next one is tried when there is no room. Raises `StorageFull`, with nothing
    changed, if there is none for the last.
    """
    with full_as_error(directory):
        descriptor = files.open(directory / _SPARE, create=True)
        try:
            _reserve(files, descriptor, sizes)
            files.pwrite(descriptor, encode_header(header) + body, 0)
            _zero(files, descriptor, header.synced)
            files.fdatasync(descriptor)
            files.rename(directory / _SPARE, path_of(directory, header.number))
        except OSError:
            files.close(descriptor)
            raise
    files.sync_directory(directory)
    return descriptor


def prepare(files: Files, directory: Path, size: int) -> bool:
    """Whether the file that becomes the next segment is preallocated; False if there is no room for it."""
    with suppress(StorageFull), full_as_error(directory):
        descriptor = files.open(directory / _SPARE, create=True)
        try:
            _reserve(files, descriptor, [size])
        finally:
            files.close(descriptor)
        return True
    return False


def _reserve(files: Files, descriptor: int, sizes: Sequence[int]) -> None:
    for size in sizes:
        try:
            files.allocate(descriptor, size)
        except OSError as error:
            files.truncate(descriptor, 0)
            if not is_full(error) or size == sizes[-1]:
                raise
        else:
            return


def _zero(files: Files, descriptor: int, end: int) -> None:
    """Zeros behind `end`: blocks that were never written sync more slowly."""
    ahead = min(JOURNAL_ZERO_BYTES, files.size(descriptor) - end)
    if ahead > 0:
        files.pwrite(descriptor, bytes(ahead), end)
