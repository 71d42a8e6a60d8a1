"""The HTTP protocol of a Cloudflare Worker's D1 database binding in workerd, served under `/d1/{name or id}`.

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
from raylite.router.http.error_text import InvalidQueryRequest, query_error_text
from raylite.router.http.ports import Authorizer, DatabaseFinder, TargetDatabase, authorize_query
from raylite.router.http.reading import (
    RejectedRequest,
    cancel_on_disconnect,
    read_body,
    run_in_thread_if_large,
)
from raylite.router.http.request_session import (
    HttpRequestDatabaseSession,
    d1_error_response_body,
    estimate_response_bytes,
    format_d1_results,
)
from raylite.router.http.requests import decode_query_request_body

SESSION_BOOKMARK_HEADER: Final = "x-cf-d1-session-commit-token"
DATABASE_ID_HEADER: Final = "x-d1-database-id"
_D1_BINDING_ACTIONS: Final = ("query", "execute", "dump")
_MINIFLARE_URL_HEADER: Final = "mf-url"
_MINIFLARE_HEADER_PREFIX: Final = "mf-header-"
_DUMP_UNSUPPORTED_MESSAGE: Final = "dump() is not supported. Nothing was run. Use `raylite export` instead."
_ACCESS_DENIED_MESSAGE: Final = (
    "the API token is missing, is invalid, or does not permit access to this database. Nothing was run. "
    "Send a valid token in the header `Authorization: Bearer TOKEN`."
)


class D1BindingRequest(msgspec.Struct, frozen=True):
    """The parsed path and headers of a request from a Cloudflare Worker's D1 database binding.

    Attributes:
        url_path_action: The last segment of the path.
        results_format: The `resultsFormat` parameter of the URL.
        session_bookmark: The value of the session header, or None if the request has no session.
    """

    url_path_action: str
    results_format: str
    session_bookmark: str | None


class D1BindingRoutes:
    """An ASGI application with the routes that a Cloudflare Worker's D1 database binding calls."""

    def __init__(self, databases: DatabaseFinder, authorizer: Authorizer) -> None:
        self._database_finder, self._authorizer = databases, authorizer

    def routes(self) -> list[Route]:
        """Return the routes, each of which has this object as its handler."""
        paths = (
            "/d1/{database}/{action}",
            "/d1/{database}",
            *[f"/{action}" for action in _D1_BINDING_ACTIONS],
        )
        return [Route(path, self, methods=["POST"]) for path in paths]

    async def __call__(self, scope: Connection, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        response = await self._handle_request(Request(scope, receive, send))
        await response(scope, receive, send)

    async def _handle_request(self, request: Request) -> Response:
        try:
            call = parse_d1_binding_request(request)
            target, may_write = await self._authorize_and_find_database(request)
            body = await read_body(request)
            return await self._run_statements(request, call, target, body, may_write=may_write)
        except RejectedRequest as rejected:
            return _json_response(d1_error_response_body(rejected.error_message), rejected.http_status)

    async def _authorize_and_find_database(self, request: Request) -> tuple[TargetDatabase, bool]:
        """Return the request's database, and whether the client may write to it."""
        name = request.path_params.get("database") or request.headers.get(DATABASE_ID_HEADER, "")
        try:
            leave, may_write = await authorize_query(self._authorizer, request, name)
            if leave is None:
                raise RejectedRequest(401, _ACCESS_DENIED_MESSAGE)
            return await self._database_finder.find_query_target(leave.database), may_write
        except (DatabaseNotFound, InvalidName) as error:
            raise RejectedRequest(404, str(error)) from error
        except Error as error:
            raise RejectedRequest(error.http_status, str(error)) from error

    async def _run_statements(
        self,
        request: Request,
        call: D1BindingRequest,
        target: TargetDatabase,
        body: bytes,
        *,
        may_write: bool,
    ) -> Response:
        if call.url_path_action == "dump":
            return _json_response(d1_error_response_body(_DUMP_UNSUPPORTED_MESSAGE), 501)
        try:
            groups, is_array = await run_in_thread_if_large(
                partial(decode_query_request_body, body), len(body)
            )
            request_session = HttpRequestDatabaseSession(target, call.session_bookmark, may_write=may_write)
        except InvalidQueryRequest as refused:
            return _json_response(d1_error_response_body(str(refused)))
        except Error as error:
            return _json_response(d1_error_response_body(query_error_text(error)))
        try:
            asked = await cancel_on_disconnect(request, request_session.run(groups))
        except Error as error:
            return _json_response(
                d1_error_response_body(query_error_text(error)), token=request_session.bookmark
            )
        token = request_session.bookmark

        def answer() -> Response:
            results = format_d1_results(asked, groups, call.results_format)
            return _json_response(results if is_array else results[0], token=token)

        return await run_in_thread_if_large(answer, estimate_response_bytes(asked))


def parse_d1_binding_request(request: Request) -> D1BindingRequest:
    """Parse a request's path and headers. Raises `RejectedRequest` if they are invalid.

    miniflare sends the URL in a header, and adds a prefix to the names of the other headers.
    """
    miniflare_url = request.headers.get(_MINIFLARE_URL_HEADER)
    path, parameters = request.scope["path"], request.scope["query_string"].decode("latin-1")
    if miniflare_url is not None:
        try:
            path, parameters = urlsplit(miniflare_url)[2:4]
        except ValueError as error:
            raise RejectedRequest(
                400, f"the MF-URL header is not a valid URL: {error}. Nothing was run."
            ) from error
    action = path.rpartition("/")[2]
    if action not in _D1_BINDING_ACTIONS:
        raise RejectedRequest(
            404, f"unknown action {action!r}. Nothing was run. End the path with /query or /execute."
        )
    token = request.headers.get(
        SESSION_BOOKMARK_HEADER
        if miniflare_url is None
        else _MINIFLARE_HEADER_PREFIX + SESSION_BOOKMARK_HEADER
    )
    return D1BindingRequest(action, parse_qs(parameters).get("resultsFormat", [""])[0], token)


def _json_response(content: object, status: int = 200, token: str = "") -> Response:
    headers = {SESSION_BOOKMARK_HEADER: token} if token else {}
    return Response(msgspec.json.encode(content), status, headers, "application/json")
