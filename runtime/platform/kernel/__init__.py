"""The system calls that differ between Linux and macOS. Only `runtime/platform/machine.py` imports this package."""

from __future__ import annotations

import socket
import time
from typing import Protocol


class Kernel(Protocol):
    """The system calls that the `linux` and `macos` modules implement. `Machine` documents them in full.

    Attributes:
        BOOTTIME_CLOCK_ID: The id of a monotonic clock that keeps counting while the machine is suspended.
        HAS_STRONG_MEMORY_ORDER: Whether the processor keeps loads in order and stores in order without a barrier.
    """

    BOOTTIME_CLOCK_ID: int
    HAS_STRONG_MEMORY_ORDER: bool

    def raise_open_file_limit(self) -> None:
        """Raise this process's limit on open files, on systems whose default is too low for raylite."""

    def boot_id(self) -> str:
        """Return an id that changes when the machine restarts."""

    def fsync_file_data(self, descriptor: int) -> None:
        """Make a file's contents and size durable."""

    def fsync(self, descriptor: int) -> None:
        """Make a file with all its metadata, or the names in a directory, durable."""

    def preallocate_file(self, descriptor: int, offset: int, size: int) -> None:
        """Extend a file to at least `offset + size` bytes, and reserve disk blocks for the new part."""

    def wait_for_descriptor_ready(self, descriptor: int, seconds: float, *, writing: bool) -> bool:
        """Return whether a descriptor becomes readable (with `writing`, writable) within `seconds`."""

    def listen_on_unix_socket(self, name: str) -> socket.socket | None:
        """Return a Unix socket bound to `name`, or None if that is unsupported or the name is taken."""

    def connect_to_unix_socket(self, name: str) -> socket.socket | None:
        """Connect to the Unix socket `name`, if a process of the same OS user listens on it.

        Otherwise return None, and the caller must use TCP.
        """

    def set_tcp_ack_timeout(self, connected: socket.socket, seconds: int) -> None:
        """Make a TCP connection fail once the peer has acknowledged nothing for about `seconds`."""

    def limit_address_space_growth(self, extra_bytes: int) -> bool:
        """Limit the growth of this process's address space to `extra_bytes`. Return False if unsupported."""

    def supports_fork_server(self) -> bool:
        """Return whether a forked child of a single-threaded process can keep running without an exec."""

    def inherit_oom_score(self) -> None:
        """Make the OOM killer treat this process like its parent, where possible."""

    def release_free_heap_pages(self) -> None:
        """Return the heap's free pages to the operating system."""

    def set_current_thread_name(self, name: str) -> None:
        """Name the calling thread, so that `thread_cpu_usage` can find it."""

    def thread_cpu_usage(self, pid: int, name: str) -> tuple[int | None, float]:
        """Return an activity counter and the CPU seconds of the named thread of a process.

        The counter changes whenever the thread runs. It is None if the thread is runnable, or if it is unknown.
        """


def load_os_implementation() -> Kernel:
    """Import and return the `Kernel` implementation for this operating system.

    The choice depends on a feature and not on `sys.platform`, so that tests can run the macOS code on Linux.
    """
    if not hasattr(time, "CLOCK_BOOTTIME"):
        from raylite.runtime.platform.kernel import macos  # noqa: PLC0415 - each module imports only on its own system

        return macos
    from raylite.runtime.platform.kernel import linux  # noqa: PLC0415 - see above

    return linux
