"""Serves raylite's own requests in a pipeline: it checks each one, and forwards it to the database's actors."""

from __future__ import annotations

import hashlib
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec
from starlette.requests import Request

from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.cursor import CursorBatch, CursorRequest
from raylite.policies.errors import DatabaseNotFound, NotAllowed, ParameterError, Unauthorized, Unreachable
from raylite.policies.features import transfer as t
from raylite.policies.hrana import extension as x
from raylite.policies.query import (
    IDEMPOTENCY_KEY_BYTES,
    RESEND_AS_WRITE_RESPONSE,
    Answer,
    Failure,
    Mode,
    Query,
    error_from_failure,
)
from raylite.policies.sql.validation import validate_query
from raylite.policies.tokens import Scope
from raylite.router.hrana.responses import encoding_cost_bytes
from raylite.router.http.guard import write_audit_record_on_exit
from raylite.router.http.ports import Authorizer, TargetDatabase, authorize, identify
from raylite.router.http.reading import bearer_token, run_in_thread_if_large

_READ_MODES: Final = (Mode.RUN, Mode.BATCH, Mode.MANY, Mode.SCRIPT)
_AUDIT_ACTIONS: Final = {
    t.StartExportRequest: "export",
    t.StartImportUploadRequest: "upload",
    t.RunImportRequest: "import",
}


@dataclass(frozen=True)
class Forwarder:
    """Forwards for one authorized HTTP request. The URL has `name`, and the authorizer returned `admitted_name`."""

    request: Request
    authorizer: Authorizer
    name: str
    admitted_name: str
    target: TargetDatabase
    may_write: bool

    async def respond(self, message: x.ExtensionRequest) -> x.ExtensionResponse | Failure:
        """Return the response, or the failure that the database's actor reported."""
        match message:
            case x.RunQuery():
                answer = await self._run_query(message)
                if isinstance(answer, Answer):
                    size = sum(encoding_cost_bytes(one.rows) for one in answer.results)
                    return await run_in_thread_if_large(partial(x.QueryResponse.from_answer, answer), size)
                return x.QueryResponse(needs_writer=True) if answer == RESEND_AS_WRITE_RESPONSE else answer
            case x.Open():
                return await self._open(message)
            case x.Transfer():
                return x.Transfer.from_message(await self._transfer(message))
            case x.Cancel():
                transport, _ = self.target.router.transport_and_route_directory()
                transport.cancel_query((await self._locate())[1], self._query_number(message.query_id))
                return message

    async def _open(self, message: x.Open) -> x.Opened:
        router = self.target.router
        settings = {name: getattr(router.config, name) for name in x.CLIENT_SETTINGS}
        primary, actors = await self._locate() if message.locate else ("", [])
        return x.Opened(router.name, self.target.database_id, router.region, settings, primary, actors)

    async def _locate(self) -> tuple[str, list[str]]:
        router = self.target.router
        route = await router.transport_and_route_directory()[1].get_route(router.name)
        self._check_database(route.database_id)
        return route.primary, route.actors_nearest_first

    async def _run_query(self, message: x.RunQuery) -> Answer | Failure:
        self._check_database(message.database_id)
        config = self.target.router.config
        max_seconds = config.max_query_seconds if self.may_write else config.query_seconds

        def decode() -> Query:
            return _validated(message.to_query(self._query_number(message.query_id), max_seconds))

        size = sum(len(one.sql) + 256 * (1 + len(one.arg_rows)) for one in message.stmts)
        query = await run_in_thread_if_large(decode, size)
        if query.at:  # the history has deleted rows, and its reads do not run in a child process
            await self._require(Scope.ADMIN, "reading an earlier state")
        if not self.may_write:
            # An earlier attempt may have had more access, so a retry must not learn that nothing was applied.
            if query.transaction or query.repeated or query.mode is Mode.SETTLE:
                raise _missing_scope(Scope.WRITE, "a transaction or a write")
            query = msgspec.structs.replace(query, key=b"", only_reads=True)
        try:
            return (await self.target.router.forward_query(query)).answer
        except NotAllowed as error:  # the client would take it for the primary's verdict on all attempts
            raise Unreachable("the gateway", "it has disconnected from raylite") from error

    async def _transfer(self, message: x.Transfer) -> t.TransferReply | None:
        request, config = message.to_message(), self.target.router.config
        if not isinstance(request, t.TransferRequest) or any(
            isinstance(one, int | float) and one < 0 for one in message.fields.values()
        ):
            raise ParameterError("the transfer request is malformed")
        with await self._audit(request):
            if isinstance(request, t.StartExportRequest | t.StartImportUploadRequest):
                self._check_database(request.database_id)
            if isinstance(request, t.StartExportRequest):  # the file's free pages have deleted rows
                await self._require(Scope.ADMIN, "exporting a whole database by URL")
            elif (
                isinstance(request, t.StartImportUploadRequest)
                and request.file_format != t.TransferFormat.ROWS
            ):
                await self._require(Scope.ADMIN, "an import or a migration")
            elif not (self.may_write or isinstance(request, CursorRequest)):
                raise _missing_scope(Scope.WRITE, "loading a table")
            if message.actor not in (await self._locate())[1]:
                raise Unreachable(message.actor, "this actor does not serve the database now")
            seconds = min(message.seconds, config.max_query_seconds + limits.TRANSFER_PART_TIMEOUT_SECONDS)
            reply = await self.target.router.send_transfer_request(message.actor, request, seconds)
        if isinstance(reply, CursorBatch) and reply.error is not None:
            raise error_from_failure(reply.error)
        return reply

    async def _audit(self, request: t.TransferRequest) -> AbstractContextManager[None]:
        if (action := _AUDIT_ACTIONS.get(type(request))) is None:
            return nullcontext()
        who = await identify(self.authorizer, self.request)
        return write_audit_record_on_exit(who, action, self.target.router.name)

    async def _require(self, scope: Scope, what: str) -> None:
        leave = await authorize(self.authorizer, self.request, scope, self.name)
        if leave is None or leave.database != self.admitted_name:
            raise _missing_scope(scope, what)

    def _check_database(self, database_id: str) -> None:
        if database_id != self.target.database_id:
            raise DatabaseNotFound(self.target.router.name, self.target.database_id)

    def _query_number(self, query_id: str) -> int:
        """Return the same number on every gateway. A client cannot choose it, and so cannot cancel others' queries."""
        text = f"{self.target.database_id} {bearer_token(self.request)} {query_id}"
        return 1 << 47 | int.from_bytes(hashlib.blake2b(text.encode(), digest_size=6).digest())


def _missing_scope(scope: Scope, what: str) -> Unauthorized:
    advice = f"Use a token from `raylite token create --scope {scope}`."
    return Unauthorized("the gateway", f"{what} requires the `{scope}` scope", advice)


def _validated(query: Query) -> Query:
    """Reject what raylite's client never sends. The actors trust a query's fields, and a key enters the log."""
    if query.expect_read or query.only_reads or query.at or query.watch:
        is_valid = query.mode in _READ_MODES and not (query.key or query.transaction or query.step)
        is_valid = is_valid and (query.watch is None or (query.mode is Mode.RUN and not query.at))
    else:
        if query.transaction:
            is_valid, needs_key = query.mode not in (Mode.SETTLE, Mode.SCRIPT), query.mode is Mode.COMMIT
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
