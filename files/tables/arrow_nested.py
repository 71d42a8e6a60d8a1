"""Convert nested Arrow values to Python objects that JSON can hold.

Python's times end at microseconds. For nanoseconds, Arrow's own conversion returns pandas' classes if it finds pandas,
and otherwise fails. It also cuts a time of day. So a column with such a type is converted here, value by value.
"""

from __future__ import annotations

import datetime as dt
from typing import Any

import pyarrow as pa


def nested_to_python(column: Any) -> list[Any]:
    """Return the values of an array. A map becomes a dict, and raises `KeyError` if it has a key twice."""
    if _has_nanoseconds(column.type):
        return [*map(_scalar_to_python, column)]
    values: list[Any] = column.to_pylist(maps_as_pydicts="strict")
    return values


def _has_nanoseconds(kind: Any) -> bool:
    if isinstance(kind, pa.BaseExtensionType):
        return _has_nanoseconds(kind.storage_type)
    if pa.types.is_dictionary(kind):
        return _has_nanoseconds(kind.value_type)
    inner = (kind.field(at).type for at in range(kind.num_fields))
    return getattr(kind, "unit", "") == "ns" or any(map(_has_nanoseconds, inner))


def _scalar_to_python(scalar: Any) -> object:
    if not (scalar.is_valid and _has_nanoseconds(scalar.type)):
        return scalar.as_py(maps_as_pydicts="strict")
    if isinstance(scalar, pa.MapScalar):
        pairs = {_scalar_to_python(one[0]): _scalar_to_python(one[1]) for one in scalar.values or ()}
        if len(pairs) < len(scalar):
            raise KeyError
        return pairs
    if isinstance(scalar, pa.ListScalar):
        return [*map(_scalar_to_python, scalar.values or ())]
    if isinstance(scalar, pa.StructScalar):
        if len(set(scalar)) < len(scalar):
            raise ValueError("a struct has the same field twice")
        return {name: _scalar_to_python(one) for name, one in scalar.items()}
    if isinstance(scalar.value, pa.Scalar):  # of a dictionary, run, union or extension
        return _scalar_to_python(scalar.value)
    return _nanoseconds_to_python(scalar.value, scalar.type)


def _nanoseconds_to_python(ticks: int, kind: Any) -> object:
    """Return what the same time in microseconds would give. If that lacks digits, return its ISO 8601 text."""
    micros, nanos = divmod(ticks, 1000)
    if pa.types.is_duration(kind):
        if not nanos:
            return dt.timedelta(microseconds=micros)
        seconds, fraction = divmod(abs(ticks), 10**9)
        return f"{'-' if ticks < 0 else ''}PT{seconds}.{fraction:09}S"
    coarser = pa.timestamp("us", kind.tz) if pa.types.is_timestamp(kind) else pa.time64("us")
    time: Any = pa.scalar(micros, pa.int64()).cast(coarser).as_py()
    if not nanos:
        return time
    seconds_text, _, rest = time.isoformat(timespec="microseconds").partition(".")
    return f"{seconds_text}.{rest[:6]}{nanos:03}{rest[6:].replace('+00:00', 'Z')}"
