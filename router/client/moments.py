"""Moments as callers name them: a bookmark, a time as text, a number of seconds, or a datetime."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from raylite.actors.machine import wall_us
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import BookmarkError, ParameterError

Moment = str | int | float | datetime
"""A bookmark, an ISO 8601 time, seconds since 1970, or a datetime; times without a zone are UTC."""

CLOCK_SKEW_SECONDS: Final = 5.0
"""How far a time may be ahead of this machine's clock and still count as the present."""


def bookmark_in(moment: Moment) -> str | None:
    """The moment if it is a bookmark, else None."""
    if isinstance(moment, str):
        try:
            return str(Bookmark.parse(moment))
        except BookmarkError:
            return None
    return None


def time_us(moment: Moment) -> int:
    """The moment in microseconds since 1970; raises `ParameterError` if it is no time."""
    try:
        if isinstance(moment, str):
            moment = (
                float(moment) if moment.replace(".", "", 1).isdecimal() else datetime.fromisoformat(moment)
            )
        if isinstance(moment, datetime):
            moment = (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()
        datetime.fromtimestamp(moment, UTC)  # not every number is a time
        return round(moment * 1_000_000)
    except (ValueError, OverflowError, TypeError, OSError):
        raise ParameterError(
            f"{moment!r} is neither a bookmark nor a valid time",
            "Give a time in ISO 8601 format, such as 2026-01-31T12:00:00Z, or in seconds since 1970.",
        ) from None


def past_time_us(moment: Moment) -> int:
    """Return the moment in microseconds since 1970. Raise `ParameterError` if it is not a time, or is in the future."""
    time, now = time_us(moment), wall_us()
    if time > now + CLOCK_SKEW_SECONDS * 1_000_000:
        raise ParameterError(
            f"the requested time {as_text(time)} is in the future: this machine's clock reads {as_text(now)}",
            "A time without a zone is read as UTC, and a number as seconds since 1970. "
            "To give a local time, add its UTC offset, as in 2026-01-31T12:00:00+01:00.",
        )
    return time


def describe(moment: Moment) -> str:
    """Return the moment as raylite understands it: a bookmark, or a time in UTC."""
    return bookmark_in(moment) or as_text(time_us(moment))


def as_text(time_us: int) -> str:
    """A time as ISO 8601, UTC."""
    return datetime.fromtimestamp(time_us / 1_000_000, UTC).isoformat(timespec="milliseconds")
