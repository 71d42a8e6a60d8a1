"""Converts Python, NumPy, pandas and Arrow values to SQLite's types.

This module imports none of those libraries: a value of one of their types proves that its library is loaded.
"""

from __future__ import annotations

import datetime
import sys
from typing import TYPE_CHECKING, Any, Final, Protocol

from raylite.protocol.errors import ParameterError
from raylite.protocol.query import Value
from raylite.runtime.platform.signals import reraise_if_from_signal_handler

if TYPE_CHECKING:
    from typing_extensions import Buffer
else:
    Buffer = bytes | bytearray | memoryview


class _NumpyValue(Protocol):
    """A NumPy scalar or array."""

    def tobytes(self) -> bytes: ...


Bindable = bool | int | float | str | Buffer | datetime.date | datetime.time | _NumpyValue | None
"""The types of the values that `Statement.bind` accepts."""

_NUMERIC_DTYPE_KINDS: Final = "biufc"
"""The values of NumPy's `dtype.kind` for arrays of numbers."""


def to_sqlite_value(value: object, position: int) -> Value:
    """Convert the parameter at `position` to a SQLite value. Raise `ParameterError` for an unsupported type."""
    match value:
        case None:
            return None
        case bool() | int():
            return int(value)  # an IntEnum travels as its number
        case float():
            return float(value)
        case str():
            return str.__str__(value)  # not `str(value)`, which for a mixed-in Enum is its name
        case bytes() | bytearray():
            return bytes(value)
        case _:
            return _convert_non_sqlite_type(value, position)


def type_name(value: object) -> str:
    """Return the name of the value's type, with its module unless the type is built in."""
    kind = type(value)
    return f"{kind.__module__}.{kind.__name__}".removeprefix("builtins.")


def _convert_non_sqlite_type(value: Any, position: int) -> Value:
    numpy, pandas, arrow = map(sys.modules.get, ("numpy", "pandas", "pyarrow"))
    if pandas and (value is pandas.NA or value is pandas.NaT):
        return None
    if isinstance(value, datetime.datetime):
        return value.isoformat(" ")  # the format of SQLite's `datetime()` and of `sqlite3`
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    # Scalars come before buffers. They are buffers too, and `sqlite3` therefore stores numbers as blobs.
    if numpy and isinstance(value, numpy.generic):
        return _convert_numpy_scalar(value, position)
    if numpy and isinstance(value, numpy.ndarray):
        return _convert_numpy_array(value, position)
    if arrow and isinstance(value, arrow.Scalar):
        return to_sqlite_value(value.as_py(), position)
    return _buffer_to_bytes(value, position)


def _convert_numpy_scalar(value: Any, position: int) -> Value:
    match value.dtype.kind:
        case "b" | "i" | "u":
            return int(value)
        case "f":
            return float(value)
        case "M":
            return _convert_numpy_time(value, position)
        case _:
            raise _unsupported_type_error(value, position)


def _convert_numpy_time(value: Any, position: int) -> Value:
    """Convert a NumPy `datetime64` in the same way as a Python `date` or `datetime`, but keep any nanoseconds."""
    item = value.item()  # an int if no `datetime` has this precision or range
    if isinstance(item, int) and (microseconds := value.astype("datetime64[us]")) == value:
        item = microseconds.item()
    return str(value).replace("T", " ") if isinstance(item, int) else to_sqlite_value(item, position)


def _convert_numpy_array(value: Any, position: int) -> Value:
    masked = sys.modules.get("numpy.ma")
    if value.ndim == 0:
        return None if masked and masked.is_masked(value) else to_sqlite_value(value[()], position)
    if value.dtype.kind not in _NUMERIC_DTYPE_KINDS or (masked and masked.is_masked(value)):
        raise ParameterError(
            f"parameter {position}: this array of {value.dtype} cannot be stored as a blob",
            "An array must hold only numbers, none of them masked. For `IN`, bind each element separately.",
        )
    return bytes(value.tobytes())


def _buffer_to_bytes(value: Any, position: int) -> bytes:
    try:
        view = memoryview(value)
    except (TypeError, ValueError, BufferError) as error:
        reraise_if_from_signal_handler(error)
        raise _unsupported_type_error(value, position) from None
    with view:
        if view.format.endswith("O"):  # the addresses of Python objects
            raise _unsupported_type_error(value, position)
        return view.tobytes()


def _unsupported_type_error(value: object, position: int) -> ParameterError:
    if isinstance(value, list | tuple | set | frozenset):
        advice = (
            "Each value needs its own `?`: write `bind(*values)` or `execute(sql, values)`. "
            "To store a list as one value, convert it with `json.dumps`."
        )
    elif isinstance(value, dict):
        advice = (
            "For named parameters, write `execute(sql, values)`. "
            "To store a dict as one value, convert it with `json.dumps`."
        )
    else:
        advice = "Convert the value first, for example with `str` or `float`."
    return ParameterError(
        f"parameter {position}: unsupported type {type_name(value)}; "
        "expected None, a number, a str, a date or time, or a bytes-like object",
        advice,
    )
