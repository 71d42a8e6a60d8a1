"""What a process takes from the machine that it runs on: clocks, threads, locks of files, and chance.

All code of actors and routers asks `here` for these, and nothing else. So the same code runs in a simulation, which
puts a machine of its own there: its time jumps, its threads take turns, its chance is a seed's
(`tests/simulation/system`). What runs before there is a system, or knows Ray, may use the real ones.
"""

from __future__ import annotations

import fcntl
import os
import queue
import random
import resource
import secrets
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any


class Machine:
    """The real machine."""

    def boottime(self) -> float:
        """Seconds on the clock that leases count on: it goes on while the machine is suspended."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    def wall_us(self) -> int:
        """The wall clock, microseconds since 1970. It may be wrong, and step."""
        return time.time_ns() // 1000

    def boot(self) -> str:
        """The id of this boot: a restart of the machine gives another one."""
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()

    def sleep(self, seconds: float) -> None:
        """Blocks this thread."""
        time.sleep(seconds)  # simulated machines pass the time otherwise

    def thread(self, work: Callable[[], object], name: str) -> threading.Thread:
        """A thread that has begun, and that does not keep its process from ending."""
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return thread

    def event(self) -> threading.Event:
        """A flag that threads wait for."""
        return threading.Event()

    def signal(self) -> threading.Lock:
        """Return a held lock, which one thread releases to wake another. It costs less than an event."""
        lock = threading.Lock()
        lock.acquire()
        return lock

    def condition(self) -> threading.Condition:
        """A lock, and waiting for what changes under it."""
        return threading.Condition()

    def queue(self) -> queue.SimpleQueue[Any]:
        """Hands things to a thread that waits for them."""
        return queue.SimpleQueue()

    def lock_file(self, descriptor: int) -> None:
        """Takes the lock of an open file until that is closed or the process ends; raises `BlockingIOError`."""
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def share_file(self, descriptor: int) -> None:
        """Takes that lock beside others who share it; raises `BlockingIOError` if one has it alone."""
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def unlock_file(self, descriptor: int) -> None:
        """Gives the lock back."""
        fcntl.flock(descriptor, fcntl.LOCK_UN)

    def listen_beside(self, host: str, port: int) -> socket.socket | None:
        """Where other processes of this machine reach who listens at that address with half the work of TCP.

        None where there is no such thing, or the name is taken.
        """
        listener = socket.socket(socket.AF_UNIX)
        try:
            listener.bind(_beside(host, port))
        except OSError:
            listener.close()
            return None
        return listener

    def dial_beside(self, host: str, port: int) -> socket.socket | None:
        """A connection to who listens there, if that is a process of this machine and user; None: dial the address."""
        dialled = socket.socket(socket.AF_UNIX)
        try:
            dialled.setblocking(False)
            dialled.connect(_beside(host, port))
            _, user, _ = struct.unpack("3i", dialled.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if user == os.geteuid():
                return dialled
        except OSError:  # nobody, or too many are waiting there
            pass
        dialled.close()
        return None

    def descriptors(self) -> int:
        """Return how many file descriptors this process may have open."""
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return sys.maxsize if limit == resource.RLIM_INFINITY else limit

    def random(self) -> float:
        """From 0 to 1."""
        return random.random()

    def token(self, size: int) -> bytes:
        """Bytes that nobody can guess, and that occur once."""
        return secrets.token_bytes(size)


def _beside(host: str, port: int) -> str:
    """A name without a file, which goes with its process; as unique on a machine as the port."""
    return f"\0raylite {host} {port}"


here = Machine()
"""The machine that this process runs on."""


def boottime() -> float:
    """See `Machine.boottime`."""
    return here.boottime()


def wall_us() -> int:
    """See `Machine.wall_us`."""
    return here.wall_us()


def wall() -> float:
    """The wall clock, seconds since 1970."""
    return here.wall_us() / 1e6


def token_hex(size: int) -> str:
    """`size` bytes that nobody can guess, and that occur once, as hexadecimal digits."""
    return here.token(size).hex()


def describe_cause(error: BaseException, known_path: str = "") -> str:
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
