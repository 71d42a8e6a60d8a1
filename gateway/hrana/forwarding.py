"""Serves raylite's own requests in a pipeline: it checks each one, and forwards it to the database's actors."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Final, cast

from msgspec import Struct
from msgspec.structs import replace

from raylite.client.features.feed.reader import FEED_PAGE_QUERY_SQL
from raylite.gateway.hrana.responses import encode_rows
from raylite.gateway.http.access import Access, Rules
from raylite.gateway.http.budget import THREAD_THRESHOLD_BYTES
from raylite.gateway.http.guard import write_audit_record_on_exit
from raylite.gateway.http.ports import TargetDatabase
from raylite.gateway.http.reading import bearer_token, rejecting
from raylite.gateway.http.results import BASE64_BYTES_PER_BYTE, encode_results, run_within_share
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.cursor import CursorBatch, CursorRequest
from raylite.protocol.errors import (
    DatabaseNotFound,
    NotAllowed,
    Overloaded,
    ParameterError,
    Unreachable,
)
from raylite.protocol.features import transfer as t
from raylite.protocol.hrana import extension as x
from raylite.protocol.operations import SetLimits
from raylite.protocol.query import (
    IDEMPOTENCY_KEY_BYTES,
    RESEND_AS_WRITE_RESPONSE,
    Answer,
    Failure,
    Kind,
    Mode,
    Query,
    Rows,
    error_from_failure,
)
from raylite.protocol.sql.validation import validate_query
from raylite.protocol.tokens import Rule
from raylite.protocol.versions import PROTOCOL

_READ_MODES: Final = (Mode.RUN, Mode.BATCH, Mode.MANY, Mode.SCRIPT)
_READ_TRANSACTION_MODES: Final = (Mode.RUN, Mode.BATCH, Mode.MANY, Mode.ROLLBACK)
_BYTES_PER_PART_BYTE: Final = 3
"""The memory that a byte of a cursor's batch or of an export takes, as itself and as base64."""
_AUDIT_ACTIONS: Final = {
    t.StartExportRequest: "export",
    t.StartImportUploadRequest: "upload",
    t.RunImportRequest: "import",
}


class Forwarder(Struct, frozen=True):
    """Forwards for one request that may query the database."""

    access: Access
    target: TargetDatabase

    async def respond(self, message: x.ExtensionRequest) -> x.ExtensionResponse | Failure:
        """Return the response, or the failure that the database's actor reported."""
        match message:
            case x.RunQuery():
                answer = await self.run_query(await self.check_query(message), BASE64_BYTES_PER_BYTE)
                if isinstance(answer, Answer):
                    return x.QueryResponse.from_answer(answer, await self._encode(answer.results))
                return x.QueryResponse(needs_writer=True) if answer == RESEND_AS_WRITE_RESPONSE else answer
            case x.Open():
                return await self.look_up(message)
            case x.Transfer():
                reply = await self._transfer(message)
                results = reply.statement_results if isinstance(reply, t.ImportCommittedReply) else ()
                return x.Transfer.from_message(reply, results=await self._encode(results))
            case x.Cancel():
                await self._cancel(self._query_number(message.query_id))
                return message

    async def _encode(self, results: Sequence[Rows]) -> list[x.QueryResult]:
        """Return the results as encoded JSON, which can stand in for them in a response."""
        encoded = await encode_results(
            self.access.ticket,
            results,
            encode_rows,
            lambda index, rows: x.QueryResult.from_rows(results[index], rows),
        )
        return cast("list[x.QueryResult]", encoded)

    async def look_up(self, message: x.Open) -> x.Opened:
        """Describe the database for a client."""
        router = self.target.router
        settings = {name: getattr(router.config, name) for name in x.CLIENT_SETTINGS}
        primary, actors = await self._locate() if message.locate else ("", [])
        region = await router.primary_region() if message.primary_region else ""
        return x.Opened(
            router.name, self.target.database_id, router.region, settings, primary, actors, region, PROTOCOL
        )

    async def _locate(self) -> tuple[str, list[str]]:
        router = self.target.router
        route = await router.transport_and_route_directory()[1].get_route(router.name)
        self._check_database(route.database_id)
        return route.primary, route.actors_nearest_first

    async def check_query(self, message: x.RunQuery) -> Query:
        """Return the query that the client may run, or raise."""
        self._check_database(message.database_id)
        access = self.access
        size = 0
        for one in message.stmts:
            size += 256 + len(one.sql) + 32 * len(one.args)
            if one.arg_rows:
                size += 256 * len(one.arg_rows) + 32 * sum(map(len, one.arg_rows))
        if message.at:
            await access.require(Rules.READ_PAST)
        # An earlier attempt may have had more access, so a retry must not learn that nothing was applied.
        if (
            (message.transaction and not message.expect_read)
            or message.repeated
            or message.mode is Mode.SETTLE
        ):
            await access.require(Rules.WRITE)
        if size <= THREAD_THRESHOLD_BYTES:
            query = self._decode(message)
        else:
            query = await access.ticket.client.run_on_thread(partial(self._decode, message))
        await access.before_step()
        return query

    def _decode(self, message: x.RunQuery) -> Query:
        config = self.target.router.config
        may_write = self.access.may_write
        max_seconds = config.max_query_seconds if may_write else config.query_seconds
        query = message.to_query(self._query_number(message.query_id), max_seconds)
        for one in message.stmts:
            while one.arg_rows:  # freeing millions of values at once would stall the event loop
                one.arg_rows.pop()
        return _validated(query) if may_write else _restricted_to_reads(_validated(query))

    async def run_query(self, query: Query, json_bytes_per_blob_byte: float = 0.0) -> Answer | Failure:
        """Forward a query that `check_query` has returned. See `run_within_share`."""

        async def run(seconds: float) -> Answer | Failure:
            attempt = query if seconds == query.seconds else replace(query, seconds=seconds)
            try:
                return (await self.target.router.forward_query(attempt)).answer
            except Overloaded:  # the gateway's own refusal, after which the client tries again
                with rejecting(503):
                    raise

        try:
            answer = await run_within_share(
                self.access, run, query.seconds, json_bytes_per_blob_byte, may_repeat=query.kind.is_read
            )
        except NotAllowed as error:  # the client would take it for the primary's verdict on all attempts
            raise Unreachable("the gateway", "it has disconnected from raylite") from error
        if query.watch:  # the poll may have waited for long
            await self.access.check_again()
        return answer

    async def _cancel(self, number: int) -> None:
        transport, _ = self.target.router.transport_and_route_directory()
        transport.cancel_query((await self._locate())[1], number)

    async def _transfer(self, message: x.Transfer) -> t.TransferReply | None:
        request = message.to_message()
        config = self.target.router.config
        if not isinstance(request, t.TransferRequest) or any(
            isinstance(one, int | float) and one < 0 for one in message.fields.values()
        ):
            raise ParameterError("the transfer request is malformed")
        with self._audit(request):
            if isinstance(request, t.StartExportRequest | t.StartImportUploadRequest):
                self._check_database(request.database_id)
            await self.access.require(_transfer_rule(request))
            if isinstance(request, t.RunImportRequest) and request.ignores_size_limit:
                request = replace(request, ignores_size_limit=await self.access.permits(SetLimits.rule))
            if message.actor not in (await self._locate())[1]:
                raise Unreachable(message.actor, "this actor does not serve the database now")
            seconds = min(message.seconds, config.max_query_seconds + limits.TRANSFER_PART_TIMEOUT_SECONDS)
            with self._guard_import(message.actor, request):
                reply = await self.target.router.send_transfer_request(message.actor, request, seconds)
        if isinstance(reply, CursorBatch) and reply.error is not None:
            raise error_from_failure(reply.error)
        if isinstance(reply, CursorBatch | t.ExportedFilePart):  # the client can ask for these again
            data = reply.encoded_rows if isinstance(reply, CursorBatch) else reply.data
            self.access.ticket.memory.grow(_BYTES_PER_PART_BYTE * len(data))
        return reply

    def _guard_import(self, actor: str, request: t.TransferRequest) -> AbstractContextManager[None]:
        if not isinstance(request, t.RunImportRequest):
            return nullcontext()
        close = t.CloseTransferRequest(request.transfer_id)
        send = self.target.router.send_transfer_request
        return self.access.ending_with(partial(send, actor, close, limits.CONNECTION_CLOSE_TIMEOUT_SECONDS))

    def _audit(self, request: t.TransferRequest) -> AbstractContextManager[None]:
        if (action := _AUDIT_ACTIONS.get(type(request))) is None:
            return nullcontext()
        return write_audit_record_on_exit(self.access.ticket.who, action, self.target.router.name)

    def _check_database(self, database_id: str) -> None:
        if database_id != self.target.database_id:
            raise DatabaseNotFound(self.target.router.name, self.target.database_id)

    def _query_number(self, query_id: str) -> int:
        """Return the same number on every gateway. A client cannot choose it, and so cannot cancel others' queries."""
        text = f"{self.target.database_id} {bearer_token(self.access.request)} {query_id}"
        return 1 << 47 | int.from_bytes(hashlib.blake2b(text.encode(), digest_size=6).digest())


def count_long_poll(access: Access) -> None:
    """Count a request among the event streams. Raise `RejectedRequest` if they are full."""
    with rejecting(429):
        access.ticket.move_to(access.ticket.client.budget.event_streams)


def _transfer_rule(request: t.TransferRequest) -> Rule:
    if isinstance(request, CursorRequest):
        return Rules.QUERY
    if isinstance(request, t.StartExportRequest | t.ReadExportPartRequest):
        return Rules.EXPORT_FILE
    if isinstance(request, t.StartImportUploadRequest) and request.file_format != t.TransferFormat.ROWS:
        return Rules.IMPORT
    return Rules.LOAD  # the later requests of an import name only the random id that its start returned


def _restricted_to_reads(query: Query) -> Query:
    """Return a `read` token's query. Such a client cannot lift the result limits, except for a page of the feed."""
    statements = query.statements
    if tuple(one.sql for one in statements) != FEED_PAGE_QUERY_SQL or any(one.tables for one in statements):
        statements = tuple(replace(one, is_own=False) if one.is_own else one for one in statements)
    return replace(query, statements=statements, key=b"", only_reads=True)


def _validated(query: Query) -> Query:
    """Reject what raylite's client never sends. The actors trust a query's fields, and a key enters the log."""
    kind = query.kind
    if kind is Kind.READ_TRANSACTION:
        is_valid = type(query) is Query and query.mode in _READ_TRANSACTION_MODES and query.primary
        is_valid = is_valid and query.expect_read and not query.key
    elif query.replica:
        is_valid = False
    elif kind.is_read:
        is_valid = query.mode in _READ_MODES and not (query.key or query.transaction or query.step)
        is_valid = is_valid and (query.watch is None or (query.mode is Mode.RUN and not query.at))
    else:
        if kind is Kind.TRANSACTION:
            is_valid = query.mode not in (Mode.SETTLE, Mode.SCRIPT)
            needs_key = query.mode is Mode.COMMIT
        else:
            is_valid = not query.step and query.mode not in (Mode.COMMIT, Mode.ROLLBACK)
            needs_key = query.mode is not Mode.SCRIPT
        is_valid = is_valid and len(query.key) == (IDEMPOTENCY_KEY_BYTES if needs_key else 0)
        is_valid = is_valid and bool(query.key or query.transaction or not query.repeated)
    for one in query.statements:
        is_valid = is_valid and (query.mode is Mode.MANY or not one.rows)
        if one.tables:
            is_valid = is_valid and query.expect_read and "\0" not in "".join(one.tables)
    if not is_valid or not (query.statements or query.watch):
        raise ParameterError("the query's fields do not fit its mode")
    for bookmark in filter(None, (query.bookmark, query.since, query.at)):
        Bookmark.parse(bookmark)
    if query.statements:
        validate_query(query)
    return query
