"""SQLite values in Hrana's JSON form."""

from __future__ import annotations

import binascii
import math
from collections.abc import Iterable
from typing import Any, Final, TypeVar, cast

import msgspec

from raylite.protocol.errors import ParameterError
from raylite.protocol.query import Value

MessageT = TypeVar("MessageT")


class TypedValue(msgspec.Struct, omit_defaults=True, gc=False):
    """A value with its type. An integer is a string, because JavaScript's numbers have only 53 bits."""

    type: str
    value: Any = None
    base64: str | None = None


class Argument(TypedValue):
    """A value as a gateway decodes it from a request, which may have millions of them.

    An array or object in place of the value is refused before it is built. The call for each value also lets other
    threads run, because the decoder itself never releases the GIL.
    """

    value: msgspec.Raw = msgspec.Raw(b"null")

    def __post_init__(self) -> None:
        if memoryview(self.value)[0] in b"[{":
            raise ValueError("a value must be a string, a number or null")
        self.value = _SCALAR_DECODER.decode(self.value)


_SCALAR_DECODER: Final = msgspec.json.Decoder(float_hook=float)
_NULL: Final = TypedValue("null")
# JSON has no word for infinity, but parsers round these numbers to it. SQLite stores NaN as NULL.
_NOT_FINITE: Final = {
    math.inf: TypedValue("float", msgspec.Raw(b"1e999")),
    -math.inf: TypedValue("float", msgspec.Raw(b"-1e999")),
}


def json_decoder(kind: type[MessageT]) -> msgspec.json.Decoder[MessageT]:
    """Return a decoder that accepts infinite values."""
    return msgspec.json.Decoder(kind, float_hook=float)


def encode_values(values: Iterable[Value]) -> list[TypedValue]:
    """Convert a row or a statement's parameters, to be encoded as JSON."""
    encoded: list[TypedValue] = []
    for value in values:
        if isinstance(value, str):
            encoded.append(TypedValue("text", value))
        elif isinstance(value, int):
            encoded.append(TypedValue("integer", f"{+value}"))  # the sign makes a bool an int
        elif isinstance(value, float):
            encoded.append(
                TypedValue("float", value) if math.isfinite(value) else _NOT_FINITE.get(value, _NULL)
            )
        else:  # msgspec writes bytes as base64, without a copy
            encoded.append(_NULL if value is None else TypedValue("blob", None, cast("str", value)))
    return encoded


def decode_values(values: Iterable[TypedValue]) -> tuple[Value, ...]:
    """Convert a row or a statement's parameters. Raise `ParameterError` if a value does not match its type."""
    try:
        return tuple(map(_decode_value, values))
    except (ValueError, OverflowError) as error:
        raise ParameterError(f"a value is malformed: {str(error)[:200]}") from None


def _decode_value(typed: TypedValue) -> Value:
    kind = typed.type
    value = typed.value
    if isinstance(value, str):
        if kind == "text":
            return value
        if kind == "integer":
            return int(value)
    elif kind == "null":
        return None
    elif kind == "float" and type(value) in (int, float):
        return float(value)
    elif kind == "blob" and (text := typed.base64) is not None:
        return binascii.a2b_base64(text + "=" * (-len(text) % 4), strict_mode=True)  # padding is optional
    raise ValueError(f"its content does not match the type {kind!r}")
