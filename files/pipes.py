"""Copies between temporary files and streams: pipes, terminals and inherited descriptors.

A transfer needs the size and the digest of a file, and a stream has neither. The copying functions block, and poll so
that a silent peer cannot keep them past the transfer's deadline or cancellation.
"""

from __future__ import annotations

import errno
import os
import select
import stat
import sys
from pathlib import Path
from typing import Final

from raylite.files.transfers import ProgressCallback, Step
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError
from raylite.runtime.platform import machine
from raylite.runtime.platform.stop import CancellationToken
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

STDIN_PATH: Final = Path("/dev/stdin")
STDOUT_PATH: Final = Path("/dev/stdout")
IMPORT_TOO_LARGE_ADVICE: Final = "Split the data into smaller SQL files, and import them one at a time."

_STREAM_POLL_SECONDS: Final = 0.05
_READ_BLOCK_BYTES: Final = 1 << 20
_MAX_SYMLINKS_FOLLOWED: Final = 40
if sys.platform == "win32":
    _OPEN_FLAGS: Final = os.O_BINARY
    _WRITE_BLOCK_BYTES: Final = 4096
else:
    _OPEN_FLAGS: Final = os.O_NONBLOCK | os.O_NOCTTY
    _WRITE_BLOCK_BYTES: Final = select.PIPE_BUF


def file_descriptor_for_path(path: Path) -> int | None:
    """Return the descriptor of this process that a path such as /dev/stdout or /dev/fd/63 names, or None."""
    if sys.platform == "win32":  # these paths do not exist there, and only stand for `-`
        return {STDIN_PATH: 0, STDOUT_PATH: 1}.get(path)
    for _ in range(_MAX_SYMLINKS_FOLLOWED):
        # The entries of /dev/fd are links on Linux, but not on macOS.
        is_in_table = os.path.realpath(path.parent) == os.path.realpath("/dev/fd")
        if is_in_table and path.name.isdecimal() and os.path.lexists(path):
            return int(path.name)
        if not os.path.islink(path):
            break
        path = path.parent / path.readlink()
    return None


def input_name_for_errors(path: Path) -> str:
    """Return the name of an input file for error messages: its path, or "standard input"."""
    return "standard input" if path == STDIN_PATH else str(path)


def is_pipe_socket_or_device(path: Path) -> bool:
    """Return whether the path leads to a pipe, a socket or a character device."""
    try:
        return stat.S_IFMT(path.stat().st_mode) in (stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR)
    except OSError:
        return False  # The caller reports the error when it opens the path.


def copy_stream_to_file(
    stream: Path, target: Path, stop: CancellationToken, progress: ProgressCallback
) -> None:
    """Copy a stream into a new file. Refuse an empty stream, which usually means that its producer failed."""
    size = 0
    try:
        descriptor = _open_stream_descriptor(stream, os.O_RDONLY, stop)
    except OSError as error:
        raise ParameterError(f"the import input {stream} cannot be read: {error.strerror}") from error
    try:
        with translate_temp_file_os_errors(target), target.open("xb") as file:
            while True:
                _wait_until_readable_or_writable(descriptor, stop, writing=False)
                block = os.read(descriptor, _READ_BLOCK_BYTES)
                if not block:
                    break
                size += len(block)
                if size > limits.TRANSFER_BYTES:
                    raise LimitExceeded(
                        f"the import input from {stream}",
                        size,
                        limits.TRANSFER_BYTES,
                        "bytes",
                        IMPORT_TOO_LARGE_ADVICE,
                    )
                file.write(block)
                progress(Step("reading", size, 0))
    finally:
        os.close(descriptor)
    if not size:
        raise ParameterError(
            f"there is nothing to import, because no data was read from {stream}",
            "Check the command that writes to the pipe.",
        )


def copy_file_to_stream(source: Path, stream: Path, stop: CancellationToken) -> None:
    """Write the file `source` to the pipe, device or inherited file descriptor at the path `stream`."""
    size = 0
    try:
        descriptor = _open_stream_descriptor(stream, os.O_WRONLY, stop)
        try:
            with source.open("rb") as file:
                # An inherited descriptor is blocking, and poll guarantees space for PIPE_BUF bytes only.
                while block := file.read(_WRITE_BLOCK_BYTES):
                    _wait_until_readable_or_writable(descriptor, stop, writing=True)
                    size += os.write(descriptor, block)
                    file.seek(size)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise ParameterError(
            f"the export is incomplete after {size} bytes, because {stream} cannot be written: {error.strerror}"
        ) from error


def _open_stream_descriptor(stream: Path, flags: int, stop: CancellationToken) -> int:
    inherited = file_descriptor_for_path(stream)
    if inherited is not None:
        # Opening the path again would lose the offset of a redirected file, and fails for a socket.
        return os.dup(inherited)
    while True:
        stop.raise_if_cancelled_or_expired()
        try:
            return os.open(stream, flags | _OPEN_FLAGS)
        except OSError as error:
            if error.errno != errno.ENXIO or not stream.is_fifo():
                raise
        machine.current_machine.sleep(_STREAM_POLL_SECONDS)  # The named pipe has no reader yet.


def _wait_until_readable_or_writable(descriptor: int, stop: CancellationToken, *, writing: bool) -> None:
    stop.raise_if_cancelled_or_expired()
    while not machine.current_machine.wait_for_descriptor_ready(
        descriptor, _STREAM_POLL_SECONDS, writing=writing
    ):
        stop.raise_if_cancelled_or_expired()
