"""raylite's functions return what Django's own return, wherever those return anything."""

import random
from datetime import datetime, timedelta
from itertools import product
from unittest.mock import MagicMock

import pytest
from django.db.backends.sqlite3._functions import register

from raylite.actors.sqlite.django_functions import SCALAR_FUNCTIONS

_random = random.Random(1)
MOMENTS = [
    *(str(datetime(1990, 1, 1) + timedelta(seconds=_random.uniform(0, 2e9))) for _ in range(12)),
    "2026-03-29 00:59:59", "2026-03-29 01:00:00", "2026-10-25 02:30:00", "2027-01-03 23:30:00.5", "2020-12-31",
    "0001-01-01 00:00:00", "0987-6-5 4:3:2", "9999-12-31 23:59:59.9999999", "2026-03-01 23:30:00+02:00",
    "2026-03-01 23:30:00.25-05", "2026-03-01 23:30:00.123456Z", "2026-03-01 23:30:00.123Z", "2026-03-01 23:30:00Z",
    "2026-03-01T23:30:00", " 2026-03-01  23:30:00. ", "2026-03-01 ", "2026-02-30", "2026-03-01 23:30", "00:00:00",
    "23:59:59.000001", "7:5:3.25", "12:30", "24:00:00", "soon", "", 0, 86_400_000_001, -5, 2.5, b"x", None,
]  # fmt: skip
UNITS = ["year", "iso_year", "quarter", "month", "week", "day", "week_day", "iso_week_day"]
UNITS += ["hour", "minute", "second", "microsecond"]
ZONES = [
    None,
    "UTC",
    "Europe/Paris",
    "America/Port-au-Prince",
    "Etc/GMT-5",
    "Etc/GMT-10",
    "UTC-05:17",
    "+3:00",
]
IN_ZONE = (MOMENTS, ZONES, ZONES[:3])
VALUES = ["", "a", "äbc😀", b"xy", -2, 0, 1, 7, 2.5, None]
ARGUMENTS = {
    **dict.fromkeys(("date_extract", "time_extract"), (UNITS, MOMENTS)),
    **dict.fromkeys(("datetime_extract", "date_trunc", "datetime_trunc", "time_trunc"), (UNITS, *IN_ZONE)),
    **dict.fromkeys(("datetime_cast_date", "datetime_cast_time"), IN_ZONE),
    **dict.fromkeys(("time_diff", "timestamp_diff"), (MOMENTS, MOMENTS)),
}


def cases(name, count):
    if name == "django_format_dtdelta":
        return [*product(["+", " - ", None], MOMENTS, MOMENTS), *product("*/", VALUES, VALUES)]
    return product(*ARGUMENTS.get(name.removeprefix("django_"), [VALUES] * count))


@pytest.mark.parametrize("name", SCALAR_FUNCTIONS)
def test_result_equals_djangos(name):
    register(connection := MagicMock())
    calls = [one.args for one in connection.create_function.call_args_list]
    [(count, reference)] = [(count, function) for given, count, function in calls if given.lower() == name]
    compared = 0
    for values in cases(name, count):
        try:
            expected = reference(*values)
        except Exception:  # noqa: BLE001 - such a value is in no index
            continue
        assert repr(SCALAR_FUNCTIONS[name](*values)) == repr(expected), values
        compared += expected is not None
    assert compared >= 3
