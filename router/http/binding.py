"""The protocol between workerd's D1 binding and its service, served under `/d1/{name or id}`.

miniflare's framing of the protocol is supported too. workerd can add headers to a binding's requests but
cannot change their path, so a header can also name the database.

A failed statement gets status 200 and a single JSON object, because that is what the binding reads. A request
that fails earlier gets 401 without permission, 404 for an unknown database or path, 408 for a slow body, or
413 for a large one.
"""

from __future__ import annotations

from functools import partial
from typing import Final
from urllib.parse import parse_qs, urlsplit

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Send
from starlette.types import Scope as Connection

from raylite.policies.errors import DatabaseNotFound, Error, InvalidName
from raylite.router.http.conversation import Conversation, entries, failure, weight
from raylite.router.http.counts import Counts
from raylite.router.http.error_text import Refused, query_error_text
from raylite.router.http.ports import Authorizer, Databases, Target, leave_to_query
from raylite.router.http.reading import Rejected, aside, bearer, body_of, unless_left
from raylite.router.http.requests import decoded

TOKEN: Final = "x-cf-d1-session-commit-token"
DATABASE: Final = "x-d1-database-id"
_ACTIONS: Final = ("query", "execute", "dump")
_FRAMED: Final = "mf-url"
_FRAMED_HEADER: Final = "mf-header-"
_DUMP: Final = "dump() is not supported. Nothing was run. Use `raylite export` instead."
_DENIED: Final = (
    "the API token is missing, is invalid, or does not permit access to this database. Nothing was run. "
    "Send a valid token in the header `Authorization: Bearer TOKEN`."
)


class Call(msgspec.Struct, frozen=True):
    """What a binding's request asks for.

    Attributes:
        action: The last segment of the path.
        results_format: The `resultsFormat` parameter of the URL.
        token: The value of the session header, or None if the request has no session.
    """

    action: str
    form: str
    token: str | None


class Binding:
    """The routes of the D1 binding's protocol, as an ASGI application."""

    def __init__(self, databases: Databases, authorizer: Authorizer, counts: Counts) -> None:
        self._databases, self._authorizer, self._counts = databases, authorizer, counts

    def routes(self) -> list[Route]:
        """Return the routes, each of which has this object as its handler."""
        paths = ("/d1/{database}/{action}", "/d1/{database}", *[f"/{action}" for action in _ACTIONS])
        return [Route(path, self, methods=["POST"]) for path in paths]

    async def __call__(self, scope: Connection, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        response = await self._serve(Request(scope, receive, send))
        await response(scope, receive, send)

    async def _serve(self, request: Request) -> Response:
        try:
            call = call_of(request)
            target, may_write = await self._target(request)
            body = await body_of(request)
            return await self._answer(request, call, target, body, may_write=may_write)
        except Rejected as rejected:
            return _json(failure(rejected.text), rejected.status)

    async def _target(self, request: Request) -> tuple[Target, bool]:
        """Return the request's database, and whether the client may write to it."""
        name = request.path_params.get("database") or request.headers.get(DATABASE, "")
        try:
            leave, may_write = await leave_to_query(self._authorizer, bearer(request), name)
            if leave is None:
                raise Rejected(401, _DENIED)
            return await self._databases.find(leave.database), may_write
        except (DatabaseNotFound, InvalidName) as error:
            raise Rejected(404, str(error)) from error
        except Error as error:
            raise Rejected(error.http_status, str(error)) from error

    async def _answer(
        self, request: Request, call: Call, target: Target, body: bytes, *, may_write: bool
    ) -> Response:
        if call.action == "dump":
            return _json(failure(_DUMP), 501)
        try:
            groups, several = await aside(partial(decoded, body), len(body))
            conversation = Conversation(target, call.token, may_write=may_write)
        except Refused as refused:
            return _json(failure(str(refused)))
        except Error as error:
            return _json(failure(query_error_text(error)))
        try:
            asked = await unless_left(request, conversation.ask(groups))
        except Error as error:
            return _json(failure(query_error_text(error)), token=conversation.bookmark)
        statements = [statement for group in groups for statement in group.statements]
        self._counts.add(target.database_id, statements, asked.answer.results)
        token = conversation.bookmark

        def answer() -> Response:
            found = entries(asked, groups, call.form)
            return _json(found if several else found[0], token=token)

        return await aside(answer, weight(asked))


def call_of(request: Request) -> Call:
    """Parse a request's path and headers. Raises `Rejected` if they are invalid.

    miniflare sends the URL in a header, and adds a prefix to the names of the other headers.
    """
    framed = request.headers.get(_FRAMED)
    path, parameters = request.scope["path"], request.scope["query_string"].decode("latin-1")
    if framed is not None:
        try:
            path, parameters = urlsplit(framed)[2:4]
        except ValueError as error:
            raise Rejected(400, f"the MF-URL header is not a valid URL: {error}. Nothing was run.") from error
    action = path.rpartition("/")[2]
    if action not in _ACTIONS:
        raise Rejected(
            404, f"unknown action {action!r}. Nothing was run. End the path with /query or /execute."
        )
    token = request.headers.get(TOKEN if framed is None else _FRAMED_HEADER + TOKEN)
    return Call(action, parse_qs(parameters).get("resultsFormat", [""])[0], token)


def _json(content: object, status: int = 200, token: str = "") -> Response:
    headers = {TOKEN: token} if token else {}
    return Response(msgspec.json.encode(content), status, headers, "application/json")
