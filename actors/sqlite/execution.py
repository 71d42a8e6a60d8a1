"""The outcomes of running queries on an `Engine`."""

from __future__ import annotations

import msgspec

from raylite.policies.errors import Error
from raylite.policies.query import Query, Rows


class Execution(msgspec.Struct, frozen=True):
    """The outcome of one query. If `forward` or `aside` is set, the other fields are meaningless.

    Attributes:
        results: One `Rows` for each statement that succeeded. Empty for a failed batch.
        wrote: Whether any statement was not read-only.
        error: The error that ended the query.
        forward: Whether this reader cannot run the query, so that the writer must run all of it.
        aside: The SQL of a read that outlasted its patience. The query must be run again on another connection.
    """

    results: list[Rows]
    wrote: bool
    error: Error | None = None
    forward: bool = False
    aside: str = ""


class Apart(Exception):
    """A group commit was rolled back, so none of its queries took effect. Each must run separately.

    Attributes:
        query: The query that caused the rollback, if one did.
        broke: Whether the cause was a constraint violation, which the same SQL may not cause with other values.
    """

    def __init__(self, query: Query | None, *, broke: bool = False) -> None:
        super().__init__("run each by itself")
        self.query, self.broke = query, broke
