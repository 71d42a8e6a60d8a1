"""Removes the returned rows from the stored results of old writes, because the rows may have been deleted since.

The idempotency keys stay, so a late retry still does not run again. It gets `OutcomeNotKept`.
"""

from __future__ import annotations

from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.writer.idempotency import decode_write_outcome, encode_write_outcome
from raylite.protocol.errors import Corrupt, OutcomeNotKept
from raylite.protocol.limits import OUTCOME_BYTES

OLD_DATA_SECONDS = 300.0
"""Time after which a primary or replica empties its WAL, and drops the rows that its writes returned.

It is shorter than `HIBERNATE_SECONDS`, so that this also happens in a database that is never awake for long. A new
primary counts from its start, so a retry that has waited for a failover still gets its rows.
"""


def without_rows(outcome: bytes) -> bytes:
    """Return an encoded outcome without its rows."""
    try:
        execution = decode_write_outcome(outcome)
    except Corrupt:  # a retry reports it
        return outcome
    if not any(one.rows for one in execution.results):
        return outcome
    return encode_write_outcome(ExecutionResult([], execution.wrote, OutcomeNotKept(OUTCOME_BYTES)))
