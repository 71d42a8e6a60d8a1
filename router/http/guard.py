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
from raylite.router.http.envelope import KNOWN, failed, meaning, printable
from raylite.router.http.ports import Authorizer, authorize
from raylite.router.http.reading import Rejected, bearer, body_of, plain_name

Handler = Callable[[Request], Coroutine[Any, Any, Response]]

_NO_TOKEN: Final = (
    "the request has no API token. Nothing was run. Send the header `Authorization: Bearer TOKEN`."
)
_NO_LEAVE: Final = (
    "the API token is invalid, has expired, or does not permit this request. Nothing was run. "
    "Check the token with `raylite token list`."
)
_CUT: Final = "the request was interrupted and may or may not have taken effect"
_STOPPED: Final = "the operation was stopped and may or may not have taken effect"
_REFUSED: Final = (401, 403)
_NAMED_CHARACTERS: Final = 100
_OUTCOME_CHARACTERS: Final = 1000
_LOGGER: Final = logging.getLogger(__name__)


class Rule(msgspec.Struct, frozen=True):
    """The access that an endpoint requires, and how its requests are audited.

    Attributes:
        scope: The required scope. None if the endpoint calls `Guard.admit` itself, or needs no permission.
        audit_action: The action's name in the audit log, or "" if the endpoint is not audited.
        audit_denials_only: Whether the guard audits only denied requests, because the endpoint audits the
            others.
        max_body_bytes: The limit on the request body, or 0 if the endpoint reads the body itself.
        needs_known_client: Whether the body is read only for a client that the authorizer knows. This is for
            an endpoint that needs the body before it can call `Guard.admit`.
        alternatives: Other scopes that also admit a request.
    """

    scope: Scope | None
    act: str = ""
    refusals_only: bool = False
    most: int = limits.HTTP_BODY_BYTES
    known: bool = False
    alternatives: tuple[Scope, ...] = ()


class Whole(Request):
    """A request whose body has been read."""

    def __init__(self, scope: Connection, receive: Receive, body: bytes) -> None:
        super().__init__(scope, receive)
        self._whole = body

    async def body(self) -> bytes:
        """Return the buffered request body."""
        return self._whole


class Guard:
    """Authorizes and audits the requests to REST endpoints, and turns their errors into responses."""

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer

    def route(self, rule: Rule) -> type[APIRoute]:
        """Return a FastAPI route class that enforces `rule`."""
        answer = self._answer

        class Guarded(APIRoute):
            def get_route_handler(self) -> Handler:
                handler = super().get_route_handler()

                async def handle(request: Request) -> Response:
                    return await answer(request, rule, handler)

                return handle

        return Guarded

    async def admit(self, request: Request, scope: Scope, database: str, *alternatives: Scope) -> str:
        """Authorize a request, and return the name or id of the database that it must use from now on.

        Args:
            request: The request, with its token.
            scope: The required scope.
            database: A name or id, or "" if the request concerns all databases.
            alternatives: Scopes to try if `scope` is denied.

        Raises:
            Rejected: Access is denied.
        """
        token = bearer(request)
        for sufficient in (scope, *alternatives):
            leave = await authorize(self._authorizer, token, sufficient, database)
            if leave is not None:
                return leave.database
        raise Rejected(403, _NO_LEAVE) if token else Rejected(401, _NO_TOKEN)

    async def who(self, request: Request) -> str:
        """Return the client's name for the audit log, or "" if its token is not known."""
        return await self._authorizer.who(bearer(request))

    async def _answer(self, request: Request, rule: Rule, handler: Handler) -> Response:
        outcome, refused = _CUT, False
        try:
            response, outcome = await self._run(request, rule, handler), log.DONE
        except KNOWN as error:
            outcome, refused = meaning(error)[2], meaning(error)[0] in _REFUSED
            response = failed(error)
        except Exception as error:
            # This is a bug in raylite. Clients retry a 500 automatically, and the request may have been a
            # write.
            _LOGGER.exception("internal error while handling an HTTP request")
            outcome = f"internal error ({type(error).__name__})"
            reason = f"the gateway had an {outcome}, and its log has the traceback"
            response = failed(OutcomeUnknown(_subject(request) or "raylite", reason))
        finally:
            if rule.act and (refused or not rule.refusals_only):
                _write(await self.who(request), rule.act, _subject(request), outcome)
        return response

    async def _run(self, request: Request, rule: Rule, handler: Handler) -> Response:
        """Authorize the request, and only then read its body and call the handler.

        The handler gets the database that was authorized, because another database may take its name while
        the body arrives.
        """
        if rule.scope is not None:
            named = request.path_params.get("database", "")
            admitted = await self.admit(request, rule.scope, plain_name(named), *rule.alternatives)
            if named:
                request.state.database, request.path_params["database"] = named, admitted
        if rule.known:
            try:
                await self.admit(request, Scope.READ, "")
            except Rejected:
                if not await self.who(request):
                    raise
        if not rule.most:
            return await handler(request)
        body = await body_of(request, rule.most)
        return await handler(Whole(request.scope, request.receive, body))


@contextlib.contextmanager
def audited(who: str, act: str, database: str) -> Generator[None]:
    """Write an audit record when the block exits. This is for an action that outlives its request."""
    outcome = _STOPPED
    try:
        yield
        outcome = log.DONE
    except Error as error:
        outcome = str(error)
        raise
    finally:
        _write(who, act, database, outcome)


def _write(who: str, act: str, database: str, outcome: str) -> None:
    log.audit(log.Act(who, act, database, printable(outcome[:_OUTCOME_CHARACTERS])))


def _subject(request: Request) -> str:
    """Return the database as the request names it.

    An endpoint that takes it from the body sets `request.state`.
    """
    named = str(getattr(request.state, "database", "") or request.path_params.get("database", ""))
    return printable(named[:_NAMED_CHARACTERS])
