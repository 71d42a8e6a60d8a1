"""PEP 249's constructors and type objects. Dates and times are strings that SQLite's date functions accept."""

from __future__ import annotations

import datetime
from typing import Final

Binary = bytes
"""The constructor for BLOB values, which is the built-in `bytes`."""


def Date(year: int, month: int, day: int) -> str:
    """Return a date as a string such as `"2026-01-31"`, which SQLite's date functions accept.

    Args:
        year: The year.
        month: The month, from 1 to 12.
        day: The day of the month.
    """
    return datetime.date(year, month, day).isoformat()


def Time(hour: int, minute: int, second: int) -> str:
    """Return a time of day as a string such as `"23:59:59"`, which SQLite's date functions accept.

    Args:
        hour: The hour, from 0 to 23.
        minute: The minute, from 0 to 59.
        second: The second, from 0 to 59.
    """
    return datetime.time(hour, minute, second).isoformat()


def Timestamp(year: int, month: int, day: int, hour: int, minute: int, second: int) -> str:
    """Return a date and time as a string such as `"2026-01-31 23:59:59"`, which SQLite's date functions accept.

    See `Date` and `Time` for the arguments.
    """
    return datetime.datetime(year, month, day, hour, minute, second).isoformat(" ")


def DateFromTicks(ticks: float) -> str:
    """Return the local date of a Unix timestamp, as a string such as `"2026-01-31"`.

    Args:
        ticks: The Unix timestamp, in seconds.
    """
    return _local_datetime_from_timestamp(ticks).date().isoformat()


def TimeFromTicks(ticks: float) -> str:
    """Return the local time of day of a Unix timestamp, as a string such as `"23:59:59"`.

    Args:
        ticks: The Unix timestamp, in seconds. Fractions of a second are dropped.
    """
    return _local_datetime_from_timestamp(ticks).time().isoformat()


def TimestampFromTicks(ticks: float) -> str:
    """Return the local date and time of a Unix timestamp, as a string such as `"2026-01-31 23:59:59"`.

    Args:
        ticks: The Unix timestamp, in seconds. Fractions of a second are dropped.
    """
    return _local_datetime_from_timestamp(ticks).isoformat(" ")


def _local_datetime_from_timestamp(ticks: float) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(int(ticks))


class TypeObject:
    """A type object that PEP 249 requires. It matches no column, because `Cursor.description` reports no types."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name

    def __repr__(self) -> str:
        return self.name


STRING: Final = TypeObject("STRING")
"""The PEP 249 type object for text columns. It never matches, because cursors report no column types."""
BINARY: Final = TypeObject("BINARY")
"""The PEP 249 type object for binary columns. It never matches, because cursors report no column types."""
NUMBER: Final = TypeObject("NUMBER")
"""The PEP 249 type object for numeric columns. It never matches, because cursors report no column types."""
DATETIME: Final = TypeObject("DATETIME")
"""The PEP 249 type object for date and time columns. It never matches, because cursors report no column types."""
ROWID: Final = TypeObject("ROWID")
"""The PEP 249 type object for rowid columns. It never matches, because cursors report no column types."""
