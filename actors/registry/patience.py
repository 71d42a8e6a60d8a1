"""Decides how long a host may be silent before the registry replaces it."""

from __future__ import annotations

from typing import Final

MIN_CHECKS: Final = 5
"""Consecutive checks, about a second apart, that must find a small and punctual host silent."""
MAX_CHECKS: Final = 40
"""Checks after which any silent host is replaced."""
_GUESTS_PER_CHECK: Final = 100
"""Guests that justify one more check, because each must reopen after a replacement."""
_CHECKS_PER_LATE_SECOND: Final = 4
_MAX_LATE_CHECKS: Final = 15
_LATENESS_SECONDS: Final = 60.0
"""Time for which a delay counts as evidence of overload."""
_MAX_FACTOR: Final = 8
_PROBATION_SECONDS: Final = 120.0
"""Time after a replacement, multiplied by the factor, for which the factor applies."""


class Patience:
    """The evidence that one host is slow rather than hung. Replacing an overloaded host adds to the load."""

    def __init__(self) -> None:
        self._factor, self._probation_until = 1, 0.0
        self._late_checks, self._late_until = 0, 0.0

    def factor(self, now: float) -> int:
        """Return the factor by which recent replacements lengthen the host's deadlines."""
        return self._factor if now < self._probation_until else 1

    def checks(self, guests: int, now: float) -> int:
        """Return the number of consecutive silent checks after which the host counts as hung."""
        checks = MIN_CHECKS + guests // _GUESTS_PER_CHECK + self._for_lateness(now)
        return min(checks * self.factor(now), MAX_CHECKS)

    def late(self, seconds: float, now: float) -> None:
        """Note a delay of the host's response, or of the registry itself."""
        checks = min(int(seconds * _CHECKS_PER_LATE_SECOND), _MAX_LATE_CHECKS)
        if checks >= self._for_lateness(now):
            self._late_checks, self._late_until = checks, now + _LATENESS_SECONDS

    def replaced(self, now: float) -> None:
        """Give the successor of a host that may only have been slow twice as much time."""
        self._factor = min(2 * self.factor(now), _MAX_FACTOR)
        self._probation_until = now + _PROBATION_SECONDS * self._factor

    def _for_lateness(self, now: float) -> int:
        return self._late_checks if now < self._late_until else 0
