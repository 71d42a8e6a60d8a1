"""Generations of a database file: each process that uses a primary's or replica's directory gets its own folder.

    lock                     locked with `flock` by the directory's owner; contains its id, and a sleeper's stamp
    record                   which log entries the database file contains, and the boot id for which that holds
    generation-00000007/     the owner's database, database-wal and database-shm, and a replica's marks
    keys                     the recent idempotency keys, and the log position at which they were saved
    keys.added               the keys that a replica's checkpoints have added since
    drill, swept             when a primary last ran the restore check and retention on its archive
    forked                   the log entry at which a primary last forked its current state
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
from functools import cached_property
from pathlib import Path
from typing import Final, Self

import msgspec

from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.storage.directory import (
    DATABASE_FILE_NAME,
    DIRECTORIES_READ_IN_PROCESS,
    DatabaseDirectory,
    DatabaseFileMetadata,
    has_only_first_generation,
    read_file_metadata,
    remove_generation_folder,
    stop_direct_file_readers,
)
from raylite.actors.storage.files import to_storage_full_if_no_space, translate_disk_full, write_all
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT, PAGE_SIZE
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt, Unreachable
from raylite.protocol.replication.chunk import (
    consecutive_page_runs,
    decode_pages,
    encoded_idempotency_records,
    parse_chunk_metadata,
)
from raylite.runtime.platform import machine

_SQLITE_HEADER_PAGE_COUNT_OFFSET: Final = 28
_SQLITE_MAGIC_AND_PAGE_SIZE: Final = EMPTY_DATABASE_FILE_CONTENT[:18]


class DatabaseFileGeneration:
    """A primary's or replica's database file, in a numbered folder that only one process ever uses.

    Each new process moves the file into a new folder, so that it never opens its predecessor's WAL.
    When that folder is created, no other process has the file open.

    Attributes:
        previous_file_discard_reason: Why the previous file was replaced by an empty one. Empty if it was
            reused, or if there was none.
        is_newly_created_file: Whether the file was created instead of taken over from the previous process.
    """

    def __init__(
        self,
        directory: DatabaseDirectory,
        path: Path,
        record: DatabaseFileMetadata,
        reset_reason: str,
        *,
        is_new: bool = True,
    ) -> None:
        self.directory = directory
        self.folder_path = path
        self.file_metadata = record
        self.previous_file_discard_reason = reset_reason
        self.is_newly_created_file = is_new
        self.database_path = path / DATABASE_FILE_NAME
        self._is_invalidated = False

    @classmethod
    def take_over_previous_file(
        cls, directory: DatabaseDirectory, database_id: str
    ) -> DatabaseFileGeneration:
        """Move the database file that the previous process left into a new folder, and return that generation.

        If the file's metadata is missing or invalid, the new generation starts with an empty database.
        If `replay_target_position` is set, the file may contain partly applied log entries.
        """
        try:
            record, database = _find_database_file(directory, database_id)
            stop_direct_file_readers(database.parent)
        except Corrupt as error:
            return cls.create_empty(directory, database_id, error.summary)
        if record is None:
            return cls.create_empty(directory, database_id, "")
        folder = directory.create_generation_folder()
        os.replace(database, folder / DATABASE_FILE_NAME)
        _remove_other_generations(directory, folder)
        generation = cls(directory, folder, record, "", is_new=False)
        if record.replay_target_position:
            try:
                generation._extend_to_size_in_header()
            except OSError as error:
                return cls.create_empty(
                    directory, database_id, f"page 1 gives an invalid database size: {error}"
                )
        return generation

    @classmethod
    def move_file(
        cls, source: DatabaseDirectory, target: DatabaseDirectory, database_id: str
    ) -> DatabaseFileGeneration:
        """Move the file from `source` to `target`, and leave an empty database in `source`.

        The file is taken over first, so its WAL is gone and no client reads it. It moves while neither directory has
        metadata. A crash can therefore lose the file, but cannot leave it with the wrong position.
        """
        with translate_disk_full(target.path):
            previous = cls.take_over_previous_file(source, database_id)

            def move(path: Path) -> None:
                source.invalidate_database_file()
                os.replace(previous.database_path, path)
                source.move_idempotency_keys(target)

            moved = cls._create_in_new_folder(target, previous.file_metadata, move, "")
            cls.create_empty(source, database_id, "")
        return moved

    @classmethod
    def create_empty(
        cls, directory: DatabaseDirectory, database_id: str, reset_reason: str
    ) -> DatabaseFileGeneration:
        """Create a new folder with an empty database at the start of the log, and delete the earlier folders."""
        start = empty_log_bookmark(database_id)
        return cls.create_with_content(
            directory, database_id, start, EMPTY_DATABASE_FILE_CONTENT, reset_reason
        )

    @classmethod
    def create_with_content(
        cls,
        directory: DatabaseDirectory,
        database_id: str,
        applied: Bookmark,
        content: bytes,
        reset_reason: str = "",
    ) -> DatabaseFileGeneration:
        """Create a new folder with this file at the log position `applied`, and delete the earlier folders."""

        def write(path: Path) -> None:
            try:
                path.write_bytes(content)
            except OSError as error:
                raise to_storage_full_if_no_space(error, str(path)) from error

        return cls._create_in_new_folder(
            directory,
            DatabaseFileMetadata(database_id, directory.boot_id, applied),
            write,
            reset_reason,
        )

    @classmethod
    def prepopulate_with_database_file(
        cls, path: Path, database_id: str, applied: Bookmark, write: Callable[[Path], None]
    ) -> None:
        """Put a database file at log position `applied` into the directory `path`, for the next process that locks it.

        The callback `write` creates the file. Raises `Unreachable` if a process uses the directory. If `write` raises,
        the directory has no usable file.
        """
        directory = DatabaseDirectory.create_and_lock(path, 0)
        try:
            cls._create_in_new_folder(
                directory, DatabaseFileMetadata(database_id, directory.boot_id, applied), write, ""
            )
        finally:
            directory.unlock()

    @staticmethod
    def remove_unused_prepopulated_dir(path: Path) -> None:
        """Delete a directory that `prepopulate_with_database_file` filled, unless a process uses or has used it.

        Any other directory is not locked, because that would remove the stamp of its sleeping primary.
        """
        if not has_only_first_generation(path):
            return
        try:
            directory = DatabaseDirectory.create_and_lock(path, 0)
        except Unreachable:
            return
        try:
            if has_only_first_generation(path):
                shutil.rmtree(path)
        finally:
            directory.unlock()

    @classmethod
    def _create_in_new_folder(
        cls,
        directory: DatabaseDirectory,
        record: DatabaseFileMetadata,
        write: Callable[[Path], None],
        reset_reason: str,
    ) -> DatabaseFileGeneration:
        directory.invalidate_database_file()
        folder = directory.create_generation_folder()
        _remove_other_generations(directory, folder)
        write(folder / DATABASE_FILE_NAME)
        directory.write_file_metadata(record)
        return cls(directory, folder, record, reset_reason)

    @cached_property
    def idempotency_keys(self) -> IdempotencyKeys:
        """The idempotency keys as of `applied_position`. The primary and its replay keep them in step with it.

        They are loaded on first use, because a replica does not need them.
        """
        return self.directory.read_idempotency_keys(self.applied_position)

    @property
    def applied_position(self) -> Bookmark:
        """The log position up to which all entries are known to be applied to the database file."""
        return self.file_metadata.applied_position

    @property
    def replay_target_position(self) -> Bookmark | None:
        """The log position that an unfinished replay or checkpoint was to reach, or None if there is none.

        Log entries up to this position may be only partly written to the database file.
        """
        return self.file_metadata.replay_target_position

    def set_replay_target_position(self, goal: Bookmark) -> None:
        """Store in the file's metadata that the committed log entries up to `goal` are about to be applied.

        Call this before writing their pages, so that the next process can detect a partly written file.
        Raises `Corrupt` if the file may already contain parts of entries after `goal`.
        """
        if (
            self.file_metadata.replay_target_position
            and self.file_metadata.replay_target_position.sequence > goal.sequence
        ):
            raise Corrupt(
                "a database copy",
                f"partly updated to bookmark {self.file_metadata.replay_target_position}",
                f"the file may contain newer writes than the state to which it must be rebuilt ({goal})",
            )
        if (
            goal != self.file_metadata.replay_target_position
            and goal.digest != self.file_metadata.applied_position.digest
        ):
            self._replace_file_metadata(
                msgspec.structs.replace(self.file_metadata, replay_target_position=goal)
            )

    def set_applied_position(self, applied: Bookmark, keys: IdempotencyKeys | None = None) -> None:
        """Record that the file contains every entry up to `applied`. Later entries may be partly applied.

        `keys` are the idempotency keys as of that entry, if they are known.
        """
        if keys is not None:
            self.directory.write_idempotency_keys(applied, keys)
            self.idempotency_keys = keys
        goal = self.file_metadata.replay_target_position
        if goal is not None and goal.sequence > applied.sequence:
            self._replace_file_metadata(msgspec.structs.replace(self.file_metadata, applied_position=applied))
            self._extend_to_size_in_header()
        elif goal or applied != self.file_metadata.applied_position:
            self._replace_file_metadata(
                msgspec.structs.replace(
                    self.file_metadata, applied_position=applied, replay_target_position=None
                )
            )
        if keys is not None:  # the added ones may have returned rows that `keys` has dropped
            self.directory.remove_added_idempotency_keys()

    def invalidate(self) -> None:
        """Mark the database file as unusable, so that its next owner starts with an empty file.

        Any thread may call this.
        """
        self._is_invalidated = True
        self.directory.invalidate_database_file()

    def _replace_file_metadata(self, record: DatabaseFileMetadata) -> None:
        self.directory.write_file_metadata(record)
        self.file_metadata = record
        if self._is_invalidated:  # another thread called `invalidate` in the meantime
            self.directory.invalidate_database_file()

    def _extend_to_size_in_header(self) -> None:
        """Extend the file to the size in its header, or SQLite would reject it. Replay fills in the missing pages."""
        with self.database_path.open("r+b") as file:
            head = file.read(_SQLITE_HEADER_PAGE_COUNT_OFFSET + 4)
            size = int.from_bytes(head[_SQLITE_HEADER_PAGE_COUNT_OFFSET:]) * PAGE_SIZE
            if os.fstat(file.fileno()).st_size < size:
                file.truncate(size)


def read_current_metadata(path: Path, database_id: str) -> DatabaseFileMetadata | None:
    """Return the metadata in the directory `path`, or None unless it is valid for this database and this boot.

    Without the directory's lock, the result is only a hint.
    """
    try:
        record = read_file_metadata(path)
    except (Corrupt, OSError):
        return None
    if record and (record.database_id, record.boot_id) == (database_id, machine.current_machine.boot_id()):
        return record
    return None


def check_file_for_move(directory: DatabaseDirectory, database_id: str) -> DatabaseFileMetadata:
    """Stop the clients that read a directory's file, and return its metadata.

    Raises `Corrupt` if the file cannot be reused, has an invalid header or is truncated, or if a read does not end.
    """
    record, path = _find_database_file(directory, database_id)
    if record is None:
        raise Corrupt("a database copy", str(directory.path), "the copy has no metadata")
    stop_direct_file_readers(path.parent)
    if directory.path.resolve() in DIRECTORIES_READ_IN_PROCESS:
        # SQLite keeps one WAL-index for each file and process, so the next owner would get the old index.
        raise Corrupt("a database copy", str(path), "a client in this process still has the file open")
    with path.open("rb") as file:
        head = file.read(_SQLITE_HEADER_PAGE_COUNT_OFFSET + 4)
    is_short = path.stat().st_size < int.from_bytes(head[_SQLITE_HEADER_PAGE_COUNT_OFFSET:]) * PAGE_SIZE
    if not head.startswith(_SQLITE_MAGIC_AND_PAGE_SIZE) or (is_short and not record.replay_target_position):
        raise Corrupt("a database copy", str(path), "the header is invalid, or the file is truncated")
    return record


def _find_database_file(
    directory: DatabaseDirectory, database_id: str
) -> tuple[DatabaseFileMetadata | None, Path]:
    """Return the directory's stored metadata and the path of its database file.

    If there is no metadata, the result is None and a meaningless path. Raises `Corrupt` if the file is
    missing or malformed, belongs to another database, or was written before the machine's last reboot.
    """
    record = directory.read_file_metadata()
    if record is None:
        return None, directory.path
    if record.database_id != database_id or record.boot_id != directory.boot_id:
        raise Corrupt(
            "a database copy",
            str(directory.path),
            "the copy belongs to another database"
            if record.database_id != database_id
            else "the machine has rebooted, and the copy may have lost writes because it is not fsynced",
        )
    found = [
        folder / DATABASE_FILE_NAME
        for folder in directory.list_file_generation_folders()
        if (folder / DATABASE_FILE_NAME).exists()
    ]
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
    for folder in directory.list_file_generation_folders():
        if folder != kept:
            remove_generation_folder(folder)


class DatabaseFileReplay:
    """A context manager that writes log entries straight into a database file, up to the entry `position`.

    It brings a new primary's file up to date without a WAL. SQLite must not have the file open, and
    `position` must be committed.

    On entry, the file's metadata records `position` as the target, so that an interrupted replay can be
    detected. If an interrupted replay had a later target, that one is kept. On exit without an error,
    `position` is recorded as applied, or `Corrupt` is raised if it was not reached.
    """

    def __init__(self, generation: DatabaseFileGeneration, position: Bookmark) -> None:
        self.target_position = position
        self.last_replayed_log_position = generation.applied_position
        self._database_file_generation = generation
        goal = generation.replay_target_position
        # A goal of an earlier epoch cannot come after `position` in any log.
        self._had_later_target = bool(
            goal and goal.sequence > position.sequence and goal.epoch >= position.epoch
        )
        self._interrupted_target = None if self._had_later_target else goal
        self._idempotency_keys = generation.idempotency_keys.copy()
        self._is_at_entry_boundary = True
        self._fd = -1

    def __enter__(self) -> Self:
        if not self._had_later_target:
            self._database_file_generation.set_replay_target_position(self.target_position)
        self._fd = os.open(self._database_file_generation.database_path, os.O_RDWR | os.O_CLOEXEC)
        return self

    def apply_chunk(self, encoded: bytes | memoryview) -> Bookmark:
        """Write the pages of the next log chunk into the database file, and return the chunk's log position.

        Raises `Corrupt` if the chunk is invalid or out of order, and `StorageFull` if the disk is full.
        """
        chunk = parse_chunk_metadata(self.last_replayed_log_position, encoded)
        header, pages = decode_pages(encoded)
        if self.last_replayed_log_position == self.target_position or (
            pages.page_numbers and header.page_size != PAGE_SIZE
        ):
            raise Corrupt(
                "the log that was being applied to a database copy",
                f"entry {chunk.position}",
                f"the log should have ended at bookmark {self.target_position}, before this entry"
                if self.last_replayed_log_position == self.target_position
                else f"the entry has a page size of {header.page_size} instead of {PAGE_SIZE}",
            )
        for number, content in consecutive_page_runs(pages):
            write_all(
                self._fd, content, (number - 1) * PAGE_SIZE, str(self._database_file_generation.database_path)
            )
        if header.is_last_in_entry and header.database_page_count:
            os.ftruncate(self._fd, header.database_page_count * PAGE_SIZE)
        self._idempotency_keys.add_encoded_write_results(
            chunk.position.sequence, encoded_idempotency_records(header)
        )
        self._advance_replayed_log_position(chunk.position, whole=chunk.is_last_in_entry)
        return chunk.position

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        os.close(self._fd)
        if kind is not None:
            return
        if (
            self.last_replayed_log_position.digest != self.target_position.digest
            or not self._is_at_entry_boundary
            or self._interrupted_target
        ):
            raise Corrupt(
                "the log that was being applied to a database copy",
                f"last entry {self.last_replayed_log_position}",
                f"the log did not reach the target entry {self._interrupted_target or self.target_position}",
            )
        self._database_file_generation.set_applied_position(self.target_position, self._idempotency_keys)

    def _advance_replayed_log_position(self, position: Bookmark, *, whole: bool) -> None:
        self.last_replayed_log_position = position
        self._is_at_entry_boundary = whole
        if whole and self._interrupted_target and self._interrupted_target.digest == position.digest:
            self._interrupted_target = None
