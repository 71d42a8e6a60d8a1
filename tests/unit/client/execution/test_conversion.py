"""Bound values become the SQLite values that a user expects, or are refused."""

import array
import ctypes
import datetime
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from raylite.client.execution.parameters import bind_statement, build_executemany_statement, to_sqlite_values
from raylite.protocol.errors import ParameterError

MATRIX = np.arange(4, dtype="<i2").reshape(2, 2)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (np.int64(3), 3),
        (np.uint8(200), 200),
        (np.True_, 1),
        (np.float32(1.5), 1.5),
        (np.longdouble(2), 2.0),
        (np.str_("é"), "é"),
        (np.bytes_(b"a"), b"a"),
        (np.array(7), 7),
        (np.ma.masked, None),
        (np.datetime64("2026-01-31"), "2026-01-31"),
        (np.datetime64("2026-01-31T12:00:00.5", "ns"), "2026-01-31 12:00:00.500000"),
        (np.datetime64("2026-01-31T12:00:00.000000001"), "2026-01-31 12:00:00.000000001"),
        (np.datetime64("NaT", "ns"), None),
        (MATRIX, b"\0\0\1\0\2\0\3\0"),
        (MATRIX.T, b"\0\0\2\0\1\0\3\0"),
        (array.array("B", [1, 2]), b"\1\2"),
        (memoryview(b"abcd")[::2], b"ac"),
        (pa.py_buffer(b"ab"), b"ab"),
        (pa.scalar("text"), "text"),
        (pa.scalar(3), 3),
        (pd.NA, None),
        (pd.NaT, None),
        (pd.Timestamp("2026-01-31 12:00"), "2026-01-31 12:00:00"),
        (datetime.datetime(2026, 1, 31, 12, tzinfo=datetime.UTC), "2026-01-31 12:00:00+00:00"),
        (datetime.date(2026, 1, 31), "2026-01-31"),
        (datetime.time(12, 30), "12:30:00"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_is_converted(given, expected):
    (found,) = to_sqlite_values([given])
    assert (found, type(found)) == (expected, type(expected))


@pytest.mark.parametrize(
    "given",
    [
        np.complex64(1j),
        np.timedelta64(1, "s"),
        np.uint64(2**63),
        np.array(["a", "b"]),
        np.array([object()]),
        np.ma.array([1, 2], mask=[True, False]),
        (ctypes.py_object * 1)(1),
        Decimal("0.1"),
        [1],
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_without_a_faithful_form_is_refused(given):
    with pytest.raises(ParameterError, match="parameter 2"):
        bind_statement("SELECT ?, ?", (1, given))


def test_named_parameters_follow_the_order_of_first_use():
    sql = "SELECT :b, ':c', @a, :b, $b -- :d"
    assert bind_statement(sql, {"a": 1, "b": 2, "unused": object()}).params == (2, 1, 2)


@pytest.mark.parametrize(
    ("sql", "params", "message"),
    [
        ("SELECT ?", "ada", r"not str.*\(value,\)"),
        ("SELECT ?", 1, "not int"),
        ("SELECT ?", {1}, "not set"),
        ("SELECT ?", {"a": 1}, "mapping cannot supply"),
        ("SELECT :a", {"b": 1}, "no value was given for the parameter 'a'"),
    ],
)
def test_parameters_of_the_wrong_shape_are_refused(sql, params, message):
    with pytest.raises(ParameterError, match=message):
        bind_statement(sql, params)
    with pytest.raises(ParameterError, match=f"row 2: .*{message}"):
        build_executemany_statement(sql, [(1,), params])


@pytest.mark.parametrize(
    "rows",
    [
        MATRIX,
        list(zip(*MATRIX.T, strict=True)),
        np.rec.fromarrays(MATRIX.T),
        pd.DataFrame(MATRIX).itertuples(index=False),
        [{"a": 0, "b": 1}, {"b": 3, "a": 2}],
    ],
)
def test_rows_come_from_arrays_and_mappings(rows):
    found = build_executemany_statement("INSERT INTO t VALUES (:a, :b)", rows).rows
    assert found == ((0, 1), (2, 3))
    assert {type(value) for row in found for value in row} == {int}
