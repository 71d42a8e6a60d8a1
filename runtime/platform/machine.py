"""A process's access to its machine: clocks, threads, file locks and randomness.

Actors and clients get these only from `current_machine`, so the same code runs in the simulator
(`tests/simulation/system`). The simulator installs its own machine, whose time jumps, whose threads take turns, and
whose randomness comes from a seed. Code that runs before a system exists, or that uses Ray, may use the real ones
directly.

Every call that differs between Linux and macOS also goes through `current_machine`, which passes it to
`runtime/platform/kernel`.
"""

from __future__ import annotations

import os
import queue
import random
import secrets
import select
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raylite.runtime.platform import green_threads, kernel

if sys.platform != "win32":
    import fcntl
    import resource

    _os_system_calls: Final = kernel.load_os_implementation()
    _os_system_calls.raise_open_file_limit()
    _BOOTTIME_CLOCK_ID: Final = _os_system_calls.BOOTTIME_CLOCK_ID

_MAX_SOCKET_PATH_BYTES: Final = 103
"""The longest path of a Unix socket on macOS. Linux allows four more bytes."""


class Machine:
    """The clocks, threads, file locks, randomness and system calls of the real machine."""

    boottime: Callable[[], float] = staticmethod(
        time.monotonic if sys.platform == "win32" else partial(time.clock_gettime, _BOOTTIME_CLOCK_ID)
    )
    """See the function `boottime`. A query reads this clock 20 to 40 times, so it is no Python method."""

    def wall_us(self) -> int:
        """Return the wall clock in microseconds since 1970. It can be wrong, and can jump."""
        return time.time_ns() // 1000

    def boot_id(self) -> str:
        """Return the id of this boot, which changes when the machine restarts."""
        return _os_system_calls.boot_id()

    def sleep(self, seconds: float) -> None:
        """Block the calling thread."""
        time.sleep(seconds)  # a simulated machine advances its clock instead

    def start_thread(self, work: Callable[[], object], name: str) -> threading.Thread:
        """Start and return a daemon thread."""
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return thread

    def new_threading_event(self) -> threading.Event:
        """Return a new event that threads can wait for."""
        return threading.Event()

    def new_acquired_lock(self) -> threading.Lock:
        """Return a lock that is already acquired, which one thread releases to wake another.

        It is cheaper than an event.
        """
        lock = threading.Lock()
        lock.acquire()
        return lock

    def new_thread_safe_queue(self) -> queue.SimpleQueue[Any]:
        """Return a new queue that passes items between threads."""
        return green_threads.new_thread_queue()

    def lock_file(self, descriptor: int) -> None:
        """Lock a file exclusively until it is closed or the process ends. Raise `BlockingIOError` if it is locked."""
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def lock_file_shared(self, descriptor: int) -> None:
        """Take a shared lock on a file. Raise `BlockingIOError` if it is locked exclusively."""
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def unlock_file(self, descriptor: int) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_UN)

    def fsync_file_data(self, descriptor: int) -> None:
        """Make a file's contents and size survive a power failure. Never retry after an `OSError`."""
        _os_system_calls.fsync_file_data(descriptor)

    def fsync(self, descriptor: int) -> None:
        """Make a file with all its metadata, or the names in a directory, survive a power failure."""
        _os_system_calls.fsync(descriptor)

    def preallocate_file(self, descriptor: int, offset: int, size: int) -> None:
        """Extend a file with zeros to at least `offset + size` bytes, and reserve disk blocks for the new part.

        No other process may extend the file meanwhile.
        """
        _os_system_calls.preallocate_file(descriptor, offset, size)

    def wait_for_descriptor_ready(self, descriptor: int, seconds: float, *, writing: bool) -> bool:
        """Wait until a pipe, socket or terminal is readable or, with `writing`, writable.

        Return False if `seconds` pass first.
        """
        return _os_system_calls.wait_for_descriptor_ready(descriptor, seconds, writing=writing)

    def is_pipe_or_socket_peer_closed(self, descriptor: int) -> bool:
        """Return whether the other end of a pipe or socket is closed, without writing to it."""
        poller = select.poll()
        poller.register(descriptor, select.POLLOUT)  # macOS reports a hang-up only with a requested event
        return any(events & (select.POLLERR | select.POLLHUP) for _, events in poller.poll(0))

    def memory_barrier(self) -> None:
        """Keep earlier loads of shared memory before later loads, and earlier stores before later stores."""
        if not _os_system_calls.HAS_STRONG_MEMORY_ORDER:
            # Python has no fence. On AArch64, no access crosses a release that is followed by an acquire.
            lock = threading.Lock()
            lock.acquire()
            lock.release()
            lock.acquire()

    def listen_on_unix_socket(self, host: str, port: int) -> socket.socket | None:
        """Bind a Unix socket that clients on this machine can use instead of the TCP address `host:port`.

        It has half the overhead of TCP. Return None if the operating system has no abstract Unix sockets, or
        if the socket's name is taken.
        """
        return _os_system_calls.listen_on_unix_socket(_unix_socket_name_for_address(host, port))

    def connect_to_unix_socket(self, host: str, port: int) -> socket.socket | None:
        """Connect without TCP to the listener at this address, if it is a process of this machine and this user.

        Return None if the caller must connect over TCP.
        """
        return _os_system_calls.connect_to_unix_socket(_unix_socket_name_for_address(host, port))

    def set_tcp_ack_timeout(self, connected: socket.socket, seconds: int) -> None:
        """Make a TCP connection fail once the other machine has acknowledged nothing for about `seconds`."""
        _os_system_calls.set_tcp_ack_timeout(connected, seconds)

    def file_descriptor_limit(self) -> int:
        """Return how many file descriptors this process may have open."""
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return sys.maxsize if limit == resource.RLIM_INFINITY else limit

    def limit_address_space_growth(self, extra_bytes: int) -> bool:
        """Make allocations fail once this process's address space has grown by `extra_bytes`.

        Return False if the operating system has no such limit. Another process must then watch `resident_bytes`.
        """
        return _os_system_calls.limit_address_space_growth(extra_bytes)

    def supports_fork_server(self) -> bool:
        """Return whether Ray's workers can be forked from a process that has imported Ray."""
        return _os_system_calls.supports_fork_server()

    def inherit_oom_score(self) -> None:
        """Make the kernel's OOM killer treat this process like its parent, if the kernel has one and allows it."""
        _os_system_calls.inherit_oom_score()

    def release_free_heap_pages(self) -> None:
        """Return the free pages inside this process's heap to the operating system. Blocks for a moment."""
        _os_system_calls.release_free_heap_pages()

    def set_current_thread_name(self, name: str) -> None:
        """Give the calling thread a name of at most seven characters, by which `thread_cpu_usage` finds it."""
        _os_system_calls.set_current_thread_name(name)

    def thread_cpu_usage(self, pid: int, name: str) -> tuple[int | None, float]:
        """Return an activity counter and the CPU seconds of the named thread of a process.

        The counter changes whenever the thread has run. The counter is None if the thread runs or waits for a CPU now.
        The result is (None, 0) if the operating system does not say.
        """
        return _os_system_calls.thread_cpu_usage(pid, name)

    def resident_bytes(self, pid: int) -> int:
        """Return the bytes of physical memory that a process of this user occupies, or 0 if it has exited."""
        import psutil  # noqa: PLC0415 - child processes import this module, and must start quickly

        try:
            return int(psutil.Process(pid).memory_info().rss)
        except psutil.Error:
            return 0

    def random(self) -> float:
        """Return a random number from 0 to 1."""
        return random.random()

    def secure_random_bytes(self, size: int) -> bytes:
        """Return random bytes that are unguessable and unique."""
        return secrets.token_bytes(size)


class WindowsMachine(Machine):
    """Replaces the system calls that a client by URL makes. The others fail, because no server runs on Windows."""

    def fsync(self, descriptor: int) -> None:
        os.fsync(descriptor)

    def wait_for_descriptor_ready(self, descriptor: int, seconds: float, *, writing: bool) -> bool:
        """Return True, because Windows cannot poll a pipe. The read or write then blocks."""
        return True

    def is_pipe_or_socket_peer_closed(self, descriptor: int) -> bool:
        """Return False. The next write finds out."""
        return False


def _unix_socket_name_for_address(host: str, port: int) -> str:
    """Return the name of the Unix socket for a TCP address. Like that address, it is unique on its machine."""
    return f"raylite {host} {port}"


current_machine: Machine = WindowsMachine() if sys.platform == "win32" else Machine()
"""The `Machine` through which this process uses clocks, threads, locks and randomness. The simulator replaces it."""


def boottime() -> float:
    """Return seconds on the monotonic clock that leases use. It keeps counting while the machine is suspended."""
    return current_machine.boottime()


def wall_us() -> int:
    """Return the wall clock in microseconds since 1970. It can be wrong, and can jump."""
    return current_machine.wall_us()


def wall_seconds() -> float:
    """Return the wall clock in seconds since 1970."""
    return current_machine.wall_us() / 1e6


def token_hex(size: int) -> str:
    """Return `size` unguessable, unique bytes as hexadecimal digits."""
    return current_machine.secure_random_bytes(size).hex()


def socket_temp_directory(path_bytes: int) -> str:
    """Return a temporary directory whose path is short enough to hold Unix sockets.

    `path_bytes` is the length that a socket's path adds to the directory's. The default directory of macOS
    is too long for the sockets of a Ray node.
    """
    default = tempfile.gettempdir()
    return default if len(os.fsencode(default)) + 1 + path_bytes <= _MAX_SOCKET_PATH_BYTES else "/tmp"


def describe_exception(error: BaseException, known_path: str = "") -> str:
    """Describe an exception without Python's `[Errno N]` prefix.

    The file name is omitted if it equals `known_path`, which the surrounding message already shows.
    """
    if not isinstance(error, OSError) or not error.strerror:
        return str(error) or type(error).__name__
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)  # asyncio replaces this text with the address as a tuple
    if error.filename is None or str(error.filename) == known_path:
        return error.strerror
    return f"{error.strerror} ({error.filename})"
