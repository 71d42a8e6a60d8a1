"""What tests of cold storage share: a store in memory that can fail, and a real database whose commits are a log."""

from __future__ import annotations

import hashlib
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Self

import apsw
import msgspec
from tests.support.replica_process import check_of

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.manifest import Manifest, SnapshotState
from raylite.actors.cold.names import SegmentName, retention_timestamp_object_name
from raylite.actors.cold.restore import restore
from raylite.actors.cold.segment import open_segment
from raylite.actors.cold.store import PAGE_OBJECTS, ObjectInfo, Store
from raylite.actors.core.entry_writer import LogEntryWriter, NewlyWrittenChunk, WalChunk
from raylite.actors.sqlite.connection import connect
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT, PAGE_SIZE
from raylite.actors.writer.wal_reader import WalReader
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Error
from raylite.protocol.limits import UNREFERENCED_OBJECT_GRACE_SECONDS
from raylite.protocol.quorum import Members
from raylite.protocol.replication.chunk import decode_pages

DATABASE = "c01dc01d"
DAY = 24 * 3600.0
START_US = 1_800_000_000_000_000
NOW_US = 2 * START_US
"""Later than all that tests write."""


class Crash(Exception):
    """The process ends here."""


class MemoryStore:
    """A store in memory. time: its clock; writes: puts and deletes so far.

    crash_at: the write that is done and then ends the process; fail: an error for a call, by operation and name.
    """

    path_or_url = "memory"

    def __init__(self) -> None:
        self.objects: dict[str, tuple[bytes, float]] = {}
        self.time = START_US / 1e6
        self.writes = 0
        self.reads = 0
        self.listed = 0
        self.requests = Counter[str]()
        self.read_bytes = 0
        self.crash_at: int | None = None
        self.fail: Callable[[str, str], Error | None] = lambda _operation, _name: None
        self._lock = threading.Lock()

    def put(self, name: str, data: bytes) -> bool:
        self._begin("put", name)
        is_new = name not in self.objects
        self.objects.setdefault(name, (data, self.time))
        self._written()
        return is_new

    def ensure_object_durable(self, name: str) -> None:
        self._begin("sync", name)

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        self._begin("read", name)
        found = self.objects.get(name)
        if found is None:
            return None
        data = found[0][first:] if size is None else found[0][first : first + size]
        with self._lock:
            self.reads += 1
            self.read_bytes += len(data)
        return data

    def list(self, prefix: str, after: str = "", *, one_page: bool = False) -> list[ObjectInfo]:
        self._begin("list", prefix)
        inside = prefix + "/" if prefix else ""
        found = sorted(
            ObjectInfo(name, len(data), modified)
            for name, (data, modified) in self.objects.copy().items()
            # SeaweedFS skips the contents of a folder that `after` names.
            if name.startswith(inside) and name > after and not name.startswith(f"{after.rstrip('/')}/")
        )[: PAGE_OBJECTS if one_page else None]
        self.listed += len(found)
        self.requests["list"] += max(0, len(found) - 1) // PAGE_OBJECTS
        return found

    def delete(self, name: str) -> None:
        self._begin("delete", name)
        self.objects.pop(name, None)
        self._written()

    def now(self) -> float:
        self._begin("now", "")
        return self.time

    def change(self, name: str, data: bytes) -> None:
        """Damages an object."""
        self.objects[name] = (data, self.objects[name][1])

    def settle(self) -> None:
        """It was noted long ago that it would be this time now: what is old now may go at once."""
        self.objects[retention_timestamp_object_name(self.time)] = (
            b"",
            self.time - UNREFERENCED_OBJECT_GRACE_SECONDS,
        )

    def copy(self) -> MemoryStore:
        other = MemoryStore()
        other.objects, other.time = dict(self.objects), self.time
        return other

    def _begin(self, operation: str, name: str) -> None:
        with self._lock:
            self.requests[operation] += 1
        error = self.fail(operation, name)
        if error is not None:
            raise error

    def _written(self) -> None:
        self.writes += 1
        if self.writes == self.crash_at:
            raise Crash


class Entry(msgspec.Struct, frozen=True):
    """An entry: its place, time, pieces, and what the database is after it, byte for byte."""

    position: Bookmark
    time_us: int
    chunks: tuple[bytes, ...]
    image: bytes


class Log:
    """A real database, every commit of which becomes an entry, and beside it the plainest model of its pages."""

    def __init__(
        self,
        directory: Path,
        database_id: str = DATABASE,
        epoch: int = 1,
        start: Bookmark | None = None,
        image: bytes = EMPTY_DATABASE_FILE_CONTENT,
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.path = directory / "log.db"
        self.path.write_bytes(image)
        self.database_id, self.start, self.image = (
            database_id,
            start or empty_log_bookmark(database_id),
            image,
        )
        self.time_us = START_US
        self.writer = LogEntryWriter(epoch, self.start, 0, lambda: self.time_us)
        self.connection = connect(str(self.path), apsw.SQLITE_OPEN_READWRITE)
        self.connection.execute("PRAGMA wal_autocheckpoint=0; PRAGMA synchronous=OFF")
        self.connection.set_wal_hook(self._on_commit)
        self.reader = WalReader(self.path.with_name("log.db-wal"))
        self.entries: list[Entry] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def end(self) -> Bookmark:
        return self.writer.last_chunk_position

    def begin(self) -> None:
        """The first reign, with the table that `fill` writes to."""
        self.empty(1)
        self.run("CREATE TABLE t (k INTEGER PRIMARY KEY, x)")

    def grow(self, count: int, size: int) -> None:
        """Fills until there are `count` entries."""
        while len(self.entries) < count:
            self.fill(size)

    def run(self, sql: str, *values: bytes | str | int) -> Entry:
        """Runs what makes exactly one commit, a second later."""
        self.time_us += 1_000_000
        count = len(self.entries)
        self.connection.execute(sql, values)
        assert len(self.entries) == count + 1, f"{sql} is not one commit"
        return self.entries[-1]

    def fill(self, size: int) -> Entry:
        """Writes `size` random bytes in one transaction."""
        return self.run("INSERT INTO t (x) VALUES (randomblob(?))", size)

    def empty(self, epoch: int, note: bytes = b"") -> Entry:
        """A new reign begins. note: of a write with a key that changed nothing."""
        self.time_us += 1_000_000
        self.writer = LogEntryWriter(epoch, self.end, self.time_us, lambda: self.time_us)
        return self._add([self.writer.create_empty_entry(note)])

    def members(self, members: Members) -> Entry:
        self.time_us += 1_000_000
        return self._add([self.writer.create_membership_entry(members)])

    def chunks(self, first: int = 0, end: int | None = None) -> list[bytes]:
        return [chunk for entry in self.entries[first:end] for chunk in entry.chunks]

    def position(self, count: int) -> Bookmark:
        """Where the first `count` entries end."""
        return self.entries[count - 1].position if count else self.start

    def close(self) -> None:
        self.reader.close()
        self.connection.close()

    def _on_commit(self, _connection: apsw.Connection, _name: str, frames: int) -> int:
        commit = self.reader.read_commit(frames)
        made = self.writer.create_write_entry(
            commit.page_size,
            commit.database_page_count,
            commit.page_and_frame_numbers,
            self.reader.read_page,
            self._outcomes(),
        )
        self._add(list(made))
        return apsw.SQLITE_OK

    def _outcomes(self) -> bytes:
        return b""

    def _add(self, made: Sequence[NewlyWrittenChunk]) -> Entry:
        chunks = tuple(_bytes(one.encoded_bytes_or_wal_chunk) for one in made)
        for one in chunks:
            header, pages = decode_pages(one)
            image = bytearray(self.image.ljust(header.database_page_count * PAGE_SIZE, b"\0"))
            for number, content in zip(pages.page_numbers, pages.contents, strict=True):
                image[(number - 1) * PAGE_SIZE : number * PAGE_SIZE] = content
            if header.database_page_count:
                self.image = bytes(image[: header.database_page_count * PAGE_SIZE])
        self.entries.append(Entry(self.end, made[-1].unix_time_us, chunks, self.image))
        return self.entries[-1]


def _bytes(source: bytes | WalChunk) -> bytes:
    return source.read_and_encode() if isinstance(source, WalChunk) else source


def begun(store: Store | None = None) -> Archive:
    """An archive with nothing but its beginning."""
    made = Archive(store or MemoryStore(), DATABASE)
    made.upload_empty_database_snapshot()
    return made


def upload(archive: Archive, log: Log, cuts: Sequence[int], first: int = 0) -> list[SegmentName]:
    """Uploads the log's entries in segments that end behind these numbers of entries."""
    names: list[SegmentName] = []
    for cut in cuts:
        names.append(archive.upload_segment(log.position(first), log.chunks(first, cut)))
        first = cut
    return names


class ImagePages(msgspec.Struct, frozen=True):
    """A source of pages in memory."""

    snapshot_state: SnapshotState
    image: bytes

    def read_pages(self, first: int, count: int) -> bytes:
        return self.image[(first - 1) * PAGE_SIZE : (first - 1 + count) * PAGE_SIZE]


def snapshot_at(archive: Archive, log: Log, count: int, corrupt: Collection[str] = ()) -> Manifest:
    """A snapshot of the log's database after `count` entries."""
    entry = log.entries[count - 1]
    pages = len(entry.image) // PAGE_SIZE
    state = SnapshotState(log.database_id, entry.position, entry.time_us, pages, epoch_starts=((1, 1),))
    return archive.upload_snapshot(ImagePages(state, entry.image), corrupt)


def restored(archive: Archive, goal: Bookmark, path: Path) -> bytes:
    """The file that a restore makes, which SQLite finds whole."""
    state = restore(archive, goal, RealFileSystem(), path)
    image = path.read_bytes()
    assert state.bookmark == goal
    assert state.page_count * PAGE_SIZE == len(image)
    assert integrity(path) == "ok"
    return image


def integrity(path: Path) -> str:
    """What SQLite says of a file that nobody writes."""
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    connection = connect(f"file:{path}?immutable=1", flags)
    try:
        return check_of(connection)
    finally:
        connection.close()


def digest(store: MemoryStore) -> str:
    """Of all that is in a store."""
    return hashlib.blake2b(repr(sorted(store.objects.items())).encode()).hexdigest()


def run_within(store: MemoryStore, outer: Callable[[], object], inner: Callable[[], object], at: int) -> bool:
    """Whether the outer job made so many calls; before call `at` the inner one ran."""
    calls = itertools.count()

    def interrupt(_operation: str, _name: str) -> None:
        if next(calls) == at:
            store.fail = lambda _operation, _name: None
            inner()

    store.fail = interrupt
    outer()
    if next(calls) > at:
        return True
    store.fail = lambda _operation, _name: None
    inner()
    return False


def decode_segment(data, where):
    index, chunks = open_segment(data, where)
    return index, [*chunks]
