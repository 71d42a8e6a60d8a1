"""Estimates the lag of replicas from their bookmarks and a single clock.

The routing actor polls primaries and replicas, and records when it first saw each bookmark committed. A replica that
lacks an entry which was committed ten seconds ago lags by at least ten seconds, whatever the replica itself reports.
"""

from __future__ import annotations

from raylite.protocol.limits import MAX_COMMIT_HISTORY_SAMPLES

_LAG_ROUNDING_STEPS_PER_DECADE = (1, 2, 5)


class CommitTimeSamples:
    """Samples of the bookmarks that one database's primary has committed, with the times at which they were seen.

    Invariant: both bookmarks and times increase. When there are too many samples, every second one is dropped, which
    bounds the memory. A lag can then be underestimated, but never overestimated.
    """

    def __init__(self) -> None:
        self._samples: list[tuple[float, str]] = []

    def record_commit(self, bookmark: str, now: float) -> None:
        """Record that the primary had committed this bookmark by the time `now`."""
        if self._samples and bookmark <= self._samples[-1][1]:
            return
        if len(self._samples) >= MAX_COMMIT_HISTORY_SAMPLES:
            del self._samples[1::2]
        self._samples.append((now, bookmark))

    def has_commit_after(self, bookmark: str) -> bool:
        """Return whether the primary is known to have committed a log entry after this bookmark."""
        return bool(self._samples) and self._samples[-1][1] > bookmark

    def lag_ms(self, bookmark: str, now: float) -> float:
        """Return the lag of a replica at this bookmark: the time since the primary was first seen with a later commit.

        A lag below one second is returned as 0.

        The time is rounded up to 1, 2, 5, 10, 20, ... seconds, so that clients do not get a route update every second.
        """
        beyond = next((seen for seen, committed in self._samples if committed > bookmark), now)
        return 1000 * round_up_lag_seconds(now - beyond) if now - beyond >= 1 else 0.0


def round_up_lag_seconds(seconds: float) -> float:
    """Round up to the next number of the series 1, 2, 5, 10, 20, 50, ..."""
    unit = 1
    while seconds > _LAG_ROUNDING_STEPS_PER_DECADE[-1] * unit:
        unit *= 10
    return float(next(step * unit for step in _LAG_ROUNDING_STEPS_PER_DECADE if seconds <= step * unit))
