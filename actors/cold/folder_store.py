"""A `Store` in a local folder.

It uses system calls instead of `obstore`, whose threads do not survive a fork: a child process would hang in
its first call.

An object is written under `tmp/`, which no listing of objects includes, and fsynced. It then gets its name by
a hard link, which never overwrites, and its folder is fsynced. An object that exists after a power failure is
therefore complete.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, TypeVar

from raylite.actors.cold import marker, names
from raylite.actors.cold.object_store import (
    PROGRESS_BYTES,
    STORE_OPENERS_BY_SCHEME,
    StoreWithTimeouts,
    join_parts,
    progress_listener,
    translate_error,
)
from raylite.actors.cold.store import PAGE_OBJECTS, ObjectInfo, Store
from raylite.protocol.errors import ParameterError, Unreachable
from raylite.protocol.errors.unavailable import cold_storage_name
from raylite.protocol.limits import COLD_TEMP_FILE_EXPIRY_SECONDS, OBJECT_STORE_TIMEOUT_SECONDS
from raylite.runtime.platform import machine
from raylite.runtime.platform.cold_requests import count_request
from raylite.runtime.platform.machine import token_hex, wall_seconds

ResultT = TypeVar("ResultT")

TEMPORARY_FILES_FOLDER: Final = "tmp"
_FSYNCED_FOLDER_CACHE_SIZE: Final = 4096
"""The maximum number of folders that a store remembers as fsynced. A forgotten folder is just fsynced again."""
_MAX_OWNER_MARKER_BYTES: Final = 4096
"""An upper bound on the size of the marker object, which records the system that owns a store."""


class Fsyncer:
    """The fsync calls of a `FolderStore`, which a test can replace to count or fail them.

    Each method raises `OSError` if the fsync fails.
    """

    def fsync_file(self, path: Path) -> None:
        """Make a file's contents durable."""
        _fsync(path, os.O_RDONLY)

    def fsync_folder(self, path: Path) -> None:
        """Make a folder's entries durable."""
        _fsync(path, os.O_RDONLY | os.O_DIRECTORY)


class FolderStore(StoreWithTimeouts):
    """A `Store` that keeps each object as a file in a local folder, which is created if necessary.

    If the fsync of a folder fails, the new object is removed again, so that nothing depends on an object
    that may not be durable.

    Once the store has seen the marker file that names its owner, every request fails if that file is
    missing or has changed. Otherwise the empty mount point of an unmounted disk would look like a store
    that has lost all data.
    """

    def __init__(
        self,
        path: Path,
        seconds: float = OBJECT_STORE_TIMEOUT_SECONDS,
        syncs: Fsyncer | None = None,
        *,
        is_read_only: bool = False,
    ) -> None:
        try:
            if not is_read_only:
                path.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise translate_error(str(path), error) from error
        super().__init__(str(path), seconds)
        self._path = path
        self._fsyncer = syncs or Fsyncer()
        self._lock = threading.Lock()
        self._fsynced_folders: set[Path] = set()
        self._owner_marker_content = b""
        self._owner_marker_path = str(path / marker.FIRST_OWNER_MARKER_NAME)
        if not is_read_only:
            self._call_with_timeout(self._remove_stale_temporary_files)

    def put(self, name: str, data: bytes) -> bool:
        count_request("PUT")
        return self._call_with_timeout(lambda: self._put(name, data))

    def ensure_object_durable(self, name: str) -> None:
        """Make an object found by `list` durable by fsyncing its folder.

        Its bytes and the parent folders were fsynced before the object got its name. The next `put` into that folder
        therefore need not fsync the parents again.
        """
        folder = (self._path / name).parent
        self._call_with_timeout(lambda: self._fsyncer.fsync_folder(folder))
        self._remember_durable_folder(folder)

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        on_progress = progress_listener.get()

        def read_file() -> bytes | None:
            count_request("GET")
            try:
                with self._object_path(name).open("rb") as file:
                    left = os.fstat(file.fileno()).st_size - first
                    if left <= 0:
                        return b""
                    file.seek(first)
                    wanted = left if size is None else min(size, left)
                    if on_progress is None:
                        return file.read(wanted)
                    starts = range(0, wanted, PROGRESS_BYTES)
                    return join_parts(
                        (file.read(min(PROGRESS_BYTES, wanted - one)) for one in starts), on_progress
                    )
            except (FileNotFoundError, IsADirectoryError):
                return None

        return b"" if size == 0 else self._call_with_timeout(read_file)

    def list(self, prefix: str, after: str = "", *, one_page: bool = False) -> list[ObjectInfo]:
        count_request("LIST")
        found = dict[str, ObjectInfo]()
        pending = [prefix.strip("/")]  # the next folder in order of name is the last
        while pending:
            if one_page and len(found) >= PAGE_OBJECTS:
                page = sorted(one for one in found.values() if one.name < f"{pending[-1]}/")
                if len(page) >= PAGE_OBJECTS:
                    return page
            subfolders = set[str]()
            objects = self._scan_folder(pending.pop(), after, subfolders)
            while True:  # each batch has its own deadline
                batch = self._call_with_timeout(
                    partial(tuple[ObjectInfo, ...], islice(objects, PAGE_OBJECTS))
                )
                found |= {one.name: one for one in batch}
                if len(batch) < PAGE_OBJECTS:
                    break
            pending += sorted(subfolders, key="{}/".format, reverse=True)
        return sorted(found.values())

    def delete(self, name: str) -> None:

        def delete_file_and_empty_folders() -> None:
            self._object_path(name).unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # the folder is not empty
                for folder in Path(name).parents[:-2]:
                    (self._path / folder).rmdir()

        count_request("DELETE")
        self._call_with_timeout(delete_file_and_empty_folders)

    def _object_path(self, name: str) -> Path:
        """Return an object's path. Raise `ValueError` for a name that leads out of the folder."""
        if name.startswith("/") or ".." in name.split("/"):
            raise ValueError(f"{name!r} is not a valid object name")
        return self._path / name

    def _scan_folder(self, folder: str, after: str, subfolders: set[str]) -> Iterator[ObjectInfo]:
        """Yield the objects directly in a folder, some perhaps twice, and add its folders to `subfolders`.

        A scan has no order, so it can miss both a merged segment and the segments that this replaces. A folder that
        changed meanwhile is therefore scanned a second time.
        """
        path = self._object_path(folder)
        with contextlib.suppress(FileNotFoundError):
            for _ in range(2):
                changed_ns = path.stat().st_mtime_ns
                with os.scandir(path) as entries:
                    for entry in entries:
                        name = f"{folder}/{entry.name}" if folder else entry.name
                        if entry.is_dir():
                            if f"{name}/" > after or after.startswith(f"{name}/"):
                                subfolders.add(name)
                        elif name > after:
                            try:
                                status = entry.stat()
                            except FileNotFoundError:
                                changed_ns = 0
                            else:
                                yield ObjectInfo(name, status.st_size, status.st_mtime)
                if path.stat().st_mtime_ns == changed_ns:
                    return

    def _call_with_timeout(self, call: Callable[[], ResultT], seconds: float | None = None) -> ResultT:
        def with_marker_checks() -> ResultT:
            self._check_owner_marker()
            found = call()
            self._check_owner_marker()
            return found

        return super()._call_with_timeout(with_marker_checks, seconds)

    def _check_owner_marker(self) -> None:
        try:
            found = _read_owner_marker(self._owner_marker_path)
        except (FileNotFoundError, NotADirectoryError):
            found = b""
        if self._owner_marker_content not in (b"", found):
            reason = (
                "the marker file that identifies this storage is missing or has changed, "
                "so the directory was replaced or its disk is not mounted"
            )
            raise Unreachable(
                cold_storage_name(self.path_or_url),
                reason,
                "Mount the disk or put the original directory back, then try again.",
            )
        self._owner_marker_content = found

    def _put(self, name: str, data: bytes) -> bool:
        is_new = False
        target = self._object_path(name)
        temporary = self._path / TEMPORARY_FILES_FOLDER / f"{names.database_of_object(name)}-{token_hex(8)}"
        with contextlib.ExitStack() as undo:
            temporary.parent.mkdir(parents=True, exist_ok=True)
            with temporary.open("xb") as file:
                undo.callback(_unlink_quietly, temporary)
                file.write(data)
            self._fsyncer.fsync_file(temporary)
            if temporary.read_bytes() != data:
                raise Unreachable(cold_storage_name(self.path_or_url), f"the upload of {name!r} was damaged")
            with contextlib.suppress(FileExistsError):
                self._link(temporary, target)
                is_new = True
                undo.callback(_unlink_quietly, target)
            self._fsyncer.fsync_folder(target.parent)
            undo.pop_all()
        _unlink_quietly(temporary)
        return is_new

    def _link(self, file: Path, name: Path) -> None:
        """Give a file a second name. Raise `FileExistsError` if the name is taken."""
        try:
            self._make_folder(name.parent)
            os.link(file, name)
        except FileNotFoundError:  # a folder was removed after this store had created it
            with self._lock:
                self._fsynced_folders.difference_update(name.parents)
            self._make_folder(name.parent)
            os.link(file, name)

    def _make_folder(self, folder: Path) -> None:
        """Create a folder and its parents inside the store, and make them durable."""
        if folder in self._fsynced_folders or folder == self._path:
            return
        self._make_folder(folder.parent)
        with contextlib.suppress(FileExistsError):
            folder.mkdir()
        self._fsyncer.fsync_folder(folder.parent)
        self._remember_durable_folder(folder)

    def _remember_durable_folder(self, folder: Path) -> None:
        with self._lock:
            if len(self._fsynced_folders) >= _FSYNCED_FOLDER_CACHE_SIZE:
                self._fsynced_folders.clear()
            self._fsynced_folders.add(folder)

    def _remove_stale_temporary_files(self) -> None:
        """Remove temporary files that are so old that their writer must have died."""
        folder = self._path / TEMPORARY_FILES_FOLDER
        if not folder.is_dir():
            return
        for path in folder.iterdir():
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_mtime < wall_seconds() - COLD_TEMP_FILE_EXPIRY_SECONDS:
                    path.unlink()


def _read_owner_marker(path: str) -> bytes:
    """Return the bytes of the marker file that names the store's owner.

    This runs before and after every request, so it uses only three system calls.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(descriptor, _MAX_OWNER_MARKER_BYTES)
    finally:
        os.close(descriptor)


def _fsync(path: Path, flags: int) -> None:
    descriptor = os.open(path, flags | os.O_CLOEXEC)
    try:
        machine.current_machine.fsync(descriptor)
    finally:
        os.close(descriptor)


def open_store(address: str, seconds: float = OBJECT_STORE_TIMEOUT_SECONDS) -> Store:
    """Open the store at a folder's absolute path, or at an `s3://`, `gs://` or `az://` URL.

    Raises `ParameterError` for any other address, and `NotAllowed` or `Unreachable` if the folder cannot be
    created.
    """
    scheme, separator, _ = address.partition("://")
    if separator and scheme in STORE_OPENERS_BY_SCHEME:
        return STORE_OPENERS_BY_SCHEME[scheme](address, seconds)
    if separator or not Path(address).is_absolute():
        schemes = ", ".join(f"{one}://" for one in STORE_OPENERS_BY_SCHEME)
        raise ParameterError(
            f"{address!r} is not a valid location for cold storage",
            f"Use an absolute path or a URL ({schemes}).",
        )
    return FolderStore(Path(address), seconds)


def open_existing_store(address: str, seconds: float = OBJECT_STORE_TIMEOUT_SECONDS) -> Store | None:
    """Open a store only to read it, without creating or tidying its folder. Return None if there is no such folder."""
    if "://" in address:
        return open_store(address, seconds)
    path = Path(address).expanduser().resolve()
    return FolderStore(path, seconds, is_read_only=True) if os.path.isdir(path) else None


def _unlink_quietly(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink(missing_ok=True)
