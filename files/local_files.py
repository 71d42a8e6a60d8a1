"""The files on the client's machine that exports, imports and loads use: temporary files, gzip and destinations."""

from __future__ import annotations

import contextlib
import gzip
import os
import shutil
import sys
import tempfile
import zlib
from collections.abc import Generator
from pathlib import Path
from typing import BinaryIO, Final, Self, cast

from raylite.files import pipes
from raylite.files.transfers import ProgressCallback
from raylite.protocol.errors import ParameterError
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import token_hex
from raylite.runtime.platform.stop import CancellationToken
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

GZIP_ERRORS: Final = (gzip.BadGzipFile, EOFError, zlib.error)
"""The errors from reading a corrupt or truncated gzip file."""
_GZIP_MAGIC: Final = b"\x1f\x8b"
_GZIP_LEVEL: Final = 6


def open_gzip_writer(file: BinaryIO) -> BinaryIO:
    """Return a writer that compresses into `file` with gzip. Closing the writer leaves `file` open."""
    return cast("BinaryIO", gzip.GzipFile("", "wb", _GZIP_LEVEL, file, mtime=0))


def decompress_if_gzip(file: BinaryIO) -> BinaryIO:
    """Return a reader of the content of a gzip file, or `file` itself if it is not compressed. Blocks."""
    is_gzip = file.read(len(_GZIP_MAGIC)) == _GZIP_MAGIC
    file.seek(0)
    return cast("BinaryIO", gzip.GzipFile(fileobj=file, mode="rb")) if is_gzip else file


@contextlib.contextmanager
def temporary_folder() -> Generator[Path]:
    """Yield a new folder, and delete it with its files at the end."""
    with tempfile.TemporaryDirectory(prefix="raylite-") as folder:
        yield Path(folder)


def copy_to_file_if_stream(
    path: Path, folder: Path, stop: CancellationToken, progress: ProgressCallback
) -> Path:
    """Return the path of a regular file that holds the input's content.

    A pipe or standard input is first copied into `folder`. Blocks.
    """
    if not (pipes.is_pipe_socket_or_device(path) or pipes.file_descriptor_for_path(path) == 0):
        return path
    pipes.copy_stream_to_file(path, folder / "input", stop, progress)
    return folder / "input"


class ExportDestination:
    """The file or pipe that an export goes to. Nothing is written there until the whole export is on this machine.

    The end of the `with` block deletes the temporary files. After an error, an existing file is unchanged.
    """

    def __init__(self, path: Path, stop: CancellationToken) -> None:
        self._path = path
        self._stop = stop
        self._is_stream = (
            pipes.is_pipe_socket_or_device(path) or pipes.file_descriptor_for_path(path) is not None
        )
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> Self:
        if self._is_stream:
            self._target = self._cleanup.enter_context(temporary_folder()) / "output"
        else:
            self._target = _resolve_export_path(self._path)
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def new_temporary_path(self) -> Path:
        """Return an unused path for a temporary file, on the destination's file system. See `temporary_path_beside`."""
        return self._cleanup.enter_context(temporary_path_beside(self._target))

    def move_into_place(self, temporary: Path) -> int:
        """Move a complete temporary file to the destination, or copy it to the pipe. Return its size. Blocks."""
        if not self._is_stream:
            return fsync_and_rename(temporary, self._target)
        pipes.copy_file_to_stream(temporary, self._path, self._stop)
        return temporary.stat().st_size


@contextlib.contextmanager
def temporary_path_beside(path: Path) -> Generator[Path]:
    """Yield an unused temporary path on the file system of `path`, for a file that will replace `path`.

    Any file at the temporary path is deleted when the block ends.

    Raises:
        ParameterError: `path` has a WAL or a journal, which SQLite would apply to its replacement.
    """
    for end in ("-wal", "-journal"):
        left = path.with_name(f"{path.name}{end}")
        if left.exists() and left.stat().st_size:
            raise ParameterError(
                f"cannot export to {path}: the SQLite database at that path is in use or was not closed cleanly, "
                f"because {left.name} exists",
                "Close that database, or export to another path.",
            )
    folder = path.with_name(f".{path.name}.{token_hex(4)}")
    with translate_temp_file_os_errors(path):
        folder.mkdir(0o700)  # `path` may be private
    try:
        yield folder / path.name
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def fsync_and_rename(temporary: Path, path: Path) -> int:
    """Flush a temporary file with fsync, rename it atomically to `path`, and return its size. Blocks."""
    with translate_temp_file_os_errors(path):
        with temporary.open("r+b") as file:  # Windows flushes only a file that is open for writing
            with contextlib.suppress(OSError):  # the file is new, or its file system has no permissions
                shutil.copymode(path, temporary)
            machine.current_machine.fsync(file.fileno())
            size = os.fstat(file.fileno()).st_size
        os.replace(temporary, path)
        if sys.platform == "win32":  # it cannot open a directory
            return size
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            machine.current_machine.fsync(folder)
        finally:
            os.close(folder)
    return size


def _resolve_export_path(path: Path) -> Path:
    """Return the real path of an export's output file, so that a symlink's target is replaced, not the link.

    Raise `ParameterError` if its directory is missing, or if it exists and is not a regular file.
    """
    target = Path(os.path.realpath(path))
    if not os.path.isdir(target.parent):
        raise ParameterError(f"cannot export to {path}: there is no directory {target.parent}")
    if os.path.lexists(target) and not os.path.isfile(target):
        raise ParameterError(f"cannot export to {path}: it is not a regular file or a pipe")
    return target
