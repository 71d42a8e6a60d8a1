"""The macOS implementation of the system calls in `Kernel`.

Constants that Python does not define come from <sys/fcntl.h> and <netinet/tcp.h>.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import resource
import selectors
import socket
import struct
import time
from contextlib import suppress
from typing import Final

from raylite.runtime.platform.signals import reraise_if_from_signal_handler

BOOTTIME_CLOCK_ID: int = time.CLOCK_MONOTONIC_RAW
"""The id of a monotonic clock that keeps counting while the machine sleeps.

On macOS, `CLOCK_MONOTONIC_RAW` does that, unlike `time.monotonic` and Linux's `CLOCK_MONOTONIC_RAW`.
"""
HAS_STRONG_MEMORY_ORDER = False

_F_PREALLOCATE: Final = 42
_F_FULLFSYNC: Final = 51
_F_ALLOCATEALL: Final = 4
_F_PEOFPOSMODE: Final = 3
_FSTORE_STRUCT = struct.Struct("=Iiqqq")
"""`fstore_t`: flags, position mode, offset, length, and the bytes that were allocated."""
_OPERATION_UNSUPPORTED_ERRNOS: Final = frozenset(
    (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
)
"""The error numbers with which different file systems reject an unsupported `fcntl` command."""

_TCP_KEEPALIVE: Final = 0x10
_TCP_RXT_CONNDROPTIME: Final = 0x80
_TCP_KEEPINTVL: Final = 0x101
_TCP_KEEPCNT: Final = 0x102

_OPEN_MAX: Final = 10_240
"""The highest limit on open files that every version of macOS accepts."""
_FD_SETSIZE: Final = 1024
_ZERO_FILL_BLOCK_BYTES: Final = 1 << 20


def raise_open_file_limit() -> None:
    """Raise the limit on open files. The default of 256 is too low for a process that runs many databases."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_MAX if hard == resource.RLIM_INFINITY else min(_OPEN_MAX, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        # `kern.maxfilesperproc` is lower, and hosts then hold fewer guests.
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def boot_id() -> str:
    """Return the UUID that the kernel chose at boot, or the boot time if `sysctl` is denied or missing.

    The boot time changes when the clock is set. That looks like a reboot, after which raylite trusts no unsynced file.
    """
    value = ctypes.create_string_buffer(64)
    size = ctypes.c_size_t(len(value))
    sysctl = getattr(ctypes.CDLL(None), "sysctlbyname", None)
    if sysctl and sysctl(b"kern.bootsessionuuid", value, ctypes.byref(size), None, ctypes.c_size_t(0)) == 0:
        return value.value.decode()
    import psutil  # noqa: PLC0415 - child processes import this module, and must start quickly

    return f"booted at {psutil.boot_time():.0f}"


def fsync(descriptor: int) -> None:
    """Make a file or directory durable with `F_FULLFSYNC`, which unlike `fsync` flushes the drive's cache.

    Fall back to `fsync` only if the file system lacks `F_FULLFSYNC`. An I/O error is never retried, because
    a second call could succeed although the data is lost.
    """
    while True:
        try:
            fcntl.fcntl(descriptor, _F_FULLFSYNC)
        except InterruptedError:  # older versions of Python do not repeat `fcntl` after a signal
            continue
        except OSError as error:
            if error.errno not in _OPERATION_UNSUPPORTED_ERRNOS:
                raise
            os.fsync(descriptor)
        return


def fsync_file_data(descriptor: int) -> None:
    """Make a file durable with a full `fsync`, because macOS has no cheaper durable call."""
    fsync(descriptor)


def preallocate_file(descriptor: int, offset: int, size: int) -> None:
    """Extend a file to at least `offset + size` bytes, and reserve disk blocks for the new part."""
    start = os.fstat(descriptor).st_size
    end = offset + size
    if start >= end:
        return
    try:
        fcntl.fcntl(
            descriptor, _F_PREALLOCATE, _FSTORE_STRUCT.pack(_F_ALLOCATEALL, _F_PEOFPOSMODE, 0, end - start, 0)
        )
    except OSError as error:
        if error.errno not in _OPERATION_UNSUPPORTED_ERRNOS:
            raise
        while start < end:
            start += os.pwrite(descriptor, bytes(min(_ZERO_FILL_BLOCK_BYTES, end - start)), start)
    else:
        os.ftruncate(descriptor, end)


def wait_for_descriptor_ready(descriptor: int, seconds: float, *, writing: bool) -> bool:
    """Return whether a descriptor becomes readable (with `writing`, writable) within `seconds`.

    This uses `select` where possible, because `poll` rejects terminals and misses the end of a named pipe.
    """
    kind = selectors.SelectSelector if descriptor < _FD_SETSIZE else selectors.DefaultSelector
    with kind() as selector:
        selector.register(descriptor, selectors.EVENT_WRITE if writing else selectors.EVENT_READ)
        return bool(selector.select(seconds))


def listen_on_unix_socket(name: str) -> socket.socket | None:
    """Return None instead of a socket. macOS has no abstract Unix sockets, so local processes use TCP."""
    return None


def connect_to_unix_socket(name: str) -> socket.socket | None:
    """Return None, so that the caller connects over TCP. macOS has no abstract Unix sockets."""
    return None


def set_tcp_ack_timeout(connected: socket.socket, seconds: int) -> None:
    """Limit the time for which data or keepalive probes can stay unacknowledged."""
    for level, option, value in (
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, _TCP_RXT_CONNDROPTIME, seconds),
        (socket.IPPROTO_TCP, _TCP_KEEPALIVE, seconds // 3),
        (socket.IPPROTO_TCP, _TCP_KEEPINTVL, seconds // 3),
        (socket.IPPROTO_TCP, _TCP_KEEPCNT, 2),
    ):
        try:
            connected.setsockopt(level, option, value)
        except OSError as error:  # the peer has reset the connection, which the next read reports
            reraise_if_from_signal_handler(error)


def limit_address_space_growth(extra_bytes: int) -> bool:
    """Set no memory limit and return False, because `RLIMIT_AS` is unreliable on macOS."""
    return False


def supports_fork_server() -> bool:
    """Return False, because the system libraries can crash in a forked child."""
    return False


def inherit_oom_score() -> None:
    """Do nothing. macOS has no OOM killer score."""


def release_free_heap_pages() -> None:
    """Do nothing. The allocator releases free pages by itself."""


def set_current_thread_name(name: str) -> None:
    """Leave the thread unnamed, because on macOS only root can inspect the threads of another process."""


def thread_cpu_usage(pid: int, name: str) -> tuple[int | None, float]:
    """Return placeholders for a thread's activity counter and CPU seconds, which macOS does not expose.

    The result is (0, 0) if the process is stopped. Otherwise it is (None, 0): the thread may be running.
    """
    import psutil  # noqa: PLC0415 - child processes import this module, and must start quickly

    try:
        return 0 if psutil.Process(pid).status() == psutil.STATUS_STOPPED else None, 0.0
    except psutil.Error:
        return None, 0.0
