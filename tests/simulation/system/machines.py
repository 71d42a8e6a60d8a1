"""What simulated processes take from their machines: see `raylite.runtime.platform.machine`."""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable
from random import Random
from typing import Any

import apsw
from tests.simulation.system.loop import Condition, Event, Loop, Queue, Signal, Thread, running

from raylite.runtime.platform.machine import Machine

EPOCH_US = 1_700_000_000_000_000
"""The wall clock when the simulation begins, in 2023: files of it are not older than those that the test makes."""


class Node:
    """A machine. boots: how often it started; wall_us: how wrong its wall clock is; slow: the share of jobs that take
    long, as an import or a large statement does."""

    def __init__(self, name: str, region: str, zone: str = "") -> None:
        self.name, self.region, self.zone = name, region, zone
        self.up = True
        self.boots = 1
        self.wall_us = 0
        self.slow = 0.0


class Simulated(Machine):
    """The machine of whichever process runs now."""

    def __init__(self, loop: Loop, nodes: dict[str, Node], seed: int) -> None:
        self._loop, self._nodes = loop, nodes
        self._chance = Random(f"chance {seed}")
        self._lock_owners: dict[int, object] = {}

    def boottime(self) -> float:
        return self._loop.now * self._loop.clock_rate()

    def wall_us(self) -> int:
        node = self._node()
        return EPOCH_US + int(self._loop.now * 1e6) + (node.wall_us if node else 0)

    def boot_id(self) -> str:
        node = self._node()
        return f"boot {node.boots}" if node else "boot"

    def sleep(self, seconds: float) -> None:
        self._loop.park(seconds)

    def start_thread(self, work: Callable[[], object], name: str) -> threading.Thread:
        thread = Thread(self._loop, work, name)
        thread.start()
        return thread

    def new_threading_event(self) -> threading.Event:
        return Event(self._loop)

    def new_acquired_lock(self) -> Any:
        return Signal(self._loop)

    def new_condition(self) -> threading.Condition:
        return Condition(self._loop)

    def new_thread_safe_queue(self) -> queue.SimpleQueue[Any]:
        return Queue(self._loop, self._slowness)

    def lock_file(self, descriptor: int) -> None:
        super().lock_file(descriptor)
        process, inode = running.get(), os.fstat(descriptor).st_ino
        self._lock_owners[descriptor] = process

        def close_if_owned() -> None:
            # After this process released the lock, another may have locked the same file under the same number.
            if self._lock_owners[descriptor] is process:
                _close(descriptor, inode)

        if process is not None:
            process.at_death.append(close_if_owned)

    def listen_on_unix_socket(self, host: str, port: int) -> None:
        """All processes meet on the simulated network."""

    def connect_to_unix_socket(self, host: str, port: int) -> None:
        """All processes meet on the simulated network."""

    def set_tcp_ack_timeout(self, connected: Any, seconds: int) -> None:
        connected.set_timeout(seconds)

    def release_free_heap_pages(self) -> None:
        """All processes share one real heap."""

    def thread_cpu_usage(self, pid: int, name: str) -> tuple[int | None, float]:
        process = self._loop.processes[pid]
        return 0 if process.is_stopped else None, process.cpu_seconds

    def random(self) -> float:
        return self._chance.random()

    def secure_random_bytes(self, size: int) -> bytes:
        return self._chance.randbytes(size)

    def _node(self) -> Node | None:
        process = running.get()
        return self._nodes.get(process.node) if process else None

    def _slowness(self) -> float:
        node = self._node()
        return self._loop.random.uniform(0.1, 1.0) if node and self._loop.random.random() < node.slow else 0.0


class Vfs(apsw.VFS):
    """Gives SQLite its chance and its clock."""

    def __init__(self, machine: Simulated) -> None:
        self._machine = machine
        super().__init__("simulated", "", makedefault=True)

    def xRandomness(self, numbytes: int) -> bytes:
        return self._machine.secure_random_bytes(numbytes)

    def xCurrentTimeInt64(self) -> int:
        return int((2_440_587.5 * 86_400 + self._machine.wall_us() / 1e6) * 1000)


def closed_with_its_process(connection: apsw.Connection) -> None:
    """A connection of SQLite holds locks until its process ends: a hook for `apsw.connection_hooks`."""
    process = running.get()
    if process is not None:
        process.at_death.append(lambda: connection.close(True))


def _close(descriptor: int, inode: int) -> None:
    """Closes a file that a dead process had open, unless it had closed it itself."""
    try:
        if os.fstat(descriptor).st_ino == inode:
            os.close(descriptor)
    except OSError:
        pass
