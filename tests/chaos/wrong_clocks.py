"""A machine whose clocks are off: the wall clock jumps and jumps back, the one of leases runs too fast or too slow."""

from __future__ import annotations

import threading

from tests.chaos.rules import World

from raylite.runtime.platform.machine import Machine


class WrongClocks(Machine):
    """The real machine but for its clocks.

    The clock of leases never jumps or goes back, for the protocol counts on that: it only has another rate for a
    while. Of two clocks the rates may differ by less than a tenth (docs/guarantees.md).
    """

    def __init__(self, world: World) -> None:
        self._world, self._lock = world, threading.Lock()
        self._true_at = self._shown_at = super().boottime()

    def boottime(self) -> float:
        """Seconds on the clock of leases."""
        with self._lock:  # threads ask as well
            wrong, now = self._world.clock, super().boottime()
            self._shown_at += (now - self._true_at) * (wrong.rate if wrong else 1.0)
            self._true_at = now
            return self._shown_at

    def wall_us(self) -> int:
        """Microseconds since 1970, more or less."""
        wrong = self._world.clock
        return super().wall_us() + (wrong.jump_us if wrong else 0)
