"""A primary's file whose process dies at a chosen write."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

import msgspec

from raylite.actors.core.entry_writer import LogEntryWriter, NewlyWrittenChunk
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.features.extensions import WRITE_CONNECTION_EXTENSIONS
from raylite.actors.storage.directory import DatabaseDirectory, DatabaseFileMetadata
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.storage.page_set import PageSet
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT, PAGE_SIZE
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES, Mode, Query, Statement
from raylite.protocol.replication.chunk import decode_pages

DATABASE = "d0c"

Cut = Callable[[Path, bytes, int], None]
"""Told of every write before it is done: the file, the bytes, where."""


def _nothing(_path: Path, _data: bytes, _offset: int) -> None:
    """A write that nobody cuts."""


class _Directory(DatabaseDirectory):
    """One that tells of writes to the record and the keys."""

    cut: Cut = staticmethod(_nothing)

    def write_file_metadata(self, record: DatabaseFileMetadata) -> None:
        self.cut(self.path / "record.new", record.encode(), 0)
        super().write_file_metadata(record)

    def write_idempotency_keys(self, certain: Bookmark, keys: IdempotencyKeys) -> None:
        self.cut(self.path / "keys", b"half of what was to be written", 0)
        super().write_idempotency_keys(certain, keys)


class Left(msgspec.Struct, frozen=True):
    """What a killed process leaves, and the newest confirmed entry then. before: the write that it cut."""

    path: Path
    committed: Bookmark
    before: str


class Entry(msgspec.Struct, frozen=True):
    """place, pieces, and the file with it and all before it applied."""

    position: Bookmark
    encoded: tuple[bytes, ...]
    image: bytes


class Life:
    """A primary's life. left: what it would leave, were it killed at any of its writes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.left: list[Left] = []
        self.entries: list[Entry] = [Entry(empty_log_bookmark(DATABASE), (), EMPTY_DATABASE_FILE_CONTENT)]
        self.committed = empty_log_bookmark(DATABASE)
        self._directory = _Directory.create_and_lock(path / "primary", 0)
        generation = DatabaseFileGeneration.take_over_previous_file(self._directory, DATABASE)
        self._directory.cut = self.cut
        self._open: list[bytes] = []
        self._writer = LogEntryWriter(1, empty_log_bookmark(DATABASE), 0, lambda: 1)
        self.file = PrimaryDatabaseFile(
            generation, self._writer, self._take, extensions=WRITE_CONNECTION_EXTENSIONS
        )

    @property
    def tail(self) -> Bookmark:
        return self._writer.last_chunk_position

    def write(self, sql: str = "INSERT INTO t VALUES (randomblob(9000))") -> None:
        key = (self.tail.sequence + 1).to_bytes(IDEMPOTENCY_KEY_BYTES)
        query = Query(DATABASE, Mode.RUN, (Statement(sql),), "", 5.0, key=key)
        assert self.file.run_query(query, 5.0).execution_result.error is None

    def confirm(self) -> None:
        self.committed = self.tail

    def cut(self, path: Path, data: bytes, offset: int) -> None:
        """Twice: before the write, and with half of its bytes written."""
        if not path.is_relative_to(self._path / "primary") or path.suffix == ".db-journal":
            return
        what = f"{path.name} at {offset}: {len(data)} bytes"
        whole = self._copied(what)
        if data:
            torn = self._copied(f"half of {what}") / path.relative_to(self._path / "primary")
            with torn.open("r+b" if torn.exists() else "w+b") as file:
                file.seek(offset)
                file.write(data[: len(data) // 2])
        assert whole.exists()

    def close(self) -> None:
        self.file.close()
        self._directory.unlock()

    def _copied(self, what: str) -> Path:
        path = self._path / f"left-{len(self.left)}"
        shutil.copytree(self._path / "primary", path, ignore=shutil.ignore_patterns("*-shm"))
        self.left.append(Left(path, self.committed, what))
        return path

    def _take(self, made: Sequence[NewlyWrittenChunk]) -> None:
        for one in made:
            source = one.encoded_bytes_or_wal_chunk
            self._open.append(source if isinstance(source, bytes) else source.read_and_encode())
            if one.is_last_in_entry:
                image = applied(self.entries[-1].image, self._open)
                self.entries.append(Entry(one.position, tuple(self._open), image))
                self._open = []


def applied(image: bytes, encoded: Sequence[bytes]) -> bytes:
    """The pages of an entry over those before it, by the plainest means."""
    for one in encoded:
        header, pages = decode_pages(one)
        size = header.database_page_count * PAGE_SIZE
        new = bytearray(image.ljust(size, b"\0")[: size or None])
        for number, content in zip(pages.page_numbers, pages.contents, strict=True):
            new[(number - 1) * PAGE_SIZE : number * PAGE_SIZE] = content
        image = bytes(new)
    return image


def restore_whole_file(life, path):
    pages = PageSet(path.stat().st_size // 4096)
    pages.add(1, pages.page_count)
    with closing(life.file.snapshot()[0]) as snapshot:
        return life.file.restore_pages(path, pages, snapshot)
