"""The Linux implementation of the system calls in `Kernel`."""

from __future__ import annotations

import contextlib
import os
import resource
import select
import socket
import struct
import threading
import time
from pathlib import Path

from raylite.runtime.platform.signals import reraise_if_from_signal_handler

BOOTTIME_CLOCK_ID: int = time.CLOCK_BOOTTIME
HAS_STRONG_MEMORY_ORDER = os.uname().machine == "x86_64"

_PEER_CREDENTIALS_STRUCT = struct.Struct("iII")
"""`struct ucred`: the ids of a process, its user and its group."""
_MAX_THREAD_NAME_BYTES = 15


def raise_open_file_limit() -> None:
    """Do nothing. On Linux, this module leaves the limit on open files unchanged."""


def boot_id() -> str:
    """Return the UUID that the kernel chose at boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def fsync_file_data(descriptor: int) -> None:
    """Call `fdatasync`, which makes a file's contents and size durable but not its timestamps."""
    os.fdatasync(descriptor)


def fsync(descriptor: int) -> None:
    """Call `fsync` on a file or a directory."""
    os.fsync(descriptor)


def preallocate_file(descriptor: int, offset: int, size: int) -> None:
    """Reserve disk blocks for a range of a file."""
    os.posix_fallocate(descriptor, offset, size)


def wait_for_descriptor_ready(descriptor: int, seconds: float, *, writing: bool) -> bool:
    """Return whether a descriptor becomes readable (with `writing`, writable) within `seconds`.

    This uses `poll`, which accepts any descriptor.
    """
    poller = select.poll()
    poller.register(descriptor, select.POLLOUT if writing else select.POLLIN)
    return bool(poller.poll(seconds * 1000))


def listen_on_unix_socket(name: str) -> socket.socket | None:
    """Bind an abstract Unix socket, which has no file and disappears with its process."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.bind(f"\0{name}")
    except OSError:
        listener.close()
        return None
    return listener


def connect_to_unix_socket(name: str) -> socket.socket | None:
    """Connect to an abstract Unix socket, if a process of this user listens on it.

    The listener's user is checked because such a socket has no permissions, so any user can bind it.
    """
    connected = socket.socket(socket.AF_UNIX)
    try:
        connected.setblocking(False)
        connected.connect(f"\0{name}")
        credentials = connected.getsockopt(
            socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS_STRUCT.size
        )
        if _PEER_CREDENTIALS_STRUCT.unpack(credentials)[1] == os.geteuid():
            return connected
    except OSError as error:  # there is no listener, or its backlog is full
        connected.close()
        reraise_if_from_signal_handler(error)
    connected.close()
    return None


def set_tcp_ack_timeout(connected: socket.socket, seconds: int) -> None:
    """Limit the time for which data or keepalive probes can stay unacknowledged."""
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, seconds * 1000)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, seconds // 3)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, seconds // 3)


def limit_address_space_growth(extra_bytes: int) -> bool:
    """Limit the growth of this process's address space to `extra_bytes`. An existing lower limit is kept."""
    used_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    if soft == resource.RLIM_INFINITY or soft > used_bytes + extra_bytes:
        resource.setrlimit(resource.RLIMIT_AS, (used_bytes + extra_bytes, hard))
    return True


def supports_fork_server() -> bool:
    """Return True, because a forked child of a single-threaded process can keep running."""
    return True


def inherit_oom_score() -> None:
    """Set this process's `oom_score_adj` to its parent's, so that the OOM killer treats both alike.

    This needs no privileges: Linux lets any process undo an increase that was made without them.
    """
    with contextlib.suppress(OSError):
        score = Path(f"/proc/{os.getppid()}/oom_score_adj").read_text()
        Path("/proc/self/oom_score_adj").write_text(score)


def release_free_heap_pages() -> None:
    """Return free heap pages to the kernel with glibc's `malloc_trim`. Other C libraries do so by themselves."""
    import ctypes  # noqa: PLC0415 - child processes import this module, and must start quickly

    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(ctypes.c_size_t(0))


def set_current_thread_name(name: str) -> None:
    """Name the calling thread. Its id is appended, because the threads that it starts inherit the name."""
    with contextlib.suppress(OSError):
        Path("/proc/thread-self/comm").write_text(_thread_name_with_id(name, str(threading.get_native_id())))


def thread_cpu_usage(pid: int, name: str) -> tuple[int | None, float]:
    """Return the named thread's context switch count (None if runnable or unknown) and CPU seconds, from `/proc`."""
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # another thread has just ended
                if (task / "comm").read_text(errors="replace").rstrip("\n") != _thread_name_with_id(
                    name, task.name
                ):
                    continue
                status = dict(line.partition(":")[::2] for line in (task / "status").read_text().splitlines())
                counts = [int(value) for key, value in status.items() if key.endswith("ctxt_switches")]
                stat = (task / "stat").read_text().rpartition(")")[2].split()
                cpu_seconds = (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")
                return None if stat[0] == "R" or not counts else sum(counts), cpu_seconds
    return None, 0.0


def _thread_name_with_id(name: str, thread_id: str) -> str:
    return f"{name}-{thread_id}"[:_MAX_THREAD_NAME_BYTES]
