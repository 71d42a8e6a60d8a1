"""Encodes a write's outcome (its result or error) for its log entry, from which the primary responds to a retry."""

from __future__ import annotations

from itertools import chain
from typing import Final

import msgspec

from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.result_limits import estimate_row_bytes
from raylite.protocol import errors
from raylite.protocol.errors import Corrupt, OutcomeNotKept, TransactionLost, Unavailable
from raylite.protocol.limits import OUTCOME_BYTES
from raylite.protocol.query import Rows, check_value_types

_ERRORS_RETRYABLE_ON_NEW_PRIMARY: Final = (Corrupt, Unavailable)
"""Errors that are due to this primary and not to the query, so that another primary may still run the query."""


_RESULT_OVERHEAD_BYTES: Final = 64
"""The approximate encoded size of a result without rows."""


def must_store_outcome(execution: ExecutionResult) -> bool:
    """Return whether a query's result or error must be stored, so that a retry on any primary gets the same one.

    The outcome of a successful read need not be stored.
    """
    if execution.error is None:
        return execution.wrote
    return isinstance(execution.error, TransactionLost) or not isinstance(
        execution.error, _ERRORS_RETRYABLE_ON_NEW_PRIMARY
    )


class _StoredWriteOutcome(msgspec.Struct, frozen=True, array_like=True):
    results: list[Rows]
    wrote_to_database: bool
    error: tuple[str, tuple[str | int | float, ...]] | None


def encode_write_outcome(execution: ExecutionResult) -> bytes:
    """Encode a write's result or error for its log entry, from which a retry of the write is answered.

    A result that is larger than `OUTCOME_BYTES` is replaced by the error `OutcomeNotKept`.
    """
    results = execution.results
    error = execution.error
    size = sum([_RESULT_OVERHEAD_BYTES + sum(map(len, one.columns)) for one in results])
    for row in chain.from_iterable([one.rows for one in results]):
        size += estimate_row_bytes(row)
        if size > OUTCOME_BYTES:
            break
    if size > OUTCOME_BYTES:
        results = []
        error = OutcomeNotKept(OUTCOME_BYTES)
    return msgspec.msgpack.encode(
        _StoredWriteOutcome(results, execution.wrote, errors.encode(error) if error else None)
    )


def decode_write_outcome(encoded: bytes) -> ExecutionResult:
    """Decode a write's result or error as the log stores it. Raises `Corrupt` if the bytes are invalid."""
    try:
        outcome = msgspec.msgpack.decode(encoded, type=_StoredWriteOutcome)
        for one in outcome.results:
            check_value_types(one.rows)
        return ExecutionResult(
            outcome.results,
            outcome.wrote_to_database,
            errors.decode(*outcome.error) if outcome.error else None,
        )
    except (ValueError, TypeError, RecursionError) as error:
        raise Corrupt(
            "the result that the primary saved for retries of a write",
            f"{len(encoded)} bytes",
            f"the result cannot be decoded: {error}",
        ) from error
