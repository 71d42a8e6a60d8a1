"""The directory of a primary or replica: its lock, and the metadata that says what its database file contains.

See `actors/storage/generation.py` for the layout.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path
from typing import Final, Self

import msgspec

from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.storage.added_keys import decode_added_keys, encode_added_keys
from raylite.actors.storage.files import (
    RealFileSystem,
    to_storage_full_if_no_space,
    translate_disk_full,
    write_all,
)
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, Error, Unreachable
from raylite.runtime.platform import machine, threads
from raylite.runtime.platform.machine import token_hex

DATABASE_FILE_NAME: Final = "database"
REPLICA_POSITION_FILE_NAME: Final = "marks"
"""The file in which a replica publishes its log position to readers on its node (`actors/replica/in_process.py`)."""
DIRECTORIES_READ_IN_PROCESS: Final[list[Path]] = []
"""The resolved directory of each replica that a client in this process reads directly, once for each connection."""
_SCRATCH_FOLDER_PREFIX: Final = "scratch-"
_LOCK_FILE: Final = "lock"
_METADATA_FILE: Final = "record"
_TEMPORARY_METADATA_FILE: Final = "record.new"
_IDEMPOTENCY_KEYS_FILE: Final = "keys"
_ADDED_KEYS_FILE: Final = "keys.added"
_MAX_ADDED_KEYS_BYTES: Final = 256 << 10
"""The size above which the added keys are merged into the `keys` file."""
_GENERATION_FOLDER_PREFIX: Final = "generation-"
_TEMP_FILE_FOLDER_NAME: Final = "transfers"
_GENERATION_FOLDER_NUMBER_DIGITS: Final = 8
_FALLBACK_DIRECTORY_NAME_INFIX: Final = ".fresh-"
_DIRECTORY_ID_BYTES: Final = 16
_STAMP_OFFSET: Final = 2 * _DIRECTORY_ID_BYTES
_STAMP_BYTES: Final = 8
_CHECKSUM_BYTES: Final = 16
_METADATA_FORMAT_VERSION: Final = 2
_LOCK_POLL_SECONDS: Final = 0.02
"""The pause between attempts to lock a directory. It delays a takeover by at most this much."""


class DatabaseFileMetadata(msgspec.Struct, frozen=True):
    """The metadata, stored beside a database file, that says which log entries the file contains.

    The stored form has a checksum, because a flipped bit could yield a valid bookmark of another epoch.

    Attributes:
        applied_position: The file contains every entry up to this one completely.
        replay_target_position: If set, the file may also contain parts of later entries up to this one.
            It must not be read until all those entries have been written to it again.
    """

    database_id: str
    boot_id: str
    applied_position: Bookmark
    replay_target_position: Bookmark | None = None

    def encode(self) -> bytes:
        """Encode the metadata as JSON with a checksum."""
        goal = str(self.replay_target_position) if self.replay_target_position else ""
        stored = _StoredFileMetadata(
            _METADATA_FORMAT_VERSION, self.database_id, self.boot_id, str(self.applied_position), goal
        )
        return msgspec.json.encode(msgspec.structs.replace(stored, check=stored.checksum()))

    @classmethod
    def decode(cls, encoded: bytes) -> DatabaseFileMetadata:
        """Decode the stored metadata. Raise `Corrupt` if it is invalid."""
        try:
            stored = msgspec.json.decode(encoded, type=_StoredFileMetadata)
            goal = Bookmark.parse(stored.goal) if stored.goal else None
            applied = Bookmark.parse(stored.applied)
        except (ValueError, RecursionError, BookmarkError) as error:  # includes invalid UTF-8
            raise Corrupt(
                "the metadata of a local database copy",
                f"file `{_METADATA_FILE}`",
                "the file cannot be decoded",
            ) from error
        if stored.version != _METADATA_FORMAT_VERSION:
            raise Corrupt(
                "the metadata of a local database copy",
                f"file `{_METADATA_FILE}`",
                f"unexpected format version {stored.version}",
            )
        if stored.check != stored.checksum():
            raise Corrupt(
                "the metadata of a local database copy", f"file `{_METADATA_FILE}`", "checksum mismatch"
            )
        return cls(stored.database_id, stored.boot, applied, goal)


class _StoredFileMetadata(msgspec.Struct, frozen=True):
    """The JSON form of a `DatabaseFileMetadata`. Its keys are part of the stored format."""

    version: int
    database_id: str
    boot: str
    applied: str = msgspec.field(name="certain")
    goal: str
    check: str = ""

    def checksum(self) -> str:
        """Return the checksum of all fields except `check`."""
        body = msgspec.json.encode(msgspec.structs.replace(self, check=""))
        return blake2b(body, digest_size=_CHECKSUM_BYTES).hexdigest()


class DatabaseDirectory:
    """The directory of a primary or replica, locked by this process until `unlock` or until it exits.

    Attributes:
        random_directory_id: 32 random hexadecimal digits, chosen when the directory is created.
        previous_stamp: The stamp that the previous owner wrote, or b"". Locking the directory removes it.
    """

    def __init__(self, path: Path, lock: int, boot: str) -> None:
        self.path = path
        self.boot_id = boot
        self._lock_descriptor = lock
        self._added_keys_bytes = 0
        self.random_directory_id = self._read_or_create_id()
        self.previous_stamp = self._take_stamp()
        os.utime(lock, (machine.wall_seconds(),) * 2)  # for `remove_unused_directories`

    @classmethod
    def create_and_lock(cls, path: Path, seconds: float) -> Self:
        """Create the directory if needed and lock it. Raise `Unreachable` if it is still locked after `seconds`."""
        while True:
            try:
                # The data directory may be one that other users can read.
                path.mkdir(mode=0o700, parents=True, exist_ok=True)
                lock = RealFileSystem().lock(path / _LOCK_FILE, seconds)
            except FileNotFoundError:  # another process has just removed it
                continue
            except FileExistsError as error:  # the same race, unless the path exists and is not a directory
                if os.path.lexists(error.filename) and not os.path.isdir(error.filename):
                    raise
                continue
            except BlockingIOError as error:
                raise Unreachable(
                    str(path), f"the directory is locked by another process (waited {seconds:g} s)"
                ) from error
            if _is_same_file(path / _LOCK_FILE, lock):
                return cls(path, lock, machine.current_machine.boot_id())
            os.close(lock)

    @classmethod
    def lock_if_unused_since(cls, path: Path, stamp: bytes) -> Self | None:
        """Lock the directory without waiting. Return None unless its last owner was the one that wrote `stamp`."""
        try:
            lock = RealFileSystem().lock(path / _LOCK_FILE, 0.0)
        except OSError:  # it is locked, or has been removed
            return None
        with contextlib.suppress(OSError):
            directory = cls(path, lock, machine.current_machine.boot_id())
            if directory.previous_stamp == stamp and _is_same_file(path / _LOCK_FILE, lock):
                return directory
        os.close(lock)
        return None

    @classmethod
    async def lock_or_create_fallback_dir_async(cls, path: Path, seconds: float) -> Self:
        """Lock the directory `path`. If it stays locked for `seconds`, create and lock a sibling directory instead.

        The wait holds no thread and can be cancelled. Temporary files of earlier owners are removed.
        """
        deadline = machine.boottime() + seconds
        while machine.boottime() < deadline:
            with contextlib.suppress(Unreachable):
                return await threads.run_in_thread(
                    cls.lock_and_remove_leftover_folders, path, 0.0, discard=cls.unlock
                )
            await asyncio.sleep(_LOCK_POLL_SECONDS)
        return await threads.run_in_thread(cls.lock_or_create_fallback_dir, path, 0.0, discard=cls.unlock)

    @classmethod
    def lock_or_create_fallback_dir(cls, path: Path, seconds: float) -> Self:
        """Lock the directory `path`. If it stays locked for `seconds`, create and lock a sibling directory.

        This is the blocking form of `lock_or_create_fallback_dir_async`.
        """
        try:
            return cls.lock_and_remove_leftover_folders(path, seconds)
        except Unreachable:
            return cls.create_sibling(path)

    @classmethod
    def create_sibling(cls, path: Path) -> Self:
        """Create and lock a directory beside `path`. Once it is unlocked, the next owner of `path` removes it."""
        return cls.create_and_lock(
            path.with_name(f"{path.name}{_FALLBACK_DIRECTORY_NAME_INFIX}{token_hex(4)}"), 0
        )

    @classmethod
    def lock_and_remove_leftover_folders(cls, path: Path, seconds: float) -> Self:
        """Lock the directory `path`, and remove the temporary folders that earlier processes left in it.

        Also remove unused fallback directories: siblings that processes created because `path` was locked.
        """
        directory = cls.create_and_lock(path, seconds)
        with contextlib.ExitStack() as undo:
            undo.callback(directory.unlock)
            for name in sorted(os.listdir(path)):
                if name == _TEMP_FILE_FOLDER_NAME or name.startswith(_SCRATCH_FOLDER_PREFIX):
                    shutil.rmtree(path / name, ignore_errors=True)
            for name in sorted(os.listdir(path.parent)):
                if name.startswith(f"{path.name}{_FALLBACK_DIRECTORY_NAME_INFIX}"):
                    with contextlib.suppress(Unreachable):  # its owner is still running
                        _lock_and_remove_directory(path.parent / name)
            undo.pop_all()
        return directory

    def write_stamp(self) -> bytes:
        """Write and return a random stamp for `lock_if_unused_since`. Raises OSError if the disk fails."""
        stamp = token_hex(_STAMP_BYTES).encode()
        os.pwrite(self._lock_descriptor, stamp, _STAMP_OFFSET)
        os.utime(self._lock_descriptor, (machine.wall_seconds(),) * 2)
        return stamp

    def unlock(self) -> None:
        """Unlock the directory. No file in it may still be in use."""
        lock = self._lock_descriptor
        self._lock_descriptor = -1
        if lock >= 0:
            os.close(lock)

    def remove(self) -> None:
        """Delete and unlock the directory."""
        try:
            for generation in self.list_file_generation_folders():
                with contextlib.suppress(OSError):
                    remove_generation_folder(generation)
            shutil.rmtree(self.path, ignore_errors=True)
        finally:
            self.unlock()

    def read_file_metadata(self) -> DatabaseFileMetadata | None:
        """Return the metadata that says which log entries the database file contains, or None if there is none.

        Raises `Corrupt` if the metadata is invalid.
        """
        return read_file_metadata(self.path)

    def write_file_metadata(self, record: DatabaseFileMetadata) -> None:
        """Atomically replace the metadata that says which log entries the database file contains.

        On failure, this raises `StorageFull` or OSError and leaves the old metadata. An existing metadata file is
        overwritten, because ext4 takes a millisecond to flush a file that a rename replaces. Killing a process cannot
        split a write within one page, and a reboot invalidates the metadata anyway.
        """
        encoded = record.encode()
        try:
            try:
                with (self.path / _METADATA_FILE).open("r+b", buffering=0) as file:
                    padded = encoded.ljust(os.fstat(file.fileno()).st_size)
                    write_all(file.fileno(), padded, 0, str(self.path))
            except FileNotFoundError:
                (self.path / _TEMPORARY_METADATA_FILE).write_bytes(encoded)
                os.replace(self.path / _TEMPORARY_METADATA_FILE, self.path / _METADATA_FILE)
        except OSError as error:
            raise to_storage_full_if_no_space(error, str(self.path)) from error

    def read_idempotency_keys(self, applied: Bookmark) -> IdempotencyKeys:
        """Return the idempotency keys that were saved at log position `applied`.

        Keys that are missing or corrupt count as evicted, together with all earlier keys.
        """
        saved = _read_file_or_empty(self.path / _IDEMPOTENCY_KEYS_FILE)
        with contextlib.suppress(Corrupt):
            return decode_idempotency_keys_file(applied, saved)
        records = decode_added_keys(_read_file_or_empty(self.path / _ADDED_KEYS_FILE))
        additions: list[tuple[int, IdempotencyKeys]] = []
        position = applied
        try:
            while position in records and not saved.startswith(str(position).encode(), _CHECKSUM_BYTES):
                after, table = records.pop(position)
                additions.append((after.sequence, IdempotencyKeys.decode(table, position.sequence)))
                position = after
            keys = decode_idempotency_keys_file(position, saved)
        except Corrupt:
            keys = IdempotencyKeys(position.sequence)
        for sequence, added in reversed(additions):
            keys.extend(sequence, added)
        return keys

    def add_idempotency_keys(self, applied: Bookmark, through: Bookmark, keys: IdempotencyKeys) -> None:
        """Save the keys of the entries after `applied`, up to `through`. Both positions can then be read.

        Raises `StorageFull` if the disk is full, and OSError for other disk errors.
        """
        record = encode_added_keys(applied, through, keys)
        with translate_disk_full(self.path), (self.path / _ADDED_KEYS_FILE).open("ab") as file:
            size = file.tell()
            # After a failed append or an earlier process, the file may end with a torn record.
            if size != self._added_keys_bytes or size > _MAX_ADDED_KEYS_BYTES:
                self.write_idempotency_keys(applied, self.read_idempotency_keys(applied))
                size = self._added_keys_bytes = file.truncate(0)
            file.write(record)
        self._added_keys_bytes = size + len(record)

    def write_idempotency_keys(self, applied: Bookmark, keys: IdempotencyKeys) -> None:
        """Save the idempotency keys as of log position `applied`.

        Raises `StorageFull` if the disk is full, and OSError for other disk errors.
        """
        sealed = encode_idempotency_keys_file(applied, keys)
        try:  # ext4 also flushes a file that was truncated to zero, so the old contents are overwritten
            with open(
                os.open(self.path / _IDEMPOTENCY_KEYS_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o666),
                "wb",
            ) as file:
                file.write(sealed)
                file.truncate()
        except OSError as error:
            raise to_storage_full_if_no_space(error, str(self.path)) from error

    def remove_added_idempotency_keys(self) -> None:
        """Delete the keys that `add_idempotency_keys` has saved, once `write_idempotency_keys` has replaced them."""
        (self.path / _ADDED_KEYS_FILE).unlink(missing_ok=True)
        self._added_keys_bytes = 0

    def move_idempotency_keys(self, target: DatabaseDirectory) -> None:
        """Move the saved idempotency keys to another directory of the same database."""
        for name in (_IDEMPOTENCY_KEYS_FILE, _ADDED_KEYS_FILE):
            (target.path / name).unlink(missing_ok=True)
            with contextlib.suppress(FileNotFoundError):
                os.replace(self.path / name, target.path / name)

    @property
    def temp_file_folder(self) -> Path:
        """The folder for the temporary files of imports, exports and cursors."""
        return self.path / _TEMP_FILE_FOLDER_NAME

    def invalidate_database_file(self) -> None:
        """Delete the database file's metadata, so that the directory's next owner does not reuse the file."""
        (self.path / _METADATA_FILE).unlink(missing_ok=True)

    def is_database_file_invalidated(self) -> bool:
        """Return whether a database file was created here, but must not be reused because it has no metadata.

        A process that finds the file corrupt deletes the metadata.
        """
        return not (self.path / _METADATA_FILE).exists() and bool(self.list_file_generation_folders())

    def list_file_generation_folders(self) -> list[Path]:
        """Return the `generation-N` folders, oldest first.

        Each process that takes over this directory moves the database file into a new such folder.
        """
        return sorted(
            self.path.glob(f"{_GENERATION_FOLDER_PREFIX}{'[0-9]' * _GENERATION_FOLDER_NUMBER_DIGITS}")
        )

    def create_generation_folder(self) -> Path:
        """Create and return the next numbered folder for the database file.

        Raises `StorageFull` if the disk is full, and OSError for other disk errors.
        """
        folders = self.list_file_generation_folders()
        number = int(folders[-1].name.removeprefix(_GENERATION_FOLDER_PREFIX)) + 1 if folders else 1
        folder = self.file_generation_folder_path(number)
        try:
            folder.mkdir()
        except OSError as error:
            raise to_storage_full_if_no_space(error, str(folder)) from error
        return folder

    def file_generation_folder_path(self, number: int) -> Path:
        """Return the path of the folder that holds generation `number` of the database file. Numbers start at 1."""
        return self.path / f"{_GENERATION_FOLDER_PREFIX}{number:0{_GENERATION_FOLDER_NUMBER_DIGITS}}"

    def _take_stamp(self) -> bytes:
        """Remove the stamp rather than write another, which could fail on a full disk."""
        if stamp := os.pread(self._lock_descriptor, 2 * _STAMP_BYTES, _STAMP_OFFSET):
            os.ftruncate(self._lock_descriptor, _STAMP_OFFSET)
        return stamp

    def _read_or_create_id(self) -> str:
        text = os.pread(self._lock_descriptor, 2 * _DIRECTORY_ID_BYTES, 0).decode("ascii", "replace")
        if len(text) == 2 * _DIRECTORY_ID_BYTES and set(text) <= set("0123456789abcdef"):
            return text
        text = token_hex(_DIRECTORY_ID_BYTES)
        os.ftruncate(self._lock_descriptor, 0)
        os.pwrite(self._lock_descriptor, text.encode(), 0)
        return text


def read_file_metadata(directory: Path) -> DatabaseFileMetadata | None:
    """Return the metadata in a directory, or None if there is none. Raise `Corrupt` if it is invalid."""
    try:
        return DatabaseFileMetadata.decode((directory / _METADATA_FILE).read_bytes())
    except FileNotFoundError:
        return None


def new_scratch_folder_path(directory: Path) -> Path:
    """Return an unused path for a temporary folder in the directory of a primary or replica.

    If the folder is left behind, the next process that takes over the directory removes it.
    """
    return directory / f"{_SCRATCH_FOLDER_PREFIX}{token_hex(8)}"


def list_generation_folders(path: Path) -> list[Path]:
    """Return the `generation-N` folders, which hold database files, in `path` and its fallback directories.

    A fallback directory is a sibling that a process created because `path` was locked.
    """
    paths = [path, *path.parent.glob(f"{path.name}{_FALLBACK_DIRECTORY_NAME_INFIX}*")]
    return [folder for one in paths for folder in one.glob(f"{_GENERATION_FOLDER_PREFIX}*")]


def has_only_first_generation(path: Path) -> bool:
    """Return whether the directory `path` has a database file that no later owner has taken over."""
    folders = path.glob(f"{_GENERATION_FOLDER_PREFIX}*")
    return [one.name.removeprefix(_GENERATION_FOLDER_PREFIX).lstrip("0") for one in folders] == ["1"]


def encode_idempotency_keys_file(applied: Bookmark, keys: IdempotencyKeys) -> bytes:
    """Return the contents of the `keys` file: a checksum, the position `applied` and the idempotency keys."""
    body = str(applied).encode() + keys.encode()
    return blake2b(body, digest_size=_CHECKSUM_BYTES).digest() + body


def decode_idempotency_keys_file(applied: Bookmark, data: bytes) -> IdempotencyKeys:
    """Decode a `keys` file. Raise `Corrupt` if it is invalid, or was saved at a position other than `applied`.

    The file has a checksum because nothing else would reveal a changed key or outcome.
    """
    check = data[:_CHECKSUM_BYTES]
    body = data[_CHECKSUM_BYTES:]
    position = str(applied).encode()
    if check != blake2b(body, digest_size=_CHECKSUM_BYTES).digest() or not body.startswith(position):
        raise Corrupt(
            "the stored idempotency keys",
            f"at bookmark {applied}",
            "the checksum is wrong, or the keys were saved at a different bookmark",
        )
    return IdempotencyKeys.decode(body[len(position) :], applied.sequence)


def _read_file_or_empty(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def _is_same_file(path: Path, descriptor: int) -> bool:
    """Return whether `path` still names the open file, which another process may have removed."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return False
    mine = os.fstat(descriptor)
    return (found.st_dev, found.st_ino) == (mine.st_dev, mine.st_ino)


def stop_direct_file_readers(folder: Path) -> None:
    """Stop client processes from reading the database file in this folder directly, and wait for running reads to end.

    Readers hold a shared lock on the `marks` file. Raises `Corrupt` if one of them does not finish in time.
    """
    marks = folder / REPLICA_POSITION_FILE_NAME
    if not marks.exists():
        return
    try:
        lock = RealFileSystem().lock(marks, limits.MIN_LEADER_LEASE_SECONDS)
    except BlockingIOError as error:
        raise Corrupt(
            "a database copy",
            str(folder),
            "raylite cannot safely update this copy after a restart, because a client is still reading it",
        ) from error
    os.pwrite(lock, bytes(os.fstat(lock).st_size), 0)  # readers may have it mapped, and ignore it once zeroed
    os.close(lock)


def remove_generation_folder(folder: Path) -> None:
    """Delete a `generation-N` folder and the database file in it.

    Client processes that read the file directly are stopped from doing so first, or they could mistake
    its old data for current.
    """
    with contextlib.suppress(Corrupt):  # a reader that does not finish already has its files open
        stop_direct_file_readers(folder)
    shutil.rmtree(folder)


def remove_database_directories(folder: Path) -> None:
    """Delete `folder`, which has the directories of one database's primary and replicas on this node. This blocks.

    Raises `Unreachable` while another process uses or removes one of them, and OSError if the disk fails.
    """
    with contextlib.suppress(FileNotFoundError):  # another follower of this node was quicker
        for copy in folder.iterdir():
            _lock_and_remove_directory(copy)
        _remove_empty_folder(folder)


def remove_unlocked_scratch_folders(folder: Path) -> None:
    """Delete the temporary database directories in `folder` whose processes have ended. This blocks."""
    for path in sorted(folder.glob(f"{_SCRATCH_FOLDER_PREFIX}*")):
        with contextlib.suppress(Unreachable):
            _lock_and_remove_directory(path)


def _lock_and_remove_directory(path: Path) -> None:
    """Delete the directory of one primary or replica. Raise `Unreachable` while a process uses it."""
    DatabaseDirectory.create_and_lock(path, 0).remove()


def remove_unused_directories(databases: Path, seconds: float) -> None:
    """Delete a node's database directories that no process has used for `seconds`. This blocks.

    An example is the directory of a primary that has moved to another node. The mtime of the `lock` file records the
    last use, and survives restarts. The paths are strings, because `Path` is too costly for 50,000 databases.
    """
    now = machine.wall_seconds()
    for database in _list_directory_or_empty(str(databases)):
        for copy in _list_directory_or_empty(f"{databases}/{database}"):
            lock = f"{databases}/{database}/{copy}/{_LOCK_FILE}"
            with contextlib.suppress(OSError):
                if abs(now - os.stat(lock).st_mtime) < seconds:  # the clock may have been set back
                    continue
            with contextlib.suppress(Error, OSError):
                try:
                    _lock_and_remove_directory(databases / database / copy)
                except Unreachable:
                    os.utime(lock, (now, now))
                else:
                    (databases / database).rmdir()


def remove_oldest_directories(databases: Path, seconds: float, has_space: Callable[[], bool]) -> None:
    """Delete unlocked database directories, the least recently used first, until the disk has space. This blocks.

    Those that were used within `seconds` stay, because an actor may be about to start from them.
    """
    if has_space():
        return
    found: list[tuple[float, str, str]] = []
    for database in _list_directory_or_empty(str(databases)):
        for copy in _list_directory_or_empty(f"{databases}/{database}"):
            with contextlib.suppress(OSError):
                found.append(
                    (os.stat(f"{databases}/{database}/{copy}/{_LOCK_FILE}").st_mtime, database, copy)
                )
    for used_at, database, copy in sorted(found):
        if used_at > machine.wall_seconds() - seconds or has_space():
            return
        with contextlib.suppress(Error, OSError):
            _lock_and_remove_directory(databases / database / copy)
            (databases / database).rmdir()


def _list_directory_or_empty(folder: str) -> list[str]:
    try:
        return os.listdir(folder)
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # other followers remove copies too
        return []


def _remove_empty_folder(folder: Path) -> None:
    try:
        folder.rmdir()
    except OSError as error:
        if error.errno != errno.ENOTEMPTY:
            raise
        raise Unreachable(
            str(folder), "the directory cannot be removed, because it is still in use and not empty"
        ) from error
