"""Detects changes to what a function has captured, so that its pickle can be cached.

A pickle includes a function's closure, its defaults and the globals that it uses. The caller can change those between
calls, and the function can change its own copy. Comparing them is many times faster than pickling them again.
"""

from __future__ import annotations

import dis
import logging
import re
from functools import lru_cache, partial
from operator import is_
from types import BuiltinFunctionType, CodeType, FunctionType, GetSetDescriptorType, ModuleType
from typing import Any, Final

import cloudpickle

from raylite.client.features.calls.ownership import defining_module, is_user_module

CapturedObjects = list[object]
"""A list of every object that a function's pickle contains, such as its closure values and globals.

The list keeps them alive, so that they can be compared by identity.
"""

MAX_CACHED_FUNCTIONS: Final = 256
_MAX_CAPTURED_OBJECTS: Final = 250
"""The maximum number of captured objects that a function may have for its pickle to be cached.

A function that captures more is pickled for each call.
"""
_IMMUTABLE_TYPES: Final = frozenset(
    (type(None), bool, int, float, complex, str, bytes, range, object, CodeType, GetSetDescriptorType)
) | {re.Pattern, logging.Logger}
"""The types whose instances always pickle to the same bytes. A logger's pickle has only its name."""
_COLLECTION_TYPES: Final = frozenset((tuple, list, set, frozenset))
_GLOBAL_NAME_OPCODES: Final = frozenset(("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL", "LOAD_NAME"))
_MISSING_OR_REPEATED_MARKER: Final = object()


def collect_captured_objects(function: object) -> CapturedObjects | None:
    """List the objects that a function's pickle would contain, such as its closure values and globals.

    Comparing two such lists shows whether a cached pickle is still valid. Return None if the objects are
    too many or cannot all be listed. The pickle must then not be cached.
    """
    if cloudpickle.list_registry_pickle_by_value():  # even installed modules may then be part of the pickle
        return None
    found: CapturedObjects = []
    pending: list[Any] = [function]
    positions: dict[int, int] = {}
    while pending:
        value = pending.pop()
        kind = type(value)
        if kind in _IMMUTABLE_TYPES or _is_from_installed_module(value):
            found.append(value)
        elif id(value) in positions:
            found += _MISSING_OR_REPEATED_MARKER, positions[id(value)]
        else:
            parts = _referenced_objects(value)
            if parts is None or len(found) + len(pending) + len(parts) > _MAX_CAPTURED_OBJECTS:
                return None
            positions[id(value)] = len(found)
            # Two classes with the same content differ, because results and exceptions refer to them.
            found += value if kind is type else kind, len(parts)
            pending += parts
    return found


def are_same_captured_objects(one: CapturedObjects | None, other: CapturedObjects | None) -> bool:
    """Return whether a function still captures the same objects as before, so that its cached pickle is valid."""
    return one is not None and other is not None and len(one) == len(other) and all(map(is_, one, other))


def _is_from_installed_module(value: Any) -> bool:
    """Return whether a value belongs to an installed module, so that a pickle has only its name."""
    if isinstance(value, ModuleType):
        return not is_user_module(value) and value.__spec__ is not None
    if not isinstance(value, FunctionType | BuiltinFunctionType | type):
        return False
    module = defining_module(value)
    return module is not None and vars(module).get(value.__qualname__) is value and not is_user_module(module)


def _referenced_objects(value: Any) -> list[Any] | None:
    """Return the objects that a value refers to directly, or None if they cannot be listed or are too many."""
    kind = type(value)
    if kind is FunctionType:
        code = value.__code__
        names = value.__globals__
        parts = [code, value.__qualname__, value.__defaults__, value.__kwdefaults__, value.__dict__ or None]
        parts += [names.get(name, _MISSING_OR_REPEATED_MARKER) for name in _global_names_used_by_code(code)]
        try:
            return parts + [cell.cell_contents for cell in value.__closure__ or ()]
        except ValueError:  # an empty cell
            return None
    if kind in _COLLECTION_TYPES:
        return [*value] if len(value) < _MAX_CAPTURED_OBJECTS else None
    if kind is dict:
        return [*value, *value.values()] if len(value) < _MAX_CAPTURED_OBJECTS else None
    if kind is type:
        members = vars(value)
        return [*value.__bases__, *members, *members.values()]
    if kind is partial:
        return [value.func, value.args, value.keywords]
    if kind is staticmethod or kind is classmethod:
        return [value.__func__]
    return None


@lru_cache(4 * MAX_CACHED_FUNCTIONS)
def _global_names_used_by_code(code: CodeType) -> tuple[str, ...]:
    names = {one.argval for one in dis.get_instructions(code) if one.opname in _GLOBAL_NAME_OPCODES}
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names.update(_global_names_used_by_code(constant))
    return tuple(sorted(names))
