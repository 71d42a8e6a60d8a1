"""Wraps each REST endpoint with authorization, limits on the body, the error envelope and the audit log."""

from __future__ import annotations

import codecs
import contextlib
import logging
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final

import msgspec
from fastapi.routing import APIRoute
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive
from starlette.types import Scope as Connection

from raylite.gateway.http.access import Access, Rules
from raylite.gateway.http.budget import ticket_of
from raylite.gateway.http.envelope import (
    ERRORS_WITH_HTTP_RESPONSE,
    error_response,
    error_status_code_and_message,
    replace_unicode_surrogates,
)
from raylite.gateway.http.ports import Authorizer, DatabaseManager
from raylite.gateway.http.reading import (
    RejectedRequest,
    bearer_token,
    normalize_database_name_or_id,
    read_body,
)
from raylite.gateway.http.requests import pause_gc, replace_lone_surrogate_escapes
from raylite.protocol import operations as ops
from raylite.protocol.errors import DatabaseNotFound, Error, OutcomeUnknown
from raylite.protocol.tokens import Rule
from raylite.runtime.platform import log

RequestHandler = Callable[[Request], Coroutine[Any, Any, Response]]

_NO_TOKEN_MESSAGE: Final = (
    "the request has no API token. Nothing was run. Send the header `Authorization: Bearer TOKEN`."
)
_ACCESS_DENIED_MESSAGE: Final = (
    "the API token is invalid, has expired, or does not permit this request. Nothing was run. "
    "Check the token with `raylite token list --url URL`."
)
_AUDIT_TEXT_REQUEST_INTERRUPTED: Final = "the request was interrupted and may or may not have taken effect"
_AUDIT_TEXT_OPERATION_STOPPED: Final = "the operation was stopped and may or may not have taken effect"
_ACCESS_DENIED_HTTP_STATUSES: Final = (401, 403)
_MAX_AUDITED_DATABASE_NAME_LENGTH: Final = 100
_MAX_AUDITED_OUTCOME_CHARACTERS: Final = 1000
_AUDITED_BY_THEIR_JOBS: Final = (Rules.EXPORT_SQL, Rules.IMPORT)
"""The operations that take several requests. The guard audits only those that it denies."""
_ACCESS_KEY: Final = "raylite.access"
_LARGE_BODY_BYTES: Final = 1 << 20
_DECODER: Final = msgspec.json.Decoder(float_hook=float)
_LOGGER: Final = logging.getLogger(__name__)


class BufferedRequest(Request):
    """A request whose body has been read."""

    def __init__(self, scope: Connection, receive: Receive, body: bytes) -> None:
        super().__init__(scope, receive)
        self._buffered_body = body

    async def body(self) -> bytes:
        return self._buffered_body

    async def json(self) -> Any:
        """Decode the body. Python's decoder accepts more, such as `Infinity`, but is too slow for a large body."""
        body = self._buffered_body
        if len(body) <= _LARGE_BODY_BYTES:
            return await super().json()

        def decode() -> Any:
            with pause_gc():
                return _DECODER.decode(replace_lone_surrogate_escapes(body.removeprefix(codecs.BOM_UTF8)))

        return await ticket_of(self.scope).client.run(decode, len(body))


class EndpointGuard:
    """Authorizes and audits the requests to REST endpoints, and turns their errors into responses."""

    def __init__(self, authorizer: Authorizer, manager: DatabaseManager) -> None:
        self._authorizer = authorizer
        self._manager = manager

    def make_guarded_route_class(self, rule: Rule, max_body_bytes: int) -> type[APIRoute]:
        """Return a FastAPI route class that enforces a rule.

        With 0 for `max_body_bytes`, the endpoint reads the body itself.
        """
        respond = self._handle_and_audit

        class Guarded(APIRoute):
            def get_route_handler(self) -> RequestHandler:
                handler = super().get_route_handler()

                async def handle(request: Request) -> Response:
                    return await respond(request, rule, max_body_bytes, handler)

                return handle

        return Guarded

    async def admit(self, request: Request, rule: Rule, database: str) -> Access:
        """Return a request's access to the database with this name or id. Raise `RejectedRequest` if it has none."""
        access = Access(request, self._authorizer, database)
        if await access.permits(rule):
            return access
        raise access_denied(request)

    async def _handle_and_audit(
        self, request: Request, rule: Rule, max_body_bytes: int, handler: RequestHandler
    ) -> Response:
        outcome = _AUDIT_TEXT_REQUEST_INTERRUPTED
        is_denied = False
        try:
            response = await self._authorize_and_call_handler(request, rule, max_body_bytes, handler)
            outcome = log.AUDIT_OUTCOME_SUCCEEDED
        except ERRORS_WITH_HTTP_RESPONSE as error:
            status, _, outcome = error_status_code_and_message(error)
            is_denied = status in _ACCESS_DENIED_HTTP_STATUSES
            response = error_response(error)
        except Exception as error:  # noqa: BLE001 - logged
            outcome = f"internal error ({type(error).__name__})"
            response = error_response(report_internal_error(request, error))
        finally:
            if (action := rule.audit) and (is_denied or rule not in _AUDITED_BY_THEIR_JOBS):
                _write_audit_record(
                    ticket_of(request.scope).who, action, _database_name_for_audit(request), outcome
                )
        return response

    async def _authorize_and_call_handler(
        self, request: Request, rule: Rule, max_body_bytes: int, handler: RequestHandler
    ) -> Response:
        """Authorize the request, and only then read its body and call the handler.

        The `database` path parameter is replaced with the name or id that the authorizer returned, because
        another database may take the requested name while the body arrives. If the request says which id it expects,
        the parameter becomes that id.
        """
        if rule is Rules.ANALYTICS and not ticket_of(request.scope).who:
            rule = ops.ListDatabases.rule  # the body of a stranger is not read
        named = request.path_params.get("database", "")
        access = request.scope[_ACCESS_KEY] = await self.admit(
            request, rule, normalize_database_name_or_id(named) or request.path_params.get("pattern", "")
        )
        if named:
            request.state.database = named
            request.path_params["database"] = access.database
            # The registry compares the id of an erasure, because that database may be deleted.
            if (expected := expected_database_id(request)) and rule is not ops.EraseDatabase.rule:
                entry = await self._manager.lookup(normalize_database_name_or_id(access.database))
                if entry.database_id != expected:
                    raise DatabaseNotFound(named, entry.database_id)
                request.path_params["database"] = expected
        if not max_body_bytes:
            return await handler(request)
        body = await read_body(request, max_body_bytes)
        await access.check_again()
        return await handler(BufferedRequest(request.scope, request.receive, body))


def report_internal_error(request: Request, error: Exception) -> OutcomeUnknown:
    """Log a bug in raylite, and return the error for the client.

    The response must not have status 500. Clients and proxies retry that, and the request may have been a write.
    """
    _LOGGER.error("internal error while handling an HTTP request", exc_info=error)
    reason = f"the gateway had an internal error ({type(error).__name__}), and its log has the traceback"
    return OutcomeUnknown(_database_name_for_audit(request) or "raylite", reason)


def expected_database_id(request: Request) -> str:
    """Return the id that the request's database must have, or "" if the request accepts any."""
    return normalize_database_name_or_id(request.query_params.get(ops.EXPECTED_ID_PARAMETER, ""))


def access_denied(request: Request) -> RejectedRequest:
    """Return the error for a request that its token, if it has one, does not permit."""
    if bearer_token(request):
        return RejectedRequest(403, _ACCESS_DENIED_MESSAGE)
    return RejectedRequest(401, _NO_TOKEN_MESSAGE)


def access_of(request: Request) -> Access:
    """Return the access with which `EndpointGuard` has admitted a request."""
    access: Access = request.scope[_ACCESS_KEY]
    return access


@contextlib.contextmanager
def write_audit_record_on_exit(who: str, audit_action: str, database: str) -> Generator[None]:
    """Write an audit record with the block's success or error when the block exits.

    Use this for an action that outlives its HTTP request, such as an import.
    """
    outcome = _AUDIT_TEXT_OPERATION_STOPPED
    try:
        yield
        outcome = log.AUDIT_OUTCOME_SUCCEEDED
    except Error as error:
        outcome = str(error)
        raise
    finally:
        _write_audit_record(who, audit_action, database, outcome)


def _write_audit_record(who: str, audit_action: str, database: str, outcome: str) -> None:
    log.write_audit_record(
        log.AuditRecord(
            who, audit_action, database, replace_unicode_surrogates(outcome[:_MAX_AUDITED_OUTCOME_CHARACTERS])
        )
    )


def _database_name_for_audit(request: Request) -> str:
    """Return the database name or id for the audit log, as the client wrote it.

    It comes from the URL, or from `request.state.database` if the endpoint reads the name from the body.
    """
    in_path = request.path_params.get("database") or request.path_params.get("pattern", "")
    named = str(getattr(request.state, "database", "") or in_path)
    return replace_unicode_surrogates(named[:_MAX_AUDITED_DATABASE_NAME_LENGTH])
