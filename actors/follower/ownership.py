"""Exclusive ownership of a journal directory.

The process that has the journal open holds `flock` on the `lock` file. The `owner` file names the follower and the
system that the directory was created for.
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import msgspec

from raylite.actors.storage.files import FileSystem, translate_disk_full
from raylite.protocol.errors import Corrupt, ForeignDirectory, Unreachable

LOCK_FILE = "lock"
OWNER_FILE = "owner"
QUARANTINE_FOLDER_NAME = "quarantine"
SEGMENT_FILE_SUFFIX = ".journal"
_TEMPORARY_OWNER_FILE = "owner.new"
_MAX_OWNER_FILE_BYTES = 4096


class JournalOwner(msgspec.Struct, frozen=True):
    """The owner of a journal directory: the follower's actor name and the id of its raylite deployment."""

    follower: str
    system_id: str

    def __str__(self) -> str:
        return f"{self.follower} of system {self.system_id}"


def claim_journal_directory(files: FileSystem, directory: Path, owner: JournalOwner, seconds: float) -> int:
    """Lock the directory and return the lock's descriptor. An empty directory is durably assigned to `owner`.

    Raises:
        Unreachable: Another process held the lock for `seconds`.
        ForeignDirectory: The directory has another owner.
        StorageFull: There is no space for the lock file or the owner file.
    """
    with translate_disk_full(directory):
        return _lock_and_check_owner(files, directory, owner, seconds)


def delete_journal_files(files: FileSystem, directory: Path) -> None:
    """Durably empty a closed journal's directory. The owner goes last, because segments without it are corrupt."""
    names = files.list_directory(directory)
    paths = [directory / name for name in names if name not in (OWNER_FILE, QUARANTINE_FOLDER_NAME)]
    if QUARANTINE_FOLDER_NAME in names:
        quarantine = directory / QUARANTINE_FOLDER_NAME
        paths += [quarantine / name for name in files.list_directory(quarantine)]
    for group in (paths, [directory / OWNER_FILE] * (OWNER_FILE in names)):
        for path in group:
            files.unlink(path)
        files.sync_directory(directory)


def _lock_and_check_owner(files: FileSystem, directory: Path, owner: JournalOwner, seconds: float) -> int:
    files.make_directory(directory)
    try:
        lock = files.lock(directory / LOCK_FILE, seconds)
    except BlockingIOError as error:
        raise Unreachable(
            str(directory), f"the directory is locked by another process (waited {seconds:g} s)"
        ) from error
    with ExitStack() as undo:
        undo.callback(files.close, lock)
        _check_or_assign_owner(files, directory, owner)
        undo.pop_all()
    return lock


def _check_or_assign_owner(files: FileSystem, directory: Path, owner: JournalOwner) -> None:
    """Check that the directory belongs to `owner`. Assign it to `owner` if it has no owner and no segments."""
    names = files.list_directory(directory)
    if OWNER_FILE in names:
        found = _read_owner_file(files, directory)
        if found != owner:
            raise ForeignDirectory(str(directory), str(found), str(owner))
    elif any(name.endswith(SEGMENT_FILE_SUFFIX) for name in names):
        raise Corrupt(
            "a follower's journal directory",
            str(directory),
            f"the `{OWNER_FILE}` file, which identifies the follower, is missing",
        )
    else:
        _write_owner_file(files, directory, owner)


def _write_owner_file(files: FileSystem, directory: Path, owner: JournalOwner) -> None:
    descriptor = files.open(directory / _TEMPORARY_OWNER_FILE, create=True)
    try:
        files.truncate(descriptor, 0)
        files.pwrite(descriptor, msgspec.json.encode(owner), 0)
        files.fdatasync(descriptor)
    finally:
        files.close(descriptor)
    files.rename(directory / _TEMPORARY_OWNER_FILE, directory / OWNER_FILE)
    files.sync_directory(directory)


def _read_owner_file(files: FileSystem, directory: Path) -> JournalOwner:
    descriptor = files.open(directory / OWNER_FILE)
    try:
        return msgspec.json.decode(files.pread(descriptor, _MAX_OWNER_FILE_BYTES, 0), type=JournalOwner)
    except (ValueError, RecursionError) as error:  # includes invalid UTF-8
        raise Corrupt(
            "a follower's journal directory",
            str(directory / OWNER_FILE),
            "the file that identifies the follower cannot be decoded",
        ) from error
    finally:
        files.close(descriptor)
