"""The messages with which a client reads the rest of a result that did not fit in its first response.

A statement with `batch_bytes` gets its first batch of rows in the `Answer`. If more rows follow, the answer names a
cursor at the actor that served it. The client fetches the later batches in order, and then closes the cursor.
"""

from __future__ import annotations

import msgspec

from raylite.protocol.query import Failure


class FetchCursorBatchRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A request for one batch of a cursor's rows. Batches are numbered from 0.

    The request lets the server discard all earlier batches, and is safe to repeat.

    The response is a `CursorBatch`, or empty if the statement has not produced that batch after a while.
    """

    cursor_id: str
    batch_number: int


class CursorKeepaliveRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A request that keeps a server-side cursor from expiring. The response is empty."""

    cursor_id: str


class CloseCursorRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A request to stop a server-side cursor's statement and discard its rows. The response is empty."""

    cursor_id: str


class CursorBatch(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """One batch of result rows from a server-side cursor.

    Attributes:
        encoded_rows: A MessagePack array of rows, or empty if the statement failed.
        is_last: Whether this batch completes the result.
        error: Why the statement failed.
    """

    encoded_rows: bytes
    is_last: bool
    error: Failure | None = None


CursorRequest = FetchCursorBatchRequest | CursorKeepaliveRequest | CloseCursorRequest
