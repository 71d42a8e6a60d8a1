"""Temporary files for imports and exports. The next process to own their folder deletes any leftovers."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from raylite.actors.storage.files import write_all
from raylite.protocol.errors import StorageFull
from raylite.runtime.platform.machine import token_hex
from raylite.runtime.platform.transfer_files import compute_file_digest, translate_temp_file_os_errors


class ImportExportTempFolder:
    """A folder for the temporary files of imports and exports.

    Only this process uses the parent directory, so any files found at startup are leftovers.
    """

    def __init__(self, folder: Path, *, clear: bool = True) -> None:
        """Use `folder` for temporary files, and empty it unless `clear` is false.

        A folder inside a `DatabaseDirectory` was already emptied when that directory was locked.
        """
        self.folder = folder
        if clear:
            shutil.rmtree(folder, ignore_errors=True)

    def create_file(self, size: int) -> ImportExportTempFile:
        """Create an empty file that will hold `size` bytes. Raise `StorageFull` if they do not fit. This blocks."""
        with translate_temp_file_os_errors(self.folder):
            self.folder.mkdir(exist_ok=True)
            free = shutil.disk_usage(self.folder).free
            if free < size:
                needs = (
                    f"the import or export needs {size:,} bytes of temporary space, but only {free:,} "
                    "are free"
                )
                raise StorageFull(str(self.folder), needs)
            return ImportExportTempFile(self.folder / token_hex(8))


class ImportExportTempFile:
    """A temporary file of an import or export. It starts empty, and exists until `remove` is called.

    Its methods block, and any thread may call them. They raise `StorageFull` if the disk is full, and
    `Unreachable` if the disk fails or the file has been removed.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch(exist_ok=False)

    def write(self, data: bytes, offset: int) -> None:
        with translate_temp_file_os_errors(self.path), self.path.open("r+b", buffering=0) as file:
            write_all(file.fileno(), data, offset, str(self.path))

    def read(self, offset: int, length: int) -> bytes:
        """Read up to `length` bytes at `offset`."""
        with translate_temp_file_os_errors(self.path), self.path.open("rb", buffering=0) as file:
            return os.pread(file.fileno(), length, offset)

    def compute_content_hash(self, check: Callable[[], None]) -> str:
        """Return the hash of the file's contents. `check` is called between blocks, and raises to cancel."""
        with translate_temp_file_os_errors(self.path):
            return compute_file_digest(self.path, check)

    def remove(self) -> None:
        """Delete the file and any `-journal`, `-wal` and `-shm` files of it.

        Errors are ignored, because the next process that uses the folder empties it.
        """
        for suffix in ("", "-journal", "-wal", "-shm"):
            with contextlib.suppress(OSError):
                self.path.with_name(self.path.name + suffix).unlink(missing_ok=True)
