"""Exclusive ownership of a journal directory.

The process that has the journal open holds `flock` on the `lock` file. The `owner` file names the follower and the
system that the directory was created for.
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import msgspec

from raylite.actors.storage.files import Files, translate_disk_full
from raylite.policies.errors import Corrupt, ForeignDirectory, Unreachable

LOCK = "lock"
OWNER = "owner"
SEGMENT_SUFFIX = ".journal"
_NEW_OWNER = "owner.new"
_OWNER_BYTES = 4096


class JournalOwner(msgspec.Struct, frozen=True):
    """The owner of a journal: the follower's actor name and the id of its system."""

    follower: str
    system_id: str

    def __str__(self) -> str:
        return f"{self.follower} of system {self.system_id}"


def claim(files: Files, directory: Path, owner: JournalOwner, seconds: float) -> int:
    """Lock the directory and return the lock's descriptor. An empty directory is durably assigned to `owner`.

    Raises:
        Unreachable: Another process held the lock for `seconds`.
        ForeignDirectory: The directory has another owner.
        StorageFull: There is no space for the lock file or the owner file.
    """
    with translate_disk_full(directory):
        return _claim(files, directory, owner, seconds)


def _claim(files: Files, directory: Path, owner: JournalOwner, seconds: float) -> int:
    files.make_directory(directory)
    try:
        lock = files.lock(directory / LOCK, seconds)
    except BlockingIOError as error:
        raise Unreachable(
            str(directory), f"the directory is locked by another process (waited {seconds:g} s)"
        ) from error
    with ExitStack() as undo:
        undo.callback(files.close, lock)
        _check_or_assign_owner(files, directory, owner)
        undo.pop_all()
    return lock


def _check_or_assign_owner(files: Files, directory: Path, owner: JournalOwner) -> None:
    """Check that the directory belongs to `owner`. Assign it to `owner` if it has no owner and no segments."""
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


def _write(files: Files, directory: Path, owner: JournalOwner) -> None:
    descriptor = files.open(directory / _NEW_OWNER, create=True)
    try:
        files.truncate(descriptor, 0)
        files.pwrite(descriptor, msgspec.json.encode(owner), 0)
        files.fdatasync(descriptor)
    finally:
        files.close(descriptor)
    files.rename(directory / _NEW_OWNER, directory / OWNER)
    files.sync_directory(directory)


def _read(files: Files, directory: Path) -> JournalOwner:
    descriptor = files.open(directory / OWNER)
    try:
        return msgspec.json.decode(files.pread(descriptor, _OWNER_BYTES, 0), type=JournalOwner)
    except (ValueError, RecursionError) as error:  # includes invalid UTF-8
        raise Corrupt(
            "a follower's journal directory",
            str(directory / OWNER),
            "the file that identifies the follower cannot be decoded",
        ) from error
    finally:
        files.close(descriptor)
