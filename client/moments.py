"""Parses a point in a database's history: a bookmark, a time as text, a Unix timestamp, or a datetime."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from time import localtime
from typing import Any, Final

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, ParameterError
from raylite.runtime.platform.machine import wall_us
from raylite.runtime.platform.signals import reraise_if_from_signal_handler

Moment = str | int | float | datetime
"""A point in a database's history: a bookmark, a time as text, a Unix timestamp, or a datetime.

Text without a zone is UTC. A datetime needs a zone, unless the process's local zone is UTC.
"""

MAX_CLOCK_SKEW_SECONDS: Final = 5.0
"""How far a time may be ahead of this machine's clock and still count as the present."""
_MIN_MILLISECOND_TIMESTAMP: Final = 10**12
"""The smallest Unix timestamp that is read as milliseconds. In seconds, it would lie beyond the year 30,000."""
_SECONDS_PER_UNIT: Final = {"second": 1, "minute": 60, "hour": 3600, "day": 86_400, "week": 604_800}
_RELATIVE_TIME_PATTERN: Final = re.compile(
    rf"(\d+(?:\.\d+)?) ?({'|'.join(_SECONDS_PER_UNIT)})s? ago", re.IGNORECASE
)
_UTC_SUFFIX_PATTERN: Final = re.compile(r" ?(UTC|GMT|Z)$", re.IGNORECASE)


def parse_bookmark_or_none(moment: Moment) -> str | None:
    """Parse a user's point in time as a bookmark. Return None if it has another form, such as a timestamp."""
    if isinstance(moment, str):
        try:
            return str(Bookmark.parse(moment.strip()))
        except BookmarkError:
            return None
    return None


def parse_time_us(moment: Moment) -> int:
    """Convert a timestamp, datetime or time string to Unix microseconds. Raise `ParameterError` if it is not a time."""
    _check_zone_is_known(moment)
    given: Any = moment
    try:
        if isinstance(moment, str):
            given = _parse_time_text(" ".join(moment.split()))
        if isinstance(given, datetime):
            seconds = (given.replace(tzinfo=UTC) if given.utcoffset() is None else given).timestamp()
        else:
            seconds = (
                given / 1000
                if _MIN_MILLISECOND_TIMESTAMP <= given < 10 * _MIN_MILLISECOND_TIMESTAMP
                else given
            )
        datetime.fromtimestamp(seconds, UTC)  # not every number is a time
        return round(seconds * 1_000_000)
    except (ValueError, OverflowError, TypeError, OSError) as error:
        reraise_if_from_signal_handler(error)
        raise ParameterError(
            f"{moment!r} is neither a bookmark nor a valid time",
            "Give a time in ISO 8601 format, such as 2026-01-31T12:00:00Z, in seconds since 1970, "
            "or as in '10 minutes ago'. A time zone must be UTC or an offset such as +01:00.",
        ) from None


def _check_zone_is_known(moment: Moment) -> None:
    """Raise `ParameterError` for a naive datetime, unless `datetime.now` and `datetime.utcnow` mean the same here.

    A zone that equals UTC only in winter is refused all year, so that a program does not begin to fail in spring.
    """
    if not isinstance(moment, datetime) or moment.utcoffset() is not None:
        return
    now = wall_us() // 1_000_000
    if any(localtime(now + days * 86_400).tm_gmtoff for days in range(-371, 372, 7)):
        raise ParameterError(
            f"the datetime {moment.isoformat(' ')} has no time zone, and this process's local zone is not UTC",
            "Nothing was changed. For a local time, pass `when.astimezone()`. For a time in UTC, pass "
            "`when.replace(tzinfo=UTC)`. For the present, use `datetime.now(UTC)`.",
        )


def _parse_time_text(text: str) -> float | datetime:
    """Parse text as a Unix timestamp or as a date and time.

    Raise `ValueError` for a zone such as CST, which has several meanings.
    """
    if text.replace(".", "", 1).isdecimal():
        return float(text)
    if ago := _RELATIVE_TIME_PATTERN.fullmatch(text):
        return wall_us() / 1_000_000 - float(ago[1]) * _SECONDS_PER_UNIT[ago[2].lower()]
    return datetime.fromisoformat(_UTC_SUFFIX_PATTERN.sub("", text))


def parse_past_time_us(moment: Moment) -> int:
    """Convert a timestamp, datetime or time string to Unix microseconds.

    Raise `ParameterError` if it is not a time, or is in the future.
    """
    time = parse_time_us(moment)
    now = wall_us()
    if time > now + MAX_CLOCK_SKEW_SECONDS * 1_000_000:
        raise ParameterError(
            f"the requested time {format_time_us(time)} is in the future: this "
            f"machine's clock reads {format_time_us(now)}",
            "Text without a zone is read as UTC, and a number as seconds since 1970. "
            "To give a local time, add its UTC offset, as in 2026-01-31T12:00:00+01:00.",
        )
    return time


def parse_period_us(since: Moment | None, until: Moment | None) -> tuple[int | None, int | None]:
    """Convert the optional ends of a period to Unix microseconds. Raise `ParameterError` unless they are in order."""

    def parse(moment: Moment) -> int:
        _check_zone_is_known(moment)
        try:
            return parse_time_us(moment)
        except ParameterError as error:
            raise ParameterError(f"{moment!r} is not a valid time", error.advice) from None

    start, end = (None if one is None else parse(one) for one in (since, until))
    if start is not None and end is not None and start > end:
        raise ParameterError(
            f"the period ends at {format_time_us(end)}, before its start at {format_time_us(start)}"
        )
    return start, end


def describe_point_in_time(moment: Moment) -> str:
    """Format a point in a database's history for display, as a bookmark or as a time in UTC."""
    return parse_bookmark_or_none(moment) or format_time_us(parse_time_us(moment))


def format_period(since: Moment | None, until: Moment | None) -> tuple[str, str]:
    """Return the ends of a period in ISO 8601 format, with "" for an open end. See `parse_period_us`."""
    start, end = ("" if one is None else format_time_us(one) for one in parse_period_us(since, until))
    return start, end


def format_time_us(time_us: int) -> str:
    """Return a time in ISO 8601 format, in UTC."""
    return datetime.fromtimestamp(time_us / 1_000_000, UTC).isoformat(timespec="milliseconds")


def format_restore_time(time_us: int) -> str:
    """Return the time of a state with its microseconds, because a rounded time would select an earlier state."""
    return datetime.fromtimestamp(time_us / 1_000_000, UTC).isoformat(timespec="microseconds")
