"""Generations of a database file: each process that uses a primary's or replica's directory gets its own folder.

    lock                     locked with `flock` by the directory's owner; contains the directory's id
    record                   which log entries the database file contains, and the boot id for which that holds
    generation-00000007/     the owner's database, database-wal and database-shm, and a replica's marks
    keys                     a primary's recent idempotency keys, and the log position at which they were saved
    drill, swept             when a primary last ran the restore check and retention on its archive
    transfers/               temporary files of imports and exports; emptied at startup

SQLite recovers every complete transaction that it finds in a `-wal` file, even one that no quorum has stored. A process
therefore never opens its predecessor's WAL. It moves only the database file into a new folder with an unused name.

Nothing here is fsynced, because the files are only a cache. The record is invalid after a reboot. Within one boot, the
page cache keeps what a process wrote before it died.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final, Self

import msgspec

from raylite.actors.core.chunk import decode_pages, describe, encoded_outcomes_of
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.storage.directory import (
    DATABASE,
    DatabaseDirectory,
    DatabaseFileRecord,
    remove_generation,
    stop_readers,
)
from raylite.actors.storage.files import as_storage_full, write_all
from raylite.actors.storage.wal_format import EMPTY_DATABASE, PAGE_SIZE
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.errors import Corrupt, Unreachable

_PAGE_COUNT_OFFSET: Final = 28


class DatabaseGeneration:
    """A database file in a folder that belongs to one process. Each new owner moves the file into a new folder.

    When that folder is created, no other process has the file open.

    Attributes:
        reset_reason: Why the previous file was replaced by an empty one. Empty if it was reused, or if there was none.
        is_new: Whether the file was created instead of taken over from the previous generation.
        keys: The idempotency keys as of the entry `applied`. The primary and its replay keep them in step with it.
    """

    def __init__(
        self,
        directory: DatabaseDirectory,
        path: Path,
        record: DatabaseFileRecord,
        reset_reason: str,
        *,
        is_new: bool = True,
    ) -> None:
        self.directory, self.path, self.record, self.reset_reason = directory, path, record, reset_reason
        self.is_new = is_new
        self.database = path / DATABASE
        self.keys = directory.read_idempotency_keys(record.applied)
        self._is_invalidated = False

    @classmethod
    def begin(cls, directory: DatabaseDirectory, database_id: str) -> DatabaseGeneration:
        """Move the previous owner's database file into a new folder.

        Start with an empty file if its metadata is invalid.

        If the metadata has a replay target, the file may contain partly applied entries (see `DatabaseFileRecord`).
        """
        try:
            record, database = _find_database_file(directory, database_id)
            stop_readers(database.parent)
        except Corrupt as error:
            return cls.create_empty(directory, database_id, error.summary)
        if record is None:
            return cls.create_empty(directory, database_id, "")
        folder = directory.create_generation_folder()
        os.replace(database, folder / DATABASE)
        _remove_other_generations(directory, folder)
        generation = cls(directory, folder, record, "", is_new=False)
        if record.goal:
            try:
                generation._extend_to_header_size()
            except OSError as error:
                return cls.create_empty(
                    directory, database_id, f"page 1 gives an invalid database size: {error}"
                )
        return generation

    @classmethod
    def create_empty(
        cls, directory: DatabaseDirectory, database_id: str, reset_reason: str
    ) -> DatabaseGeneration:
        """Create a new folder with an empty database at the start of the log, and delete the earlier folders."""

        def write(path: Path) -> None:
            try:
                path.write_bytes(EMPTY_DATABASE)
            except OSError as error:
                raise as_storage_full(error, str(path)) from error

        return cls._create(
            directory,
            DatabaseFileRecord(database_id, directory.boot, origin(database_id)),
            write,
            reset_reason,
        )

    @classmethod
    def seed(cls, path: Path, database_id: str, applied: Bookmark, write: Callable[[Path], None]) -> None:
        """Put a database file at log position `applied` into the directory `path`, for the next process that locks it.

        The callback `write` creates the file. Raises `Unreachable` if a process uses the directory. If `write` raises,
        the directory has no usable file.
        """
        directory = DatabaseDirectory.claim(path, 0)
        try:
            cls._create(directory, DatabaseFileRecord(database_id, directory.boot, applied), write, "")
        finally:
            directory.release()

    @staticmethod
    def remove_unused_seed(path: Path) -> None:
        """Delete a directory that `seed` prepared, unless a process has used it or is using it."""
        if not path.is_dir():
            return
        try:
            directory = DatabaseDirectory.claim(path, 0)
        except Unreachable:
            return
        try:
            if directory.folders() == [directory.folder(1)]:
                shutil.rmtree(path)
        finally:
            directory.release()

    @classmethod
    def _create(
        cls,
        directory: DatabaseDirectory,
        record: DatabaseFileRecord,
        write: Callable[[Path], None],
        reset_reason: str,
    ) -> DatabaseGeneration:
        directory.invalidate()
        folder = directory.create_generation_folder()
        _remove_other_generations(directory, folder)
        write(folder / DATABASE)
        directory.write_record(record)
        return cls(directory, folder, record, reset_reason)

    @property
    def applied(self) -> Bookmark:
        """The position up to which the database file certainly contains every entry."""
        return self.record.applied

    @property
    def goal(self) -> Bookmark | None:
        """The position up to which the file may contain partly applied entries, or None."""
        return self.record.goal

    def set_goal_position(self, goal: Bookmark) -> None:
        """Record that the committed entries up to `goal` are about to be written. Call this before writing them.

        Raises `Corrupt` if the file may already contain parts of later entries.
        """
        if self.record.goal and self.record.goal.sequence > goal.sequence:
            raise Corrupt(
                "a database copy",
                f"partly updated to bookmark {self.record.goal}",
                f"the file may contain newer writes than the state to which it must be rebuilt ({goal})",
            )
        if goal != self.record.goal and goal.digest != self.record.applied.digest:
            self._replace_record(msgspec.structs.replace(self.record, goal=goal))

    def set_applied_position(self, applied: Bookmark, keys: IdempotencyKeys | None = None) -> None:
        """Record that the file contains every entry up to `applied`. Later entries may be partly applied.

        `keys` are the idempotency keys as of that entry, if they are known.
        """
        if keys is not None:
            self.directory.write_idempotency_keys(applied, keys)
            self.keys = keys
        goal = self.record.goal
        if goal is not None and goal.sequence > applied.sequence:
            self._replace_record(msgspec.structs.replace(self.record, applied=applied))
            self._extend_to_header_size()
        elif goal or applied != self.record.applied:
            self._replace_record(msgspec.structs.replace(self.record, applied=applied, goal=None))

    def invalidate(self) -> None:
        """Mark the database file as unusable, so that its next owner starts with an empty file.

        Any thread may call this.
        """
        self._is_invalidated = True
        self.directory.invalidate()

    def _replace_record(self, record: DatabaseFileRecord) -> None:
        self.directory.write_record(record)
        self.record = record
        if self._is_invalidated:  # another thread called `invalidate` in the meantime
            self.directory.invalidate()

    def _extend_to_header_size(self) -> None:
        """Extend the file to the size in its header, or SQLite would reject it. Replay fills in the missing pages."""
        with self.database.open("r+b") as file:
            head = file.read(_PAGE_COUNT_OFFSET + 4)
            size = int.from_bytes(head[_PAGE_COUNT_OFFSET:]) * PAGE_SIZE
            if os.fstat(file.fileno()).st_size < size:
                file.truncate(size)


def _find_database_file(
    directory: DatabaseDirectory, database_id: str
) -> tuple[DatabaseFileRecord | None, Path]:
    """Return the directory's stored metadata and the path of its database file, or raise `Corrupt`.

    If there is no metadata, the result is None and a meaningless path.
    """
    record = directory.read_record()
    if record is None:
        return None, directory.path
    if record.database_id != database_id or record.boot != directory.boot:
        raise Corrupt(
            "a database copy",
            str(directory.path),
            "the copy belongs to another database"
            if record.database_id != database_id
            else "the machine has rebooted, and the copy may have lost writes because it is not fsynced",
        )
    found = [folder / DATABASE for folder in directory.folders() if (folder / DATABASE).exists()]
    if len(found) != 1:
        raise Corrupt(
            "a database copy", str(directory.path), f"found {len(found)} database files, expected 1"
        )
    size = found[0].stat().st_size
    if not size or size % PAGE_SIZE:
        raise Corrupt(
            "a database copy",
            str(found[0]),
            f"file size ({size} bytes) is not a positive multiple of the page size",
        )
    return record, found[0]


def _remove_other_generations(directory: DatabaseDirectory, kept: Path) -> None:
    for folder in directory.folders():
        if folder != kept:
            remove_generation(folder)


class DatabaseFileReplay:
    """Applies log chunks directly to a database file, without a WAL, to bring a new primary's file up to date.

    SQLite must not have the file open. Entering this context stores the committed entry `position` as the replay target
    in the file's metadata. Leaving it records `position` as applied, if it was reached without an error. An earlier
    replay's target beyond `position` is kept.
    """

    def __init__(self, generation: DatabaseGeneration, position: Bookmark) -> None:
        self.position, self.reached = position, generation.applied
        self._generation = generation
        goal = generation.goal
        # A goal of an earlier epoch cannot come after `position` in any log.
        self._ends_before_old_goal = bool(
            goal and goal.sequence > position.sequence and goal.epoch >= position.epoch
        )
        self._old_goal = None if self._ends_before_old_goal else goal
        self._keys = generation.keys.copy()
        self._is_at_entry_end = True
        self._fd = -1

    def __enter__(self) -> Self:
        if not self._ends_before_old_goal:
            self._generation.set_goal_position(self.position)
        self._fd = os.open(self._generation.database, os.O_RDWR | os.O_CLOEXEC)
        return self

    def write(self, encoded: bytes | memoryview) -> Bookmark:
        """Apply the next chunk and return its position. Raise `Corrupt` if it is out of order, or `StorageFull`."""
        chunk = describe(self.reached, encoded)
        header, pages = decode_pages(encoded)
        if self.reached == self.position or (pages.numbers and header.page_size != PAGE_SIZE):
            raise Corrupt(
                "the log that was being applied to a database copy",
                f"entry {chunk.position}",
                f"the log should have ended at bookmark {self.position}, before this entry"
                if self.reached == self.position
                else f"the entry has a page size of {header.page_size} instead of {PAGE_SIZE}",
            )
        for number, content in zip(pages.numbers, pages.contents, strict=True):
            write_all(self._fd, content, (number - 1) * PAGE_SIZE, str(self._generation.database))
        if header.last and header.database_pages:
            os.ftruncate(self._fd, header.database_pages * PAGE_SIZE)
        self._keys.add(chunk.position.sequence, encoded_outcomes_of(header))
        self._advance(chunk.position, whole=chunk.last)
        return chunk.position

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        os.close(self._fd)
        if kind is not None:
            return
        if self.reached.digest != self.position.digest or not self._is_at_entry_end or self._old_goal:
            raise Corrupt(
                "the log that was being applied to a database copy",
                f"last entry {self.reached}",
                f"the log did not reach the target entry {self._old_goal or self.position}",
            )
        self._generation.set_applied_position(self.position, self._keys)

    def _advance(self, position: Bookmark, *, whole: bool) -> None:
        self.reached, self._is_at_entry_end = position, whole
        if whole and self._old_goal and self._old_goal.digest == position.digest:
            self._old_goal = None
