"""Wraps each REST endpoint with authorization, limits on the body, the error envelope and the audit log."""

from __future__ import annotations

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

from raylite.actors.platform import log
from raylite.policies import limits
from raylite.policies.errors import Error, OutcomeUnknown
from raylite.policies.tokens import Scope
from raylite.router.http.envelope import (
    ERRORS_WITH_HTTP_RESPONSE,
    error_response,
    error_status_code_and_message,
    replace_unicode_surrogates,
)
from raylite.router.http.ports import Authorizer, authorize, identify
from raylite.router.http.reading import (
    RejectedRequest,
    bearer_token,
    normalize_database_name_or_id,
    read_body,
)

RequestHandler = Callable[[Request], Coroutine[Any, Any, Response]]

_NO_TOKEN_MESSAGE: Final = (
    "the request has no API token. Nothing was run. Send the header `Authorization: Bearer TOKEN`."
)
_ACCESS_DENIED_MESSAGE: Final = (
    "the API token is invalid, has expired, or does not permit this request. Nothing was run. "
    "Check the token with `raylite token list`."
)
_AUDIT_TEXT_REQUEST_INTERRUPTED: Final = "the request was interrupted and may or may not have taken effect"
_AUDIT_TEXT_OPERATION_STOPPED: Final = "the operation was stopped and may or may not have taken effect"
_ACCESS_DENIED_HTTP_STATUSES: Final = (401, 403)
_MAX_AUDITED_DATABASE_NAME_LENGTH: Final = 100
_MAX_AUDITED_OUTCOME_CHARACTERS: Final = 1000
_LOGGER: Final = logging.getLogger(__name__)


class AccessRule(msgspec.Struct, frozen=True):
    """The access that an endpoint requires, and how its requests are audited.

    Attributes:
        required_token_scope: The required scope. None if the endpoint calls `EndpointGuard.authorize_request` itself,
            or needs no permission.
        audit_action: The action's name in the audit log, or "" if the endpoint is not audited.
        audit_denials_only: Whether the guard audits only denied requests, because the endpoint audits the
            others.
        max_body_bytes: The limit on the request body, or 0 if the endpoint reads the body itself.
        authenticate_before_body: Whether the body is read only for a client that the authorizer knows. This is for
            an endpoint that needs the body before it can call `EndpointGuard.authorize_request`.
        alternative_scopes: Other scopes that also admit a request.
    """

    required_token_scope: Scope | None
    audit_action: str = ""
    audit_denials_only: bool = False
    max_body_bytes: int = limits.HTTP_BODY_BYTES
    authenticate_before_body: bool = False
    alternative_scopes: tuple[Scope, ...] = ()


class BufferedRequest(Request):
    """A request whose body has been read."""

    def __init__(self, scope: Connection, receive: Receive, body: bytes) -> None:
        super().__init__(scope, receive)
        self._buffered_body = body

    async def body(self) -> bytes:
        """Return the buffered request body."""
        return self._buffered_body


class EndpointGuard:
    """Authorizes and audits the requests to REST endpoints, and turns their errors into responses."""

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer

    def make_guarded_route_class(self, rule: AccessRule) -> type[APIRoute]:
        """Return a FastAPI route class that enforces `rule`."""
        respond = self._handle_and_audit

        class Guarded(APIRoute):
            def get_route_handler(self) -> RequestHandler:
                handler = super().get_route_handler()

                async def handle(request: Request) -> Response:
                    return await respond(request, rule, handler)

                return handle

        return Guarded

    async def authorize_request(
        self, request: Request, scope: Scope, database: str, *alternatives: Scope
    ) -> str:
        """Authorize a request, and return the name or id of the database to which access was granted.

        The caller must use that result instead of `database`, because a name can pass to another database.

        Args:
            request: The request, with its token.
            scope: The required scope.
            database: A name or id, or "" if the request concerns all databases.
            alternatives: Scopes to try if `scope` is denied.

        Raises:
            RejectedRequest: Access is denied.
        """
        token = bearer_token(request)
        for sufficient in (scope, *alternatives):
            leave = await authorize(self._authorizer, request, sufficient, database)
            if leave is not None:
                return leave.database
        raise (
            RejectedRequest(403, _ACCESS_DENIED_MESSAGE) if token else RejectedRequest(401, _NO_TOKEN_MESSAGE)
        )

    async def client_name_for_audit(self, request: Request) -> str:
        """Return the client's name for the audit log, or "" if its token is not known."""
        return await identify(self._authorizer, request)

    async def _handle_and_audit(
        self, request: Request, rule: AccessRule, handler: RequestHandler
    ) -> Response:
        outcome, is_denied = _AUDIT_TEXT_REQUEST_INTERRUPTED, False
        try:
            response, outcome = (
                await self._authorize_and_call_handler(request, rule, handler),
                log.AUDIT_OUTCOME_SUCCEEDED,
            )
        except ERRORS_WITH_HTTP_RESPONSE as error:
            outcome, is_denied = (
                error_status_code_and_message(error)[2],
                error_status_code_and_message(error)[0] in _ACCESS_DENIED_HTTP_STATUSES,
            )
            response = error_response(error)
        except Exception as error:
            # This is a bug in raylite. Clients retry a 500 automatically, and the request may have been a
            # write.
            _LOGGER.exception("internal error while handling an HTTP request")
            outcome = f"internal error ({type(error).__name__})"
            reason = f"the gateway had an {outcome}, and its log has the traceback"
            response = error_response(OutcomeUnknown(_database_name_for_audit(request) or "raylite", reason))
        finally:
            if rule.audit_action and (is_denied or not rule.audit_denials_only):
                _write_audit_record(
                    await self.client_name_for_audit(request),
                    rule.audit_action,
                    _database_name_for_audit(request),
                    outcome,
                )
        return response

    async def _authorize_and_call_handler(
        self, request: Request, rule: AccessRule, handler: RequestHandler
    ) -> Response:
        """Authorize the request, and only then read its body and call the handler.

        The `database` path parameter is replaced with the name or id that the authorizer returned, because
        another database may take the requested name while the body arrives.
        """
        if rule.required_token_scope is not None:
            named = request.path_params.get("database", "")
            admitted = await self.authorize_request(
                request,
                rule.required_token_scope,
                normalize_database_name_or_id(named),
                *rule.alternative_scopes,
            )
            if named:
                request.state.database, request.path_params["database"] = named, admitted
        if rule.authenticate_before_body:
            try:
                await self.authorize_request(request, Scope.READ, "")
            except RejectedRequest:
                if not await self.client_name_for_audit(request):
                    raise
        if not rule.max_body_bytes:
            return await handler(request)
        body = await read_body(request, rule.max_body_bytes)
        return await handler(BufferedRequest(request.scope, request.receive, body))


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
    named = str(getattr(request.state, "database", "") or request.path_params.get("database", ""))
    return replace_unicode_surrogates(named[:_MAX_AUDITED_DATABASE_NAME_LENGTH])
