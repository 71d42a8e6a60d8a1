"""The requests with which a gateway forwards one attempt of a client that does its own retries.

The gateway finds the actors and waits for a failover. Only the client knows all attempts at a write, because it may
have used other gateways. The client therefore keeps every decision about the idempotency key.
"""

from __future__ import annotations

from raylite.policies.retry import WriteAttemptState
from raylite.protocol.query import RESEND_AS_WRITE_RESPONSE, Query
from raylite.router.query.read import ReadRequest
from raylite.router.query.request import DatabaseRoutingState, QueryRequest
from raylite.router.query.write import WriteRequest


class ForwardedRead(ReadRequest):
    """A read that goes back to the client if it turns out to write, so that the client chooses the key."""

    _build_reply = QueryRequest._build_reply  # only the client needs to know which statements are fast

    def _resend_to_write_connection(self) -> None:
        if self._query.at or self._query.only_reads:  # it stays a read
            super()._resend_to_write_connection()
        else:
            QueryRequest._handle_final_response(self, RESEND_AS_WRITE_RESPONSE)


class ForwardedWrite(WriteRequest):
    """A write whose error describes only this gateway's attempts."""

    _knows_all_attempts = False

    def __init__(self, query: Query, destination: DatabaseRoutingState) -> None:
        super().__init__(query, destination)
        self._outcome = WriteAttemptState.NOT_APPLIED
