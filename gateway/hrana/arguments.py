"""Binds the positional and named arguments of a Hrana statement."""

from __future__ import annotations

from functools import partial
from typing import Final

from raylite.gateway.http.budget import THREAD_THRESHOLD_BYTES, Client
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError
from raylite.protocol.hrana.messages import Stmt
from raylite.protocol.hrana.values import decode_values
from raylite.protocol.query import Mode, Query, Statement, Value
from raylite.protocol.sql.description import parameter_names
from raylite.protocol.sql.validation import validate_query

_BINDING_BYTES_PER_VALUE: Final = 32


async def bind(sql: str, stmt: Stmt, client: Client) -> Statement:
    """Return a validated statement with positional parameters. `sql` is the text that `stmt` has or refers to."""
    size = _BINDING_BYTES_PER_VALUE * len(stmt.args or ())
    if stmt.named_args:  # their names are looked for in the SQL
        size += _BINDING_BYTES_PER_VALUE * len(stmt.named_args) + len(sql)
    if size <= THREAD_THRESHOLD_BYTES:
        return _bind(sql, stmt)
    return await client.run_on_thread(partial(_bind, sql, stmt))


def _bind(sql: str, stmt: Stmt) -> Statement:
    statement = _validated(sql, decode_values(stmt.args or ()))
    if not stmt.named_args:
        return statement
    values = decode_values(one.value for one in stmt.named_args)
    named = {one.name: value for one, value in zip(stmt.named_args, values, strict=True)}
    return _validated(sql, _merge_named_arguments(statement, named))


def _validated(sql: str, params: tuple[Value, ...]) -> Statement:
    statement = Statement(sql, params, max_values=limits.HRANA_RESULT_VALUES)
    validate_query(Query("", Mode.RUN, (statement,), "", 0.0))
    return statement


def _merge_named_arguments(statement: Statement, named: dict[str, Value]) -> tuple[Value, ...]:
    """Return the value of each parameter. A named argument takes precedence over a positional one."""
    values = [*statement.params]
    unused = set(named)
    for index, name in enumerate(parameter_names(statement.sql)):
        # Some drivers put a colon before every name, whatever prefix the SQL uses.
        spellings = (name, name[1:], f":{name[1:]}") if name else ()
        if key := next((one for one in spellings if one in named), None):
            values[index : index + 1] = [named[key]]
            unused.discard(key)
        elif index >= len(values):
            raise ParameterError(f"no value was given for the parameter {name or index + 1}")
    if unused:
        raise ParameterError(f"the statement has no parameter named {min(unused)[:80]!r}")
    return tuple(values)
