"""The system calls that differ between Linux and macOS. Only `actors/platform/machine.py` imports this package."""

from __future__ import annotations

import socket
import time
from typing import Protocol


class Kernel(Protocol):
    """What `linux` and `macos` each define. The methods of `Machine` that call these functions describe them.

    Attributes:
        BOOT_CLOCK: The id of a monotonic clock that keeps counting while the machine is suspended.
        KEEPS_MEMORY_ORDER: Whether the processor keeps loads in order and stores in order without a barrier.
    """

    BOOT_CLOCK: int
    KEEPS_MEMORY_ORDER: bool

    def prepare_process(self) -> None:
        """Replace those defaults of the operating system that raylite cannot run with."""

    def boot_id(self) -> str:
        """See `Machine.boot_id`."""

    def sync_data(self, descriptor: int) -> None:
        """See `Machine.sync_data`."""

    def sync(self, descriptor: int) -> None:
        """See `Machine.sync`."""

    def allocate(self, descriptor: int, offset: int, size: int) -> None:
        """See `Machine.allocate`."""

    def wait_until_ready(self, descriptor: int, seconds: float, *, writing: bool) -> bool:
        """See `Machine.wait_until_ready`."""

    def listen_locally(self, name: str) -> socket.socket | None:
        """See `Machine.listen_locally`."""

    def connect_locally(self, name: str) -> socket.socket | None:
        """See `Machine.connect_locally`."""

    def set_tcp_timeout(self, connected: socket.socket, seconds: int) -> None:
        """See `Machine.set_tcp_timeout`."""

    def limit_memory(self, extra_bytes: int) -> bool:
        """See `Machine.limit_memory`."""

    def inherit_oom_score(self) -> None:
        """See `Machine.inherit_oom_score`."""

    def release_memory(self) -> None:
        """See `Machine.release_memory`."""

    def name_thread(self, name: str) -> None:
        """See `Machine.name_thread`."""

    def thread_usage(self, pid: int, name: str) -> tuple[int | None, float]:
        """See `Machine.thread_usage`."""


def load() -> Kernel:
    """Return the calls of this operating system.

    The choice depends on a feature and not on `sys.platform`, so that tests can run the macOS code on Linux.
    """
    if not hasattr(time, "CLOCK_BOOTTIME"):
        from raylite.actors.platform.kernel import macos  # noqa: PLC0415 - each module imports only on its own system

        return macos
    from raylite.actors.platform.kernel import linux  # noqa: PLC0415 - see above

    return linux
