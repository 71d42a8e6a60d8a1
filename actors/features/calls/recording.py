"""Records the SQL that a user's function runs, so that it can be replayed if SQLite rolls back the transaction."""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.protocol import limits
from raylite.protocol.query import Query

_MSGPACK_ENCODER: Final = msgspec.msgpack.Encoder()
_QUERY_DECODER: Final = msgspec.msgpack.Decoder(Query)


class QueryRecording:
    """The queries that one function call ran, with their results, kept so that they can be replayed.

    It holds either every query of the call or none, and is discarded if it outgrows `limit_bytes`.

    A part of a recording would replay without an error, and the group would then commit only a part of the call.

    Attributes:
        size_bytes: The encoded size of the queries and their results. It stops growing once it exceeds the limit.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self.size_bytes = 0
        self._queries_and_results: list[tuple[bytes, bytes]] | None = [] if limit_bytes > 0 else None

    def add(self, query: Query, execution: ExecutionResult) -> None:
        if self._queries_and_results is None:
            return
        encoded = _MSGPACK_ENCODER.encode(query)
        observed = _encode_result_for_comparison(execution)
        self._queries_and_results.append((encoded, observed))
        self.size_bytes += len(encoded) + len(observed)
        if self.size_bytes > self._limit_bytes:
            self._queries_and_results = None

    def replay(self, file: PrimaryDatabaseFile) -> bool:
        """Repeat the queries in the open transaction. Return whether all ran, with the recorded results and errors."""
        if self._queries_and_results is None:
            return False
        for encoded, observed in self._queries_and_results:
            query = msgspec.structs.replace(
                _QUERY_DECODER.decode(encoded), seconds=limits.FUNCTION_GROUP_COMMIT_WAIT_SECONDS
            )
            if (
                _encode_result_for_comparison(file.run_query_in_open_transaction(query)) != observed
                or not file.engine.in_transaction
            ):
                return False
        return True


def _encode_result_for_comparison(execution: ExecutionResult) -> bytes:
    """Encode a query's results and error as the user's function sees them, so that a replay can be compared.

    1 and 1.0 encode differently.
    """
    results = [(one.columns, one.rows, one.meta.changes, one.meta.last_row_id) for one in execution.results]
    return _MSGPACK_ENCODER.encode((results, repr(execution.error)))
