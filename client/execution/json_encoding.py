"""Makes the JSON encoders of web frameworks reject raylite's iterators.

FastAPI, and so Ray Serve, encodes an unknown object as `dict(obj)`, or else as `vars(obj)`. For an iterable of rows,
both are wrong without an error.
"""

from __future__ import annotations

from typing import NoReturn

from raylite.protocol.json_encoding import mark_as_dataclass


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


@mark_as_dataclass
class NotJsonEncodable:
    """A base class that makes the JSON encoders of web frameworks reject an iterator.

    They raise `TypeError`, and consume none of its items.
    """

    __slots__ = ()
    _field_that_raises_on_encoding: object = _RaisingFieldDescriptor()
