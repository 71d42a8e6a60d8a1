"""The requests and results of Hrana 2 and 3, as `HRANA_3_SPEC.md` in tursodatabase/libsql defines them."""

from __future__ import annotations

from itertools import zip_longest
from typing import Literal

import msgspec

from raylite.protocol.hrana.values import Argument


class NamedArgument(msgspec.Struct):
    """The value of a named parameter. The name may lack its prefix."""

    name: str
    value: Argument


class SqlText(msgspec.Struct, omit_defaults=True):
    """Either SQL, or the id under which the stream has stored it."""

    sql: str | None = None
    sql_id: int | None = None


class Stmt(SqlText):
    """One statement with its arguments. Rows are returned unless `want_rows` is false."""

    args: list[Argument] | None = None
    named_args: list[NamedArgument] | None = None
    want_rows: bool | None = None


class Condition(msgspec.Struct, gc=False):
    """Decides whether a step runs. `ok` and `error` have a `step`, `not` has a `cond`, `and` and `or` have `conds`."""

    type: Literal["ok", "error", "not", "and", "or", "is_autocommit"]
    step: int = -1
    cond: Condition | None = None
    conds: tuple[Condition, ...] = ()


class Step(msgspec.Struct):
    """A statement of a batch."""

    stmt: Stmt
    condition: Condition | None = None


class Batch(msgspec.Struct):
    """Steps that run in order. Unlike raylite's own batches, they form a transaction only with BEGIN and COMMIT."""

    steps: list[Step]


class Execute(msgspec.Struct, tag="execute"):
    """Runs one statement."""

    stmt: Stmt


class RunBatch(msgspec.Struct, tag="batch"):
    """Runs a batch."""

    batch: Batch


class RunSequence(SqlText, tag="sequence"):
    """Runs a script until its first error, and returns no rows."""


class Describe(SqlText, tag="describe"):
    """Returns a statement's parameters and columns."""


class StoreSql(msgspec.Struct, tag="store_sql"):
    """Stores SQL for the stream's later requests."""

    sql_id: int
    sql: str


class CloseSql(msgspec.Struct, tag="close_sql"):
    """Forgets stored SQL."""

    sql_id: int


class GetAutocommit(msgspec.Struct, tag="get_autocommit"):
    """Returns whether the stream is outside a transaction."""


class Close(msgspec.Struct, tag="close"):
    """Ends the stream, and rolls back its transaction."""


StreamRequest = Execute | RunBatch | RunSequence | Describe | StoreSql | CloseSql | GetAutocommit | Close


class Column(msgspec.Struct):
    """A result column. An expression has no declared type."""

    name: str
    decltype: str | None = None


def encode_columns(names: tuple[str, ...], declared_types: tuple[str | None, ...]) -> list[Column]:
    """Pair the names with their types, which may be missing."""
    return [Column(name or "", declared) for name, declared in zip_longest(names, declared_types)]
