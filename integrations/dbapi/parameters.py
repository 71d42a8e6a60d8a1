"""Converts the parameters of DB-API calls to SQLite values."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, cast

from raylite.client.execution.conversion import Bindable
from raylite.client.execution.parameters import to_sqlite_values
from raylite.integrations.dbapi import errors
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import TokenKind, tokens_of_kinds

Parameters = Sequence[Any] | Mapping[str, Any]
"""A statement's parameters: a sequence for `?`, or a mapping for `:name`, `@name` and `$name`."""
_TYPES_WITHOUT_ADAPTER: Final = frozenset((int, float, str, bytes, bool, type(None), bytearray, memoryview))
_DIRECTLY_BINDABLE_TYPES: Final = frozenset((int, float, str, bytes, type(None)))


def to_positional_values(sql: str, parameters: object) -> tuple[Value, ...]:
    """Return a statement's parameters as SQLite values in binding order. Raise `ProgrammingError` if one is missing.

    A mapping supplies the values of named parameters. Other types than SQLite's go through the adapters that are
    registered with `sqlite3`, which include adapters for dates.
    """
    if parameters.__class__ is tuple and _DIRECTLY_BINDABLE_TYPES.issuperset(
        map(type, cast("tuple[Any]", parameters))
    ):
        return cast("tuple[Value, ...]", parameters)
    if isinstance(parameters, Mapping):
        return to_positional_values("", _named_values_in_order(sql, cast("Mapping[str, Any]", parameters)))
    if isinstance(parameters, str | bytes) or not hasattr(parameters, "__getitem__"):
        kind = type(parameters).__name__
        raise errors.ProgrammingError(f"parameters are unsupported type: {kind}. Nothing was run")
    return to_sqlite_values(
        [
            one if type(one) in _TYPES_WITHOUT_ADAPTER else _apply_adapters(one)
            for one in cast("Iterable[Any]", parameters)
        ]
    )


def _named_values_in_order(sql: str, parameters: Mapping[str, Any]) -> list[Any]:
    """Return the values in the order in which their names first appear, which is how SQLite numbers them."""
    found: dict[str, Any] = {}
    for _, name, _ in tokens_of_kinds(sql, TokenKind.PARAMETER):
        if name.startswith("?"):
            raise errors.ProgrammingError(
                f"Binding {len(found) + 1} ('{name}') has no name, but you supplied a dictionary. Nothing was run"
            )
        if name not in found:
            try:
                found[name] = parameters[name[1:]]
            except KeyError:
                missing = f"You did not supply a value for binding parameter {name}. Nothing was run"
                raise errors.ProgrammingError(missing) from None
    return list(found.values())


def _apply_adapters(value: Any) -> Bindable:
    with suppress(sqlite3.ProgrammingError):  # `values` then rejects it, with its position
        value = sqlite3.adapt(value, sqlite3.PrepareProtocol)
    return cast("Bindable", value)
