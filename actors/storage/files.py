"""Interfaces for disk access, so that tests can count each call and make it fail.

A follower's journal uses `FileSystem`, and a replica uses `WalFileOperations`.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Protocol

from raylite.protocol.errors import StorageFull
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import describe_exception
from raylite.runtime.platform.transfer_files import NO_SPACE_ERRNOS

_LOCK_RETRY_SECONDS = 0.02


def is_disk_full(error: OSError) -> bool:
    """Return whether an error means lack of space: a full disk, an exceeded quota or the file size limit."""
    return error.errno in NO_SPACE_ERRNOS


@contextmanager
def translate_disk_full(directory: Path) -> Generator[None]:
    """Convert an OSError that means lack of space into `StorageFull`."""
    try:
        yield
    except OSError as error:
        if not is_disk_full(error):
            raise
        raise StorageFull(str(directory), describe_exception(error, str(directory))) from error


def require_free_space(directory: Path, size_bytes: int) -> None:
    """Raise `StorageFull` unless a large file fits with a tenth to spare, which concurrent writes may need."""
    needed = size_bytes + size_bytes // 10
    free = shutil.disk_usage(directory).free
    if needed > free:
        raise StorageFull(str(directory), f"the operation needs {needed:,} bytes, but only {free:,} are free")


class FileSystem(Protocol):
    """File operations by descriptor. They raise OSError like the system calls. Nothing is durable before an fsync."""

    def open(self, path: Path, *, create: bool = False) -> int:
        """Open a file for reading and writing, and return its descriptor. With `create`, create it if missing."""

    def close(self, descriptor: int) -> None:
        """Close a descriptor, which also releases its lock."""

    def size(self, descriptor: int) -> int:
        """Return the file's size in bytes."""

    def pread(self, descriptor: int, size: int, offset: int) -> bytes:
        """Read `size` bytes at `offset`. The result is shorter only at the end of the file."""

    def pwrite(self, descriptor: int, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`. After an error, any part of it may have been written."""

    def allocate(self, descriptor: int, size: int) -> None:
        """Extend the file with zeros to at least `size` bytes, and reserve its disk blocks."""

    def truncate(self, descriptor: int, size: int) -> None:
        """Set the file's size to `size` bytes."""

    def fdatasync(self, descriptor: int) -> None:
        """Make the file's contents and size durable. Never retry after an error: what is durable is then unknown."""

    def sync_directory(self, path: Path) -> None:
        """Make the creation, renaming and removal of files in this directory durable."""

    def make_directory(self, path: Path) -> None:
        """Durably create a directory and its parents, unless they exist."""

    def list_directory(self, path: Path) -> list[str]:
        """Return the sorted names in a directory."""

    def rename(self, old: Path, new: Path) -> None:
        """Atomically rename `old` to `new`, replacing any file of that name."""

    def link(self, old: Path, new: Path) -> None:
        """Give the file `old` a second name, which must not exist yet."""

    def unlink(self, path: Path) -> None:
        """Remove a file's name from its directory."""

    def free_and_total_bytes(self, path: Path) -> tuple[int, int]:
        """Return the free space and the size of the disk that holds `path`."""

    def lock(self, path: Path, seconds: float) -> int:
        """Lock a file, creating it if needed. Return a descriptor that holds the lock until it is closed.

        The lock also ends with the process. Raises `BlockingIOError` after waiting for `seconds`.
        """


class RealFileSystem:
    """The implementation of `FileSystem` that calls the operating system."""

    def open(self, path: Path, *, create: bool = False) -> int:
        return os.open(path, os.O_RDWR | (os.O_CREAT if create else 0), 0o600)

    def close(self, descriptor: int) -> None:
        os.close(descriptor)

    def size(self, descriptor: int) -> int:
        return os.fstat(descriptor).st_size

    def pread(self, descriptor: int, size: int, offset: int) -> bytes:
        """Read `size` bytes at `offset`, retrying short reads until the end of the file."""
        data = os.pread(descriptor, size, offset)
        if len(data) == size:
            return data
        parts = [data]
        while parts[-1] and (missing := size - sum(map(len, parts))):
            parts.append(os.pread(descriptor, missing, offset + size - missing))
        return b"".join(parts)

    def pwrite(self, descriptor: int, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`, retrying short writes."""
        written = os.pwrite(descriptor, data, offset)
        while written < len(data):
            written += os.pwrite(descriptor, memoryview(data)[written:], offset + written)

    def allocate(self, descriptor: int, size: int) -> None:
        machine.current_machine.preallocate_file(descriptor, 0, size)

    def truncate(self, descriptor: int, size: int) -> None:
        os.ftruncate(descriptor, size)

    def fdatasync(self, descriptor: int) -> None:
        machine.current_machine.fsync_file_data(descriptor)

    def sync_directory(self, path: Path) -> None:
        """Fsync a directory, which makes changes to its file names durable."""
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            machine.current_machine.fsync(descriptor)
        finally:
            os.close(descriptor)

    def make_directory(self, path: Path) -> None:
        if path.is_dir():
            return
        self.make_directory(path.parent)
        path.mkdir(exist_ok=True)
        self.sync_directory(path.parent)

    def list_directory(self, path: Path) -> list[str]:
        return sorted(os.listdir(path))

    def rename(self, old: Path, new: Path) -> None:
        os.rename(old, new)

    def link(self, old: Path, new: Path) -> None:
        os.link(old, new)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def free_and_total_bytes(self, path: Path) -> tuple[int, int]:
        usage = shutil.disk_usage(path)
        return usage.free, usage.total

    def lock(self, path: Path, seconds: float) -> int:
        """Lock a file with `flock`, waiting up to `seconds`, and return the descriptor that holds the lock.

        The lock also excludes other descriptors of this process.
        """
        deadline = machine.boottime() + seconds
        with ExitStack() as undo:
            descriptor = self.open(path, create=True)
            undo.callback(os.close, descriptor)
            while not _try_lock(descriptor, deadline):
                machine.current_machine.sleep(_LOCK_RETRY_SECONDS)
            undo.pop_all()
        return descriptor


def _try_lock(descriptor: int, deadline: float) -> bool:
    """Try to lock a file and return whether that succeeded. After the deadline, raise `BlockingIOError` instead."""
    try:
        machine.current_machine.lock_file(descriptor)
    except BlockingIOError:
        if machine.boottime() >= deadline:
            raise
        return False
    return True


class WalFileOperations(Protocol):
    """The operations with which a replica writes SQLite's `-wal` and `-shm` files.

    Once `memory_barrier` has returned, every other process sees the writes in the order of the calls.
    """

    def write(self, fd: int, data: bytes | bytearray, offset: int) -> None:
        """Write all of `data` to a file. After `StorageFull` or OSError, any part of it may have been written."""

    def store_shm_integer_atomically(self, cells: memoryview, index: int, value: int) -> None:
        """Atomically store an aligned 16-bit or 32-bit integer in the memory-mapped `-shm` file."""

    def copy_to_mapped_memory(self, target: memoryview, offset: int, data: bytes) -> None:
        """Copy bytes into mapped memory."""

    def memory_barrier(self) -> None:
        """Issue a memory barrier, so that no later store becomes visible before an earlier one."""


class RealWalFileOperations:
    """The implementation of `WalFileOperations` that writes to real files and memory."""

    def write(self, fd: int, data: bytes | bytearray, offset: int) -> None:
        """Write all of `data` at `offset`. Raise `StorageFull` if space runs out."""
        write_all(fd, data, offset, "a replica's WAL")

    def store_shm_integer_atomically(self, cells: memoryview, index: int, value: int) -> None:
        cells[index] = value

    def copy_to_mapped_memory(self, target: memoryview, offset: int, data: bytes) -> None:
        target[offset : offset + len(data)] = data

    def memory_barrier(self) -> None:
        machine.current_machine.memory_barrier()


def write_all(fd: int, data: bytes | bytearray | memoryview, offset: int, what: str) -> None:
    """Write all of `data` at `offset`. Raise OSError, or a `StorageFull` that names `what` if space runs out."""
    try:
        written = os.pwrite(fd, data, offset)
        while written < len(data):
            written += os.pwrite(fd, memoryview(data)[written:], offset + written)
    except OSError as error:
        raise to_storage_full_if_no_space(error, what) from error


def to_storage_full_if_no_space(error: OSError, what: str) -> StorageFull | OSError:
    """Return `StorageFull` if the error means lack of space, and otherwise the error itself."""
    return StorageFull(what, describe_exception(error, what)) if is_disk_full(error) else error
