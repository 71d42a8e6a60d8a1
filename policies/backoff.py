"""Exponential backoff with jitter, for retries."""

from __future__ import annotations

import math

import msgspec

_MAX_DOUBLINGS = 32


class Backoff(msgspec.Struct, frozen=True):
    """Delays that double from `first_delay_seconds` up to `max_delay_seconds`. Jitter shortens each by up to half.

    The jitter keeps peers that failed together from retrying together.
    """

    first_delay_seconds: float
    max_delay_seconds: float

    def __post_init__(self) -> None:
        if not 0 < self.first_delay_seconds <= self.max_delay_seconds:
            raise ValueError(
                f"the first delay ({self.first_delay_seconds} s) must be positive "
                f"and must not exceed the longest delay ({self.max_delay_seconds} s)"
            )

    def delay_seconds(self, attempt: int, jitter: float) -> float:
        """Return the seconds to wait before the next retry. `attempt` is 0 after the first failure.

        `jitter` is a random number from 0, which halves the delay, to 1, which leaves it whole.
        """
        if attempt < 0 or not 0 <= jitter <= 1:
            raise ValueError(
                f"attempt ({attempt}) must be at least 0, and jitter ({jitter}) must be from 0 to 1"
            )
        # Without a bound on the exponent a peer that is gone for weeks would overflow the float.
        full = min(self.max_delay_seconds, math.ldexp(self.first_delay_seconds, min(attempt, _MAX_DOUBLINGS)))
        return full * (1 + jitter) / 2
