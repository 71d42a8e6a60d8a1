"""The scalar SQL functions that Django's queries call, and that SQLite lacks. A server needs no Django for them.

Their results must stay those of Django's own functions, because indexes and generated columns store them.
"""

from __future__ import annotations

import hashlib
import math
import operator
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from functools import partial
from typing import Any, Final
from zoneinfo import ZoneInfo

import apsw

from raylite.protocol import limits

_CLOCK: Final = r"(\d+):(\d+):(\d+)(?:\.(?:(\d{6})[^-+.\s]*|(\d*)))?"
_TIME_PATTERN: Final = re.compile(rf"\s*{_CLOCK}\s*")
_MOMENT_PATTERN: Final = re.compile(rf"\s*(\d+)-(\d+)-(\d+)(?: +{_CLOCK}(?:[-+]\S*)?\s*)?")
"""A date or a timestamp. The connection's time zone applies, so an offset in the text is ignored."""
_SHIFTED_ZONE_PATTERN: Final = re.compile(r"(.*)([-+])(\d\d|\d(?=:))(?::(\d\d?))?")
_MICROSECOND: Final = timedelta(microseconds=1)

_FIELDS: Final[dict[str, Callable[[Any], int]]] = {
    **{
        name: operator.attrgetter(name)
        for name in ("year", "month", "day", "hour", "minute", "second", "microsecond")
    },
    "quarter": lambda day: (day.month + 2) // 3,
    "iso_year": lambda day: day.isocalendar()[0],
    "week": lambda day: day.isocalendar()[1],
    "iso_week_day": lambda day: day.isocalendar()[2],
    "week_day": lambda day: day.toordinal() % 7 + 1,  # Sunday is 1
}
_FIRST_DAYS: Final[dict[str, Callable[[date], date]]] = {
    "year": lambda day: day.replace(month=1, day=1),
    "quarter": lambda day: day.replace(month=3 * _FIELDS["quarter"](day) - 2, day=1),
    "month": lambda day: day.replace(day=1),
    "week": lambda day: date.fromordinal(day.toordinal() - day.weekday()),
    "day": lambda day: day,
}
_CLOCK_FORMATS: Final = {"hour": "%H:00:00", "minute": "%H:%M:00", "second": "%H:%M:%S"}
_OPERATORS: Final = {"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv}


@dataclass(frozen=True, slots=True)
class ScalarFunction:
    """A function whose result is NULL if an argument is. Only its last `zone_count` arguments may be NULL."""

    compute: Callable[..., Any]
    argument_count: int
    zone_count: int = 0

    def __call__(self, *values: Any) -> Any:
        return None if None in values[: self.argument_count - self.zone_count] else self.compute(*values)


def _clock(hour: str, minute: str, second: str, *fractions: str) -> time:
    return time(int(hour), int(minute), int(second), int("".join(fractions).ljust(6, "0")))


def _parse_time(text: object) -> Any:
    """Return a `time`, or None if the text is none."""
    if isinstance(text, str) and (found := _TIME_PATTERN.fullmatch(text)):
        with suppress(ValueError):
            return _clock(*found.groups(""))
    return None


def _parse_moment(text: object) -> Any:
    """Return a `date` or a naive `datetime`, or None if the text is neither."""
    if isinstance(text, str) and (found := _MOMENT_PATTERN.fullmatch(text)):
        with suppress(ValueError):
            day = date(int(found[1]), int(found[2]), int(found[3]))
            return datetime.combine(day, _clock(*found.groups("")[3:])) if found[4] else day
    return None


def _local_moment(text: object, zone: str | None, stored_zone: str | None) -> Any:
    """Parse a value that was stored in one time zone, and return it in another, such as `UTC+05:30`."""
    moment = _parse_moment(text)
    if moment is None or zone is None or stored_zone is None or zone == stored_zone:
        return moment
    if shifted := _SHIFTED_ZONE_PATTERN.fullmatch(zone):
        zone, sign, hours, minutes = shifted.groups("0")
        moment = _OPERATORS[sign](moment, timedelta(hours=int(hours), minutes=int(minutes)))
    return moment.replace(tzinfo=ZoneInfo(stored_zone)).astimezone(ZoneInfo(zone or stored_zone))


def _extract(field: str, text: object, zone: str | None = None, stored_zone: str | None = None) -> Any:
    moment = _local_moment(text, zone, stored_zone)
    return moment and _FIELDS[field](moment)


def _extract_from_time(field: str, text: object) -> Any:
    clock = _parse_time(text)
    return clock and _FIELDS[field](clock)


def _truncate_date(unit: str, text: object, *zones: Any) -> Any:
    moment = _local_moment(text, *zones)
    return moment and date.isoformat(_FIRST_DAYS[unit](moment))


def _truncate_time(unit: str, text: object, *zones: Any) -> Any:
    moment = _local_moment(text, *zones) or _parse_time(text)
    return moment and moment.strftime(_CLOCK_FORMATS[unit])


def _truncate_datetime(unit: str, text: object, *zones: Any) -> Any:
    if unit in _FIRST_DAYS:
        day = _truncate_date(unit, text, *zones)
        return day and f"{day} 00:00:00"
    moment = _local_moment(text, *zones)
    return moment and f"{moment.date()} {moment.strftime(_CLOCK_FORMATS[unit])}"


def _time_of_day(text: object, *zones: Any) -> Any:
    moment = _local_moment(text, *zones)
    return moment and str(moment.time())


def _microseconds_between_times(*texts: object) -> int:
    later, earlier = (datetime.combine(date.min, _parse_time(one)) for one in texts)
    return (later - earlier) // _MICROSECOND


def _microseconds_between_moments(later: object, earlier: object) -> Any:
    return (_parse_moment(later) - _parse_moment(earlier)) // _MICROSECOND


def _duration_arithmetic(symbol: str, *operands: Any) -> Any:
    """Apply an operator to timestamps, and to durations in microseconds."""
    compute = _OPERATORS[symbol.strip()]
    if compute is operator.mul:
        return _repeat(*operands)
    if compute is operator.truediv:
        return compute(*operands)
    terms = [one * _MICROSECOND if isinstance(one, int) else _parse_moment(one) for one in operands]
    return None if None in terms else str(compute(*terms))


def _repeat(left: Any, right: Any) -> Any:
    """Multiply, but refuse a text or blob that would use up all memory."""
    for text, count in ((left, right), (right, left)):
        if isinstance(text, str | bytes) and len(text) * operator.index(count) > limits.VALUE_BYTES:
            raise apsw.TooBigError("string or blob too big")
    return left * right


def _padding(text: Any, length: int, fill: Any) -> Any:
    missing = length - len(text)
    return _repeat(fill, missing)[:missing] if missing > 0 else text[:0]


def _digest(algorithm: str, text: str) -> str:
    return hashlib.new(algorithm, text.encode(), usedforsecurity=False).hexdigest()


SCALAR_FUNCTIONS: Final = {
    "django_date_extract": ScalarFunction(_extract, 2),
    "django_datetime_extract": ScalarFunction(_extract, 4, 2),
    "django_time_extract": ScalarFunction(_extract_from_time, 2),
    "django_date_trunc": ScalarFunction(_truncate_date, 4, 2),
    "django_datetime_trunc": ScalarFunction(_truncate_datetime, 4, 2),
    "django_time_trunc": ScalarFunction(_truncate_time, 4, 2),
    "django_datetime_cast_date": ScalarFunction(partial(_truncate_date, "day"), 3, 2),
    "django_datetime_cast_time": ScalarFunction(_time_of_day, 3, 2),
    "django_time_diff": ScalarFunction(_microseconds_between_times, 2),
    "django_timestamp_diff": ScalarFunction(_microseconds_between_moments, 2),
    "django_format_dtdelta": ScalarFunction(_duration_arithmetic, 3),
    "bitxor": ScalarFunction(operator.xor, 2),
    "cot": ScalarFunction(lambda angle: 1 / math.tan(angle), 1),
    "lpad": ScalarFunction(lambda text, length, fill: _padding(text, length, fill) + text[:length], 3),
    "rpad": ScalarFunction(lambda text, length, fill: text[:length] + _padding(text, length, fill), 3),
    "repeat": ScalarFunction(_repeat, 2),
    "reverse": ScalarFunction(lambda text: text[::-1], 1),
    **{
        name: ScalarFunction(partial(_digest, name), 1)
        for name in ("md5", "sha1", "sha224", "sha256", "sha384", "sha512")
    },
}
