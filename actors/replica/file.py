"""A replica's database file: a plain SQLite database in WAL mode, to which log entries are written as SQLite would.

Entries go into `-wal` and the WAL-index as soon as they arrive. To SQLite they are an uncommitted
transaction, so no reader sees them. Once a quorum has committed them, publishing the WAL-index header makes
them visible.

A guard connection holds SQLite's write lock throughout. Without it, a reader that found the header's two
copies unequal during an update would take the lock, run WAL recovery, and erase the pending entries from the
index.

During a checkpoint the guard releases the lock and nothing is published, so no reader finds a torn header.
Pending entries are first copied to a nameless file, and afterwards into the new WAL. Memory holds only one
log chunk at a time.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import IO, Final

import apsw
import msgspec

from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.replica.in_process import PositionFileWriter
from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.connection import connect
from raylite.actors.storage.directory import DatabaseFileMetadata
from raylite.actors.storage.files import (
    RealWalFileOperations,
    WalFileOperations,
    is_disk_full,
    to_storage_full_if_no_space,
    translate_disk_full,
)
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.storage.wal_appender import AppendedFrames, WalAppender, WalPosition
from raylite.actors.storage.wal_format import FRAME_BYTES, PAGE_SIZE, write_page_into_frame_buffer
from raylite.actors.storage.wal_index import WalIndex
from raylite.actors.writer.result_expiry import without_rows
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, Error, StorageFull
from raylite.protocol.replication.chunk import (
    Chunk,
    ChunkHeader,
    ChunkPages,
    decode_pages,
    encoded_idempotency_records,
)
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime

_WAL_GROWTH_BEFORE_CHECKPOINT_RETRY_BYTES: Final = limits.WAL_CHECKPOINT_BYTES // 4


class UnpublishedLogChunk(msgspec.Struct, frozen=True):
    """A log chunk that is in the WAL but not yet visible. `appended_frames` is None if it has no pages."""

    position: Bookmark
    is_last_in_entry: bool
    database_page_count: int
    wal_end_position: WalPosition
    appended_frames: AppendedFrames | None
    idempotency_records: bytes


class ReplicaFile:
    """A replica's SQLite file, which one thread writes. Read-only connections in any process can read it.

    These invariants hold: readers see exactly the log up to `reader_visible_position`, which is committed.
    `_unpublished_chunks` continues from there, chunk by chunk. The database file never holds an uncommitted page.

    `StorageFull` changes nothing, unless a checkpoint lost the pending chunks. After that, as after
    `Corrupt`, every call raises `Corrupt`. Readers are not affected.

    Attributes:
        max_visible_position: The newest entry that a reader may have seen. It rises before `reader_visible_position`
            does.
        min_consistent_position: The entry up to which an earlier process may have partly written the file, or None once
            it is reached.
        _blocked_wal_bytes: The WAL's size when readers first blocked a checkpoint, or None if the last
            one completed.
    """

    def __init__(
        self,
        generation: DatabaseFileGeneration,
        medium: WalFileOperations | None = None,
        *,
        catches_up: bool = False,
    ) -> None:
        """Open the database file of `generation`. Raise `Corrupt` if SQLite cannot open it, or `StorageFull`.

        With `catches_up`, the file serves no reads until it has reached the position given to
        `set_catch_up_target`.
        """
        self._generation = generation
        self.database_path = generation.database_path
        self.reader_visible_position = self.max_visible_position = generation.applied_position
        self.min_consistent_position = generation.replay_target_position
        self._unpublished_chunks: list[UnpublishedLogChunk] = []
        self._unsaved_keys = IdempotencyKeys(generation.applied_position.sequence)
        self._committed_chunk_count = 0
        self._checkpoint_wal_bytes = limits.WAL_CHECKPOINT_BYTES
        self._blocked_wal_bytes: int | None = None
        self._unusable_reason = ""
        self._is_catching_up = catches_up
        self._catch_up_target: Bookmark | None = None
        medium = medium or RealWalFileOperations()
        self._position_file = PositionFileWriter(generation.folder_path, medium)
        self._write_lock_guard = WriteLockGuard(self.database_path)
        try:
            self._wal_index = WalIndex(_wal_or_shm_path(self.database_path, "shm"), medium)
            self._wal_appender = WalAppender(
                _wal_or_shm_path(self.database_path, "wal"), self._wal_index, medium
            )
        except BaseException:
            # A stored traceback would keep the guard alive, and the next attempt needs its lock.
            self._write_lock_guard.close()
            raise
        self._position_file.set_max_visible_position(self.max_visible_position)
        if self.can_serve_reads:
            self._position_file.set_visible_position(self.reader_visible_position)

    @property
    def stored_file_metadata(self) -> DatabaseFileMetadata:
        """The stored record of which log entries the main database file contains, not counting its WAL."""
        return self._generation.file_metadata

    @property
    def is_consistent(self) -> bool:
        """Whether every entry that an earlier process partly wrote into the file has been completed."""
        return self.min_consistent_position is None

    @property
    def can_serve_reads(self) -> bool:
        """Whether reads may start: the file is consistent and has caught up."""
        return self.min_consistent_position is None and not self._is_catching_up

    def set_catch_up_target(self, position: Bookmark) -> None:
        """Set the primary's commit position that a new file must reach before it serves reads. Thread-safe.

        It is the position at the start of the replication stream.
        """
        self._catch_up_target = position

    @property
    def last_appended_position(self) -> Bookmark:
        return (
            self._unpublished_chunks[-1].position
            if self._unpublished_chunks
            else self.reader_visible_position
        )

    @property
    def wal_bytes(self) -> int:
        """The size of the WAL, including entries that are not yet visible."""
        return self._wal_appender.size_bytes

    def append_log_chunks(self, chunks: Sequence[Chunk], encoded: Sequence[bytes | memoryview]) -> None:
        """Append chunks of log entries to the WAL, invisibly to readers. An entry can span several calls.

        `encoded` holds each chunk's bytes, and `chunks` its metadata. The caller has checked that they are
        consecutive. Raises `StorageFull` if the disk is full, or `Corrupt` if a chunk cannot be applied. The
        chunks before the failed one stay appended.
        """
        self._check_usable()
        for chunk, one in zip(chunks, encoded, strict=True):
            try:
                header, pages = decode_pages(one)
            except Corrupt as error:
                raise self._mark_corrupt(error.reason) from error
            self._append_log_chunk_to_wal(chunk.position, header, pages)

    def make_visible_to_readers(self, position: Bookmark) -> None:
        """Make the appended log visible to new readers up to `position`, the end of a committed entry.

        `max_visible_position` advances first. If an earlier process left entries partly written, nothing
        becomes visible until `position` reaches the last of them, `min_consistent_position`.

        Raises `Corrupt` if the entry was not appended, or `min_consistent_position` is not in this log.
        """
        self._check_usable()
        count = self._count_pending_chunks_up_to(position)
        if count and not self._unpublished_chunks[count - 1].is_last_in_entry:
            raise self._mark_corrupt(f"bookmark {position} is not the end of a log entry")
        self.max_visible_position = position
        self._position_file.set_max_visible_position(position)
        self._committed_chunk_count = count
        if self._reaches_min_consistent_position(count):
            self._make_chunks_visible(count)
            target = self._catch_up_target
            if self._is_catching_up and target is not None:
                self._is_catching_up = (position.epoch, position.sequence) < (target.epoch, target.sequence)
            if not self._is_catching_up:
                self._position_file.set_visible_position(position)

    def discard_log_chunks_after(self, position: Bookmark) -> None:
        """Discard the log chunks after `position`. Raise `Corrupt` if any is committed or visible to readers."""
        self._check_usable()
        count = self._count_pending_chunks_up_to(position)
        if count < self._committed_chunk_count:
            raise self._mark_corrupt(f"cannot roll back to {position}, because later entries are committed")
        if count < len(self._unpublished_chunks):
            self._wal_appender.truncate(
                self._unpublished_chunks[count - 1].wal_end_position
                if count
                else self._wal_appender.visible_end_position
            )
            del self._unpublished_chunks[count:]

    def discard_unpublished_entries(self) -> Bookmark:
        """Discard every entry that no reader sees, and return the visible position. The primary resends the rest."""
        if not self.is_consistent:
            self._committed_chunk_count = 0
            self.max_visible_position = self.reader_visible_position
        self.discard_log_chunks_after(self.reader_visible_position)
        return self.reader_visible_position

    def checkpoint(self) -> bool:
        """Copy the log entries that readers see from the WAL into the database file.

        Return whether the WAL no longer holds any of them. Waits up to `limits.CHECKPOINT_WAIT_SECONDS` for
        readers whose snapshots need the WAL. Raises `StorageFull` if the disk is full.
        """
        self._check_usable()
        if not self.is_consistent:
            return False
        if not self._wal_appender.visible_end_position.frame_count:
            self._record_checkpoint()
            return True
        self._generation.set_replay_target_position(self.reader_visible_position)
        path = self._generation.folder_path
        with translate_disk_full(path), tempfile.TemporaryFile(dir=path) as saved:
            try:
                with self._write_lock_guard.release_lock_temporarily():
                    if not self._write_lock_guard.checkpoint_wal():
                        return False
                    self._record_checkpoint()
                    self._spool_pending_chunks_to_temp_file(saved)
                    self._write_lock_guard.restart_wal()
            finally:
                self._unusable_reason = (
                    ""
                    if self._write_lock_guard.holds_lock
                    else "another SQLite connection took the write lock"
                )
            return self._reappend_pending_chunks_to_wal(saved)

    def checkpoint_if_due(self, *, force: bool = False) -> None:
        """Checkpoint if the WAL has grown enough since the last checkpoint or blocked attempt, or with `force`."""
        if force or self.wal_bytes >= self._checkpoint_wal_bytes:
            done = self.checkpoint()
            if done or self._blocked_wal_bytes is None:
                self._blocked_wal_bytes = None if done or not self.is_consistent else self.wal_bytes
            self._checkpoint_wal_bytes = (
                limits.WAL_CHECKPOINT_BYTES
                if done
                else self.wal_bytes + _WAL_GROWTH_BEFORE_CHECKPOINT_RETRY_BYTES
            )

    def remove_old_data(self, sequence: int) -> bool:
        """Empty the WAL, and drop the rows from the stored results of the entries up to `sequence`.

        Return whether no entry is left in the WAL. Raises `StorageFull` if the disk is full.
        """
        is_wal_empty = self.checkpoint()
        directory, applied = self._generation.directory, self._generation.applied_position
        keys = directory.read_idempotency_keys(applied)
        keys.replace_results_through(sequence, without_rows)
        directory.write_idempotency_keys(applied, keys)
        directory.remove_added_idempotency_keys()
        return is_wal_empty

    @property
    def wal_growth_since_checkpoint_blocked(self) -> int:
        """The growth of the WAL since readers began to block checkpoints, or 0 if they do not."""
        since = self._blocked_wal_bytes
        return 0 if since is None else self.wal_bytes - since

    def write_heartbeat_for_local_readers(self) -> None:
        """Tell clients that read this file directly that the replica is alive. Thread-safe."""
        self._position_file.write_heartbeat_for_local_readers()

    def mark_unusable(self) -> None:
        """Mark the file as unusable, so that the next replica to open this directory starts with an empty database."""
        self._generation.invalidate()

    def close(self) -> None:
        """Close the file without a checkpoint.

        Close all readers in this process first, because closing this descriptor of `-shm` drops their locks.
        """
        self._unusable_reason = self._unusable_reason or "the file is closed"
        self._write_lock_guard.close()
        self._wal_appender.close()
        self._wal_index.close()
        self._position_file.close()

    # Appending

    def _append_log_chunk_to_wal(self, position: Bookmark, header: ChunkHeader, pages: ChunkPages) -> None:
        continues_entry = bool(self._unpublished_chunks) and not self._unpublished_chunks[-1].is_last_in_entry
        if position.sequence != self.last_appended_position.sequence + (not continues_entry):
            raise self._mark_corrupt(f"log entry {position} cannot follow {self.last_appended_position}")
        if pages.page_numbers:
            frames = self._encode_wal_frames(position, header, pages)
            written = self._wal_appender.append(frames, starts_entry=not continues_entry)
        elif continues_entry:
            raise self._mark_corrupt(f"log entry {position} continues with a part that has no pages")
        else:
            written = None
        self._unpublished_chunks.append(
            UnpublishedLogChunk(
                position,
                header.is_last_in_entry,
                header.database_page_count,
                self._wal_appender.end_position,
                written,
                encoded_idempotency_records(header),
            )
        )

    def _encode_wal_frames(self, position: Bookmark, header: ChunkHeader, pages: ChunkPages) -> bytearray:
        count = len(pages.page_numbers)
        if header.page_size != PAGE_SIZE:
            raise self._mark_corrupt(f"log entry {position} has an unexpected page size ({header.page_size})")
        frames = bytearray(count * FRAME_BYTES)
        for index, (number, content) in enumerate(zip(pages.page_numbers, pages.contents, strict=True)):
            commits = header.is_last_in_entry and index == count - 1
            write_page_into_frame_buffer(
                frames, index, number, header.database_page_count if commits else 0, content
            )
        return frames

    # Publishing

    def _count_pending_chunks_up_to(self, position: Bookmark) -> int:
        """Return the number of pending log chunks up to `position`. Raise `Corrupt` if it is not among them."""
        if position.digest == self.reader_visible_position.digest:
            return 0
        for count, pending in enumerate(self._unpublished_chunks, 1):
            if pending.position.digest == position.digest:
                return count
        raise self._mark_corrupt(
            f"log entry {position} is not among the entries "
            f"that the replica received after {self.reader_visible_position}"
        )

    def _reaches_min_consistent_position(self, count: int) -> bool:
        """Return whether publishing the first `count` pending log chunks would make the file consistent.

        The file is inconsistent until it has all the entries that an earlier process may have partly written.
        """
        goal = self.min_consistent_position
        if goal is None or any(
            pending.is_last_in_entry and pending.position.digest == goal.digest
            for pending in self._unpublished_chunks[:count]
        ):
            return True
        if (
            self.max_visible_position.sequence >= goal.sequence
            or self.max_visible_position.epoch > goal.epoch
        ):
            raise self._mark_corrupt(
                f"file may contain parts of entry {goal}, which is not in the log up to {self.max_visible_position}"
            )
        return False

    def _make_chunks_visible(self, count: int) -> None:
        visible = self._unpublished_chunks[:count]
        # the first header goes last, so WAL recovery finds all of the entries or none
        for pending in reversed(visible):
            if pending.appended_frames:
                self._wal_appender.write_deferred_frame_header(pending.appended_frames)
        commits = [pending for pending in visible if pending.appended_frames and pending.is_last_in_entry]
        if commits:
            self._wal_appender.publish_frames(commits[-1].wal_end_position, commits[-1].database_page_count)
        for pending in visible:
            self._unsaved_keys.add_encoded_write_results(
                pending.position.sequence, pending.idempotency_records
            )
        self.reader_visible_position = self.max_visible_position
        self.min_consistent_position = None
        self._committed_chunk_count = 0
        del self._unpublished_chunks[:count]

    # Checkpoints

    def _record_checkpoint(self) -> None:
        """Record that the database file has all visible entries. A primary that takes the file needs their keys."""
        generation = self._generation
        position = self.reader_visible_position
        if position != generation.applied_position:
            generation.directory.add_idempotency_keys(
                generation.applied_position, position, self._unsaved_keys
            )
        generation.set_applied_position(position)
        self._unsaved_keys = IdempotencyKeys(position.sequence)

    def _spool_pending_chunks_to_temp_file(self, saved: IO[bytes]) -> None:
        for pending in self._unpublished_chunks:
            if pending.appended_frames:
                saved.write(self._wal_appender.read_back_frames(pending.appended_frames))
        saved.seek(0)

    def _reappend_pending_chunks_to_wal(self, saved: IO[bytes]) -> bool:
        """Append the unpublished log chunks, which were saved before a checkpoint, to the restarted WAL.

        Return False if SQLite did not restart the WAL.
        """
        chunks = self._unpublished_chunks
        try:
            if not self._wal_appender.detect_wal_restart():
                return False
            self._unpublished_chunks = []
            for pending in chunks:
                self._unpublished_chunks.append(self._reappend_chunk_after_wal_restart(pending, saved))
        except BaseException as error:
            self._mark_corrupt(
                "uncommitted log entries were lost during a checkpoint: "
                f"{error.summary if isinstance(error, Error) else error}"
            )
            raise
        return True

    def _reappend_chunk_after_wal_restart(
        self, pending: UnpublishedLogChunk, saved: IO[bytes]
    ) -> UnpublishedLogChunk:
        written = pending.appended_frames
        if written:
            size = (written.end_position.frame_count - written.start_position.frame_count) * FRAME_BYTES
            written = self._wal_appender.append(
                bytearray(saved.read(size)), starts_entry=bool(written.deferred_first_frame_header)
            )
        return msgspec.structs.replace(
            pending, wal_end_position=self._wal_appender.end_position, appended_frames=written
        )

    # Errors

    def _check_usable(self) -> None:
        if self._unusable_reason:
            raise Corrupt("a replica's database file", str(self.database_path), self._unusable_reason)

    def _mark_corrupt(self, reason: str) -> Corrupt:
        self._unusable_reason = reason
        return Corrupt("a replica's database file", str(self.database_path), reason)


def _wal_or_shm_path(database: Path, suffix: str) -> Path:
    return database.with_name(f"{database.name}-{suffix}")


class WriteLockGuard:
    """The connection that runs a replica's checkpoints, and holds SQLite's write lock at all other times.

    It takes the lock with BEGIN IMMEDIATE and releases it only with COMMIT, because ROLLBACK would erase the
    pending entries from the WAL-index. It writes nothing itself, and only one thread uses it.
    """

    def __init__(self, database: Path) -> None:
        """Open a connection and take SQLite's write lock.

        This reads only page 1, so it also works on a file with partly written log entries.

        Raises:
            Corrupt: SQLite cannot use the file, or another connection has locked it.
            StorageFull: The disk is full.
        """
        self._path = database
        with translate_sqlite_errors(database):
            self._connection = connect(str(database), apsw.SQLITE_OPEN_READWRITE)
        with translate_sqlite_errors(database, self._connection):
            self._connection.set_busy_timeout(int(limits.CHECKPOINT_WAIT_SECONDS * 1000))
            self._connection.execute("PRAGMA wal_autocheckpoint=0")
            self._connection.execute("BEGIN IMMEDIATE")

    @contextlib.contextmanager
    def release_lock_temporarily(self) -> Generator[None]:
        """Release the write lock and read snapshot during a `with` block, and take the lock again afterwards.

        Raises `Corrupt` if another connection takes the lock.
        """
        with translate_sqlite_errors(self._path, self._connection):
            self._connection.execute("COMMIT")
            try:
                yield
            finally:
                self._connection.execute("BEGIN IMMEDIATE")

    @property
    def holds_lock(self) -> bool:
        return self._connection.in_transaction

    def checkpoint_wal(self) -> bool:
        """Copy the WAL into the database file as far as readers allow. Return whether all of it was copied.

        This retries briefly. No new commit becomes visible meanwhile, so readers that start later have the
        newest snapshot and do not block the checkpoint.
        """
        self._connection.execute("PRAGMA synchronous=OFF")
        until = boottime() + limits.CHECKPOINT_WAIT_SECONDS
        while True:
            try:
                frames, copied = self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
            except apsw.BusyError:  # another connection is running a checkpoint
                return False
            if frames == copied >= 0 or boottime() >= until:
                return frames == copied >= 0
            machine.current_machine.sleep(limits.CHECKPOINT_WAIT_SECONDS / 50)

    def restart_wal(self) -> None:
        """Truncate a fully copied WAL, if its readers finish within `limits.CHECKPOINT_WAIT_SECONDS`."""
        with contextlib.suppress(apsw.BusyError):
            self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)

    def close(self) -> None:
        """Close the connection without a checkpoint."""
        if self.holds_lock:
            self._connection.execute("COMMIT")
        self._connection.close()


@contextlib.contextmanager
def translate_sqlite_errors(database: Path, connection: Connection | None = None) -> Generator[None]:
    """Convert errors of SQLite and of the file system into `StorageFull`, `Corrupt` or OSError."""
    try:
        yield
    except OSError as error:
        raise to_storage_full_if_no_space(error, str(database)) from error
    except apsw.Error as error:
        os_error = OSError(connection.system_errno if connection else 0, str(error))
        if isinstance(error, apsw.FullError) or (isinstance(error, apsw.IOError) and is_disk_full(os_error)):
            raise StorageFull(str(database), f"SQLite has no space to write the file ({error})") from error
        if isinstance(error, apsw.BusyError):
            reason = "another SQLite connection has locked the file and may have changed it"
        else:
            reason = f"SQLite could not use the file ({error})"
        raise Corrupt("a replica's database file", str(database), reason) from error
