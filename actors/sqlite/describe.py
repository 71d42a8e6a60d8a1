"""The SQL function `raylite_describe`, which compiles a statement without running it.

As a function, it is routed like any read, and sees the uncommitted schema of a transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import apsw
import msgspec

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.authorizer import ALLOWED_PRAGMAS, AllowedPragmaKind, may_use_statement_cache
from raylite.actors.sqlite.statement_cache import column_names_and_types
from raylite.protocol import limits
from raylite.protocol.errors import StatementError
from raylite.protocol.sql.description import DESCRIBE_FUNCTION, Description, parameter_names

_SETTINGS: Final = [
    name for name, kind in ALLOWED_PRAGMAS.items() if kind is AllowedPragmaKind.PER_QUERY_SETTING
]


def register_describe_function(connection: Connection, translate: Callable[[str], str]) -> None:
    """Register the function, which returns a `Description` as JSON. `translate` converts other dialects."""
    connection.create_scalar_function(
        DESCRIBE_FUNCTION, partial(_describe, connection, translate), 1, flags=apsw.SQLITE_DIRECTONLY
    )


def _describe(connection: Connection, translate: Callable[[str], str], sql: object) -> str:
    if not isinstance(sql, str) or "\0" in sql or len(sql) > limits.SQL_BYTES:
        raise StatementError(f"{DESCRIBE_FUNCTION}() needs the text of one statement")
    found = Description()

    def inspect(cursor: apsw.Cursor, _sql: str, _bindings: object) -> bool:
        nonlocal found
        found = Description(*column_names_and_types(cursor), bool(cursor.is_explain), cursor.is_readonly)
        return not cursor.has_vdbe

    # A PRAGMA changes its setting as soon as it is compiled.
    if may_use_statement_cache(sql) or not any(name in sql.lower() for name in _SETTINGS):
        cursor = connection.cursor()
        cursor.set_exec_trace(inspect)
        with suppress(apsw.ExecTraceAbort):
            cursor.execute(translate(sql), (None,) * len(parameter_names(sql)), can_cache=False)
    return msgspec.json.encode(found).decode()
