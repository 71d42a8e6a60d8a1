"""A copy's directory on disk: its one owner, and the record of what is in it (see `generation`)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import Final, Self

import msgspec

from raylite.actors.core.idempotency import Keys
from raylite.actors.platform import machine, threads
from raylite.actors.platform.machine import token_hex
from raylite.actors.storage.files import RealFiles, full_or, write_all
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import BookmarkError, Corrupt, Error, Unreachable

DATABASE: Final = "database"
MARKS: Final = "marks"
"""What a replica tells readers on its node: see `actors/replica/in_process.py`."""
_SCRATCH: Final = "scratch-"
_LOCK: Final = "lock"
_RECORD: Final = "record"
_NEW_RECORD: Final = "record.new"
_KEYS: Final = "keys"
_FOLDER: Final = "generation-"
_SPOOL: Final = "transfers"
_FOLDER_DIGITS: Final = 8
_FRESH: Final = ".fresh-"
_ID_BYTES: Final = 16
_CHECK_BYTES: Final = 16
_RECORD_VERSION: Final = 2
_LOCK_POLL_SECONDS: Final = 0.02
"""Pause between attempts to lock a directory. It delays a takeover by at most this much."""


class Record(msgspec.Struct, frozen=True):
    """What a database file holds; as a file it has a checksum, for a flipped bit can make a bookmark of another epoch.

    certain: every entry up to this one, whole. goal: if there is one, parts of entries up to it as well, so nothing
    is read from the file before all up to the goal has been written to it again.
    """

    database_id: str
    boot: str
    certain: Bookmark
    goal: Bookmark | None = None

    def encode(self) -> bytes:
        """The record as JSON."""
        goal = str(self.goal) if self.goal else ""
        stored = _Stored(_RECORD_VERSION, self.database_id, self.boot, str(self.certain), goal)
        return msgspec.json.encode(msgspec.structs.replace(stored, check=stored.checksum()))

    @classmethod
    def decode(cls, encoded: bytes) -> Record:
        """The record in these bytes; raises `Corrupt` if there is none."""
        try:
            stored = msgspec.json.decode(encoded, type=_Stored)
            goal = Bookmark.parse(stored.goal) if stored.goal else None
            certain = Bookmark.parse(stored.certain)
        except (ValueError, RecursionError, BookmarkError) as error:  # also text that is no UTF-8
            raise Corrupt(
                "the metadata of a local database copy", f"file `{_RECORD}`", "the file cannot be decoded"
            ) from error
        if stored.version != _RECORD_VERSION:
            raise Corrupt(
                "the metadata of a local database copy",
                f"file `{_RECORD}`",
                f"unexpected format version {stored.version}",
            )
        if stored.check != stored.checksum():
            raise Corrupt("the metadata of a local database copy", f"file `{_RECORD}`", "checksum mismatch")
        return cls(stored.database_id, stored.boot, certain, goal)


class _Stored(msgspec.Struct, frozen=True):
    version: int
    database_id: str
    boot: str
    certain: str
    goal: str
    check: str = ""

    def checksum(self) -> str:
        """Of all but `check`."""
        body = msgspec.json.encode(msgspec.structs.replace(self, check=""))
        return blake2b(body, digest_size=_CHECK_BYTES).hexdigest()


class Directory:
    """A directory that this process alone uses until `release` or its end.

    id: 32 hex digits, made with the directory.
    """

    def __init__(self, path: Path, lock: int, boot: str) -> None:
        self.path, self.boot = path, boot
        self._lock = lock
        self.id = self._read_id()

    @classmethod
    def claim(cls, path: Path, seconds: float) -> Self:
        """The directory, made if need be; raises `Unreachable` if another holds it for `seconds`. Blocks."""
        while True:
            try:
                path.mkdir(parents=True, exist_ok=True)
                lock = RealFiles().lock(path / _LOCK, seconds)
            except FileNotFoundError:  # another process has just removed it
                continue
            except FileExistsError as error:  # so it has, or there is something that is no directory
                if os.path.lexists(error.filename) and not os.path.isdir(error.filename):
                    raise
                continue
            except BlockingIOError as error:
                raise Unreachable(
                    str(path), f"the directory is locked by another process (waited {seconds:g} s)"
                ) from error
            if _names(path / _LOCK, lock):
                return cls(path, lock, machine.here.boot())
            os.close(lock)

    @classmethod
    async def acquire(cls, path: Path, seconds: float) -> Self:
        """Lock the directory, or a new one beside it if `path` stays locked for `seconds`.

        The wait holds no thread and can be cancelled. Temporary files of earlier owners are removed.
        """
        deadline = machine.boottime() + seconds
        while machine.boottime() < deadline:
            with contextlib.suppress(Unreachable):
                return await threads.run(cls._claim_clean, path, 0.0, discard=cls.release)
            await asyncio.sleep(_LOCK_POLL_SECONDS)
        return await threads.run(cls.claim_or_fresh, path, 0.0, discard=cls.release)

    @classmethod
    def claim_or_fresh(cls, path: Path, seconds: float) -> Self:
        """The blocking form of `acquire`."""
        try:
            return cls._claim_clean(path, seconds)
        except Unreachable:
            return cls.claim(path.with_name(f"{path.name}{_FRESH}{token_hex(4)}"), 0)

    @classmethod
    def _claim_clean(cls, path: Path, seconds: float) -> Self:
        """Claim the directory, then remove its temporary folders and the unused substitutes beside it."""
        directory = cls.claim(path, seconds)
        with contextlib.ExitStack() as undo:
            undo.callback(directory.release)
            for name in sorted(os.listdir(path)):
                if name == _SPOOL or name.startswith(_SCRATCH):
                    shutil.rmtree(path / name, ignore_errors=True)
            for name in sorted(os.listdir(path.parent)):
                if name.startswith(f"{path.name}{_FRESH}"):
                    with contextlib.suppress(Unreachable):  # its owner is still running
                        _remove_copy(path.parent / name)
            undo.pop_all()
        return directory

    def release(self) -> None:
        """Lets others claim the directory. Nothing in it may be in use."""
        lock, self._lock = self._lock, -1
        if lock >= 0:
            os.close(lock)

    def read_record(self) -> Record | None:
        """The record, None if there is none; raises `Corrupt`."""
        try:
            return Record.decode((self.path / _RECORD).read_bytes())
        except FileNotFoundError:
            return None

    def write_record(self, record: Record) -> None:
        """Replace the record in one step. Raise `StorageFull` or OSError, and leave the old record, if that fails.

        An existing record is overwritten, because ext4 takes a millisecond to flush a file that a rename replaces.
        Killing a process cannot split a write within one page, and a reboot invalidates the record anyway.
        """
        encoded = record.encode()
        try:
            try:
                with (self.path / _RECORD).open("r+b", buffering=0) as file:
                    padded = encoded.ljust(os.fstat(file.fileno()).st_size)
                    write_all(file.fileno(), padded, 0, str(self.path))
            except FileNotFoundError:
                (self.path / _NEW_RECORD).write_bytes(encoded)
                os.replace(self.path / _NEW_RECORD, self.path / _RECORD)
        except OSError as error:
            raise full_or(error, str(self.path)) from error

    def read_keys(self, certain: Bookmark) -> Keys:
        """The keys of writes at that entry, as far as they were written with it; else all up to it are forgotten."""
        try:
            return open_keys(certain, (self.path / _KEYS).read_bytes())
        except (FileNotFoundError, Corrupt):
            return Keys(certain.sequence)

    def write_keys(self, certain: Bookmark, keys: Keys) -> None:
        """Keeps the keys for a record that has this place; raises `StorageFull` or OSError."""
        sealed = seal_keys(certain, keys)
        try:  # ext4 also flushes a file that was truncated to zero, so the old contents are overwritten
            with open(
                os.open(self.path / _KEYS, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o666), "wb"
            ) as file:
                file.write(sealed)
                file.truncate()
        except OSError as error:
            raise full_or(error, str(self.path)) from error

    @property
    def spool(self) -> Path:
        """The folder of files on their way in or out of the copy."""
        return self.path / _SPOOL

    def forget(self) -> None:
        """From now on no generation can begin with what is in the directory."""
        (self.path / _RECORD).unlink(missing_ok=True)

    def is_forgotten(self) -> bool:
        """Return whether the last owner left a file and called `forget`, as it does when the file is corrupt."""
        return not (self.path / _RECORD).exists() and bool(self.folders())

    def folders(self) -> list[Path]:
        """The folders of generations, oldest first."""
        return sorted(self.path.glob(f"{_FOLDER}{'[0-9]' * _FOLDER_DIGITS}"))

    def next_folder(self) -> Path:
        """Makes a folder with a number above all there are; raises `StorageFull` or OSError."""
        folders = self.folders()
        number = int(folders[-1].name.removeprefix(_FOLDER)) + 1 if folders else 1
        folder = self.folder(number)
        try:
            folder.mkdir()
        except OSError as error:
            raise full_or(error, str(folder)) from error
        return folder

    def folder(self, number: int) -> Path:
        """The folder of a generation, the first of which has number 1."""
        return self.path / f"{_FOLDER}{number:0{_FOLDER_DIGITS}}"

    def _read_id(self) -> str:
        text = os.pread(self._lock, 2 * _ID_BYTES, 0).decode("ascii", "replace")
        if len(text) == 2 * _ID_BYTES and set(text) <= set("0123456789abcdef"):
            return text
        text = token_hex(_ID_BYTES)
        os.ftruncate(self._lock, 0)
        os.pwrite(self._lock, text.encode(), 0)
        return text


def scratch_folder(directory: Path) -> Path:
    """Return an unused path for a temporary folder in a copy's directory. The next owner removes leftovers."""
    return directory / f"{_SCRATCH}{token_hex(8)}"


def generations_at(place: Path) -> list[Path]:
    """The folders of all generations of the copy whose directory is `place`, or a fresh one beside it."""
    places = [place, *place.parent.glob(f"{place.name}{_FRESH}*")]
    return [folder for one in places for folder in one.glob(f"{_FOLDER}*")]


def seal_keys(certain: Bookmark, keys: Keys) -> bytes:
    """The keys at that entry, as a file has them."""
    body = str(certain).encode() + keys.encode()
    return blake2b(body, digest_size=_CHECK_BYTES).digest() + body


def open_keys(certain: Bookmark, data: bytes) -> Keys:
    """The keys in these bytes; raises `Corrupt` if they are damaged, or those of another entry.

    There is a checksum because nothing else would show that a key or an outcome changed.
    """
    check, body = data[:_CHECK_BYTES], data[_CHECK_BYTES:]
    place = str(certain).encode()
    if check != blake2b(body, digest_size=_CHECK_BYTES).digest() or not body.startswith(place):
        raise Corrupt(
            "the stored idempotency keys",
            f"at bookmark {certain}",
            "the checksum is wrong, or the keys were saved at a different bookmark",
        )
    return Keys.decode(body[len(place) :], certain.sequence)


def _names(path: Path, descriptor: int) -> bool:
    """Whether the file of this name is the one of this descriptor: it may have been removed meanwhile."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return False
    mine = os.fstat(descriptor)
    return (found.st_dev, found.st_ino) == (mine.st_dev, mine.st_ino)


def dismiss_readers(folder: Path) -> None:
    """Has other processes read the database in this folder no more: they share the lock of its marks while they do.

    Raises `Corrupt` if one of them does not end.
    """
    marks = folder / MARKS
    if not marks.exists():
        return
    try:
        lock = RealFiles().lock(marks, limits.LEASE_SECONDS)
    except BlockingIOError as error:
        raise Corrupt(
            "a database copy",
            str(folder),
            "raylite cannot safely update this copy after a restart, because a client is still reading it",
        ) from error
    os.pwrite(lock, bytes(os.fstat(lock).st_size), 0)  # it may be mapped: nobody believes it when it is empty
    os.close(lock)


def remove_generation(folder: Path) -> None:
    """Removes a copy's files. Who found some of them gone would read an older state, and take it for the newest."""
    with contextlib.suppress(Corrupt):  # one that does not end has its files open
        dismiss_readers(folder)
    shutil.rmtree(folder)


def remove_copies(folder: Path) -> None:
    """Removes the directories of all copies of one database on this node, and `folder`, which has them. Blocks.

    Raises `Unreachable` while a process uses one of them, or removes it too; OSError if the disk fails.
    """
    with contextlib.suppress(FileNotFoundError):  # another follower of this node was quicker
        for copy in folder.iterdir():
            _remove_copy(copy)
        _remove_empty(folder)


def _remove_copy(place: Path) -> None:
    """Removes the directory of one copy; raises `Unreachable` while a process uses it."""
    directory = Directory.claim(place, 0)
    try:
        for generation in directory.folders():
            with contextlib.suppress(OSError):
                remove_generation(generation)
        shutil.rmtree(place, ignore_errors=True)
    finally:
        directory.release()


class Leftovers:
    """The copies on a node that nobody uses any more: databases sleep, and wake elsewhere.

    `_since`: when each copy was first found as it is now, on the clock of `boottime`. Who uses one makes a generation.
    """

    def __init__(self, databases: Path) -> None:
        self._databases = databases
        self._since: dict[str, float] = {}

    def remove(self, now: float, seconds: float) -> None:
        """Removes those that have been the same for so long, and that no process has. Blocks."""
        self._since = {one: self._since.get(one, now) for one in self._newest_generations()}
        for generation in [one for one, since in self._since.items() if now - since >= seconds]:
            self._since[generation] = now  # one that is in use is the same for long
            copy = (self._databases / generation).parent
            with contextlib.suppress(Error, OSError):
                _remove_copy(copy)
                copy.parent.rmdir()

    def _newest_generations(self) -> Iterator[str]:
        """Yield a relative path for each copy. With 50,000 databases, `Path` objects cost too much time and memory."""
        for database in _list(str(self._databases)):
            for copy in _list(f"{self._databases}/{database}"):
                names = _list(f"{self._databases}/{database}/{copy}")
                newest = max((one for one in names if one.startswith(_FOLDER)), default=_FOLDER)
                yield f"{database}/{copy}/{newest}"


def _list(folder: str) -> list[str]:
    try:
        return os.listdir(folder)
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # other followers remove copies too
        return []


def _remove_empty(folder: Path) -> None:
    try:
        folder.rmdir()
    except OSError as error:
        if error.errno != errno.ENOTEMPTY:
            raise
        raise Unreachable(
            str(folder), "the directory cannot be removed, because it is still in use and not empty"
        ) from error
