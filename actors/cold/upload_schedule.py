"""Decides when and what one database uploads to cold storage, without I/O.

A segment is uploaded once enough bytes are waiting, or the oldest have waited long enough. Failed uploads are
retried with exponential backoff. Writes continue until `COLD_WAITING_BYTES` are waiting. The followers keep
all waiting entries.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.policies.backoff import Backoff
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Overloaded
from raylite.policies.limits import (
    COLD_LONGEST_RETRY_SECONDS,
    COLD_RETRY_SECONDS,
    COLD_SEGMENT_BYTES,
    COLD_SEGMENT_SECONDS,
    COLD_WAITING_BYTES,
)

_BACKOFF: Final = Backoff(COLD_RETRY_SECONDS, COLD_LONGEST_RETRY_SECONDS)


class UploadState(msgspec.Struct, frozen=True):
    """The status of a database's uploads.

    Attributes:
        archived: The bookmark of the newest archived entry, or "" if it is not yet known.
        waiting_bytes: The size of the committed entries that are not yet uploaded.
        waiting_seconds: How long the oldest of those entries has waited.
        problem: Why the last attempt failed, or "".
    """

    held: str
    waiting_bytes: int
    waiting_seconds: float
    problem: str


class Look(msgspec.Struct, frozen=True):
    """Tells the uploader to find out where the archived log ends."""


class Cut(msgspec.Struct, frozen=True):
    """Tells the uploader to upload the log chunks that follow `after`, up to about `limit` bytes."""

    after: Bookmark
    limit: int


class Uploading:
    """The state machine that schedules one database's uploads, one attempt at a time. `now` is monotonic seconds.

    `archived` is the newest complete entry that is known to be in cold storage, or None before the first
    inspection. It moves backwards only if cold storage turns out to have lost data.
    """

    def __init__(self, waiting_limit: int = COLD_WAITING_BYTES) -> None:
        self.held: Bookmark | None = None
        self.waiting_bytes = 0
        self._end: Bookmark | None = None
        self._waiting_limit = waiting_limit
        self._oldest: float | None = None
        self._under_way = False
        self._since_bytes = 0
        self._since: float | None = None
        self._hurry: Bookmark | None = None
        self._failures = 0
        self._retry_at = 0.0
        self._problem = ""
        self._start_at = 0.0

    def committed(self, size: int, now: float) -> None:
        """Record that another `size` bytes of log chunks are committed."""
        self.waiting_bytes += size
        self._since_bytes += size
        self._since = now if self._since is None else self._since
        self._oldest = now if self._oldest is None else self._oldest

    def hurry(self, position: Bookmark) -> None:
        """Make the upload of the log up to the committed entry `position` due at once, as a fork or a stop needs."""
        if not self.covers(position):
            self._hurry = position

    def defer(self, until: float) -> None:
        """Do not inspect the archive before `until`, unless an upload becomes urgent."""
        self._start_at = until

    def next_at(self) -> float | None:
        """Return the time at which the next attempt is due, or None if none is scheduled."""
        if self._under_way:
            return None
        if self._hurry or self.waiting_bytes >= COLD_SEGMENT_BYTES:
            return self._retry_at
        if self.held is None:
            return max(self._retry_at, self._start_at)
        if self._oldest is None:
            return None
        return max(self._retry_at, self._oldest + COLD_SEGMENT_SECONDS)

    def begin(self, now: float) -> Look | Cut | None:
        """Start the attempt that is due, if any.

        Report its result with `inspected`, `uploaded` or `failed`.
        """
        due = self.next_at()
        if due is None or due > now:
            return None
        self._under_way = True
        self._since_bytes, self._since = 0, None
        if self._end is None:
            return Look()
        # after a failure, a smaller segment may upload in time
        return Cut(self._end, COLD_SEGMENT_BYTES >> min(self._failures, 2))

    def found(self, held: Bookmark, end: Bookmark, waiting_bytes: int, now: float) -> None:
        """Record that the log is archived up to the complete entry `archived`, and up to `end` within the next entry.

        `waiting_bytes` is the size of the committed log after that, or 0 if it is unknown. While bytes are
        waiting, the count of failures is kept, because a store that can be listed may still reject every
        upload.
        """
        self._under_way, self._retry_at = False, 0.0
        self.held, self._end = held, end
        self.waiting_bytes = max(self.waiting_bytes, waiting_bytes)
        if not self.waiting_bytes:
            self._succeed()
        elif self._oldest is None:
            self._oldest = now

    def uploaded(self, end: Bookmark, whole: Bookmark | None, size: int, *, drained: bool) -> None:
        """Record that `size` more bytes are archived, up to the position `end`.

        `complete` is the last complete entry among them. `drained` says that the upload included everything
        that was committed when the attempt began.
        """
        self._succeed()
        self._end, self.held = end, whole or self.held
        if drained:
            self.waiting_bytes, self._oldest = self._since_bytes, self._since
        else:
            self.waiting_bytes = max(0, self.waiting_bytes - size)
        if self._hurry and (self.covers(self._hurry) or not size):
            self._hurry = None

    def failed(self, reason: str, now: float, jitter: float) -> None:
        """Record a failed attempt, and delay the next one. `jitter` is a random number from 0 to 1."""
        self._under_way = False
        self._retry_at = now + _BACKOFF.delay(self._failures, jitter)
        self._failures += 1
        self._problem = reason
        # A failed attempt may have uploaded something, so the next attempt inspects the archive first.
        self._end = None

    def restart(self) -> None:
        """Inspect the archive again, without waiting for the next retry."""
        self._end, self._retry_at = None, 0.0

    @property
    def refusal(self) -> Overloaded | None:
        """The error with which to reject writes because too many bytes await upload, or None."""
        if self.waiting_bytes <= self._waiting_limit:
            return None
        reason = self._problem or "uploads are slower than the writes"
        return Overloaded(
            f"writes are paused because more than {self._waiting_limit:,} bytes are waiting for upload to "
            f"cold storage ({reason})",
            self._waiting_limit,
            "Try again when uploads have caught up. See `raylite status`.",
        )

    def state(self, now: float) -> UploadState:
        """Return the status of the uploads."""
        waited = 0.0 if self._oldest is None else now - self._oldest
        return UploadState(str(self.held or ""), self.waiting_bytes, waited, self._problem)

    def covers(self, position: Bookmark) -> bool:
        """Return whether the log is archived up to the committed entry `position`."""
        held = self.held
        return held is not None and (held.epoch, held.sequence) >= (position.epoch, position.sequence)

    def _succeed(self) -> None:
        self._under_way = False
        self._failures = 0
        self._retry_at = 0.0
        self._problem = ""
