"""Tells the JSON encoders of web frameworks what to do with raylite's objects.

FastAPI, and so Ray Serve, encodes an unknown object as `dict(obj)`, or else as `vars(obj)`. For an iterable of rows,
both are wrong without an error. FastAPI, Flask and pydantic all recognize a dataclass first, and share no other hook.
"""

from __future__ import annotations

import dataclasses
from typing import Final, NoReturn, TypeVar

StructT = TypeVar("StructT")

_mark_as_dataclass: Final = dataclasses.dataclass(init=False, repr=False, eq=False, match_args=False)


def make_json_encodable(cls: type[StructT]) -> type[StructT]:
    """Decorate a `msgspec.Struct` so that web frameworks encode it as a JSON object of its fields.

    Its methods stay unchanged.
    """
    return _mark_as_dataclass(cls)


class _RaisingFieldDescriptor:
    """A dataclass field that raises when it is read, so that JSON encoders reject the object that has it."""

    def __get__(self, instance: object, owner: type) -> NoReturn:
        raise _NotEncodableError(
            f"{owner.__name__} is an iterator, which cannot be encoded as JSON. "
            "Collect its items in a list, and return the list."
        )


class _NotEncodableError(TypeError, AttributeError):
    """Raised on an attempt to encode one of raylite's iterators as JSON.

    As an `AttributeError`, it lets `inspect` and debuggers skip the field.
    """


@_mark_as_dataclass
class NotJsonEncodable:
    """A base class that makes the JSON encoders of web frameworks reject an iterator.

    They raise `TypeError`, and consume none of its items.
    """

    __slots__ = ()
    _field_that_raises_on_encoding: object = _RaisingFieldDescriptor()
