"""The query with which a client's exit, or its gateway, ends a transaction that the client has left open."""

from __future__ import annotations

from typing import Final

from raylite.protocol import limits
from raylite.protocol.query import Mode, Query, Statement

_STATEMENTS: Final = (Statement("ROLLBACK"),)
_AFTER_EVERY_STEP: Final = 1 << 62


def rollback_after(step: Query) -> Query:
    """Return the ROLLBACK of a step's transaction, which may have had later steps."""
    return Query(
        step.database, Mode.ROLLBACK, _STATEMENTS, "", limits.CONNECTION_CLOSE_TIMEOUT_SECONDS, primary=True,
        transaction=step.transaction, step=_AFTER_EVERY_STEP, only_reads=step.only_reads,
        expect_read=step.expect_read, replica=step.replica,
    )  # fmt: skip
