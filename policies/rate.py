"""Limits the request rate of each client."""

from __future__ import annotations

from collections import OrderedDict

BURST_ALLOWANCE_SECONDS = 1.0
"""An idle client may send a burst of as many requests as its rate allows in this time."""

_ROUNDING_TOLERANCE_SECONDS = 1e-6
"""A bound on the floating-point error of adding a short interval to a large clock value."""


class RateLimiter:
    """Allows each client `rate` requests per second. It tracks only the `max_clients` most recent clients."""

    def __init__(self, rate: float, max_clients: int) -> None:
        self._seconds_per_request, self._max_tracked_clients = 1 / rate, max_clients
        self._burst_allowance_seconds = max(BURST_ALLOWANCE_SECONDS, self._seconds_per_request)
        self._quota_refill_time_by_client: OrderedDict[str, float] = OrderedDict()

    def try_acquire(self, caller: str, now: float) -> float:
        """Admit a request and return 0.0, or return the seconds that the client must wait."""
        until = max(now, self._quota_refill_time_by_client.pop(caller, now))
        wait = until + self._seconds_per_request - now - self._burst_allowance_seconds
        wait = wait if wait > _ROUNDING_TOLERANCE_SECONDS else 0.0
        self._quota_refill_time_by_client[caller] = until + self._seconds_per_request if wait <= 0 else until
        if len(self._quota_refill_time_by_client) > self._max_tracked_clients:
            self._quota_refill_time_by_client.popitem(last=False)
        return max(0.0, wait)
