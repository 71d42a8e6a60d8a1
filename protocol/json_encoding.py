"""Lets web frameworks encode raylite's results as JSON.

FastAPI, Flask and pydantic all recognize a dataclass, and share no other hook.
"""

from __future__ import annotations

import dataclasses
from typing import Any, Final, TypeVar

StructT = TypeVar("StructT")

mark_as_dataclass: Final = dataclasses.dataclass(init=False, repr=False, eq=False, match_args=False)


def make_json_encodable(cls: type[StructT]) -> type[StructT]:
    """Decorate a `msgspec.Struct` so that web frameworks encode it as a JSON object of its fields.

    Its methods stay unchanged. The classes of its fields need this decorator too.
    """
    marked: Any = mark_as_dataclass(cls)
    # `dataclass` takes each slot's descriptor for a default, which an OpenAPI document cannot show.
    defaults = dict(
        zip(reversed(marked.__struct_fields__), reversed(marked.__struct_defaults__), strict=False)
    )
    for field in dataclasses.fields(marked):
        default = defaults.get(field.name, dataclasses.MISSING)
        if hasattr(default, "factory"):
            field.default, field.default_factory = dataclasses.MISSING, default.factory
        else:
            field.default = default
    return cls
