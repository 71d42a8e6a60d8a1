"""The deadline and the cancellation flag of long work that runs on other threads, such as an import or export."""

from __future__ import annotations

import asyncio

from raylite.protocol.errors import Interrupted


class CancellationToken:
    """A cancellation token for work on other threads, which also expires after `seconds`.

    Create it on an event loop.
    """

    def __init__(self, seconds: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._timeout_seconds = seconds
        self._is_cancelled = False

    def cancel(self) -> None:
        """Cancel the work that uses this token. Its next check of the token raises `Interrupted`."""
        self._is_cancelled = True

    @property
    def seconds_left(self) -> float:
        """The seconds until the deadline. Floating-point rounding never makes this exceed the original timeout."""
        return self._timeout_seconds - (self._loop.time() - self._started_at)

    @property
    def is_cancelled_or_expired(self) -> bool:
        """Whether the work was cancelled or has timed out."""
        return self._is_cancelled or self.seconds_left < 0

    def raise_if_cancelled_or_expired(self) -> None:
        """Raise `Interrupted` if the work was cancelled or has timed out. Any thread may call this method."""
        if self._is_cancelled:
            raise Interrupted("the import or export")
        if self.seconds_left < 0:
            raise Interrupted(
                "an import or export that exceeded its timeout", "Try again with a longer timeout."
            )
