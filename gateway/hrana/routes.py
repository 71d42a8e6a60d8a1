"""The HTTP routes of Hrana 1, 2 and 3."""

from __future__ import annotations

import time
from collections.abc import Hashable
from contextlib import aclosing, closing, suppress
from typing import Annotated, Final, TypeVar
from urllib.parse import quote

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route, WebSocketRoute
from starlette.types import Receive, Scope, Send

from raylite.gateway.hrana.batons import OpenStream, StreamExpired, StreamTable
from raylite.gateway.hrana.forwarding import Forwarder, count_long_poll
from raylite.gateway.hrana.lone_statement import needs_stream, run_lone_statement
from raylite.gateway.hrana.responses import (
    EXTENDED_CODES,
    Json,
    Pipeline,
    encode_error,
    encode_lines,
    stream_cursor,
)
from raylite.gateway.hrana.stream import Stream
from raylite.gateway.hrana.wrong_urls import ask_for_http, ask_for_slash, refuse_websocket
from raylite.gateway.http.access import Access, Rules
from raylite.gateway.http.budget import THREAD_THRESHOLD_BYTES
from raylite.gateway.http.envelope import OUTCOME_UNKNOWN_HTTP_STATUS
from raylite.gateway.http.guard import report_internal_error
from raylite.gateway.http.ports import Authorizer, DatabaseFinder, TargetDatabase
from raylite.gateway.http.queries import BOOKMARK_HEADER
from raylite.gateway.http.reading import (
    CancelOnDisconnect,
    RejectedRequest,
    bearer_token,
    header,
    normalize_database_name_or_id,
    read_body,
    rejecting,
)
from raylite.gateway.http.requests import pause_gc, replace_lone_surrogate_escapes
from raylite.gateway.http.results import JsonResponse
from raylite.policies.session import ALWAYS_PRIMARY, FIRST_PRIMARY
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unauthorized
from raylite.protocol.hrana.errors import REJECTED_CODE
from raylite.protocol.hrana.extension import Cancel, ExtensionRequest, Open, RunQuery, Transfer
from raylite.protocol.hrana.messages import Batch, Close, Execute, RunBatch, StreamRequest
from raylite.protocol.hrana.values import json_decoder
from raylite.protocol.query import Failure, error_from_failure

BodyT = TypeVar("BodyT")


class _TransferRequest(Transfer, tag=Transfer.__struct_config__.tag):
    """Only a response has results, whose values could be any JSON."""

    results: tuple[()] = ()  # type: ignore[assignment]


class _PipelineBody(msgspec.Struct):
    requests: Annotated[
        list[StreamRequest | Open | RunQuery | Cancel | _TransferRequest],
        msgspec.Meta(max_length=limits.HRANA_STEPS),
    ]
    baton: str | None = None


class _CursorBody(msgspec.Struct):
    batch: Batch
    baton: str | None = None


_PIPELINE_DECODER: Final = json_decoder(_PipelineBody)
_CURSOR_DECODER: Final = json_decoder(_CursorBody)
_EXECUTE_DECODER: Final = json_decoder(Execute)
_BATCH_DECODER: Final = json_decoder(RunBatch)
_POST_PATHS: Final = ("v3/pipeline", "v2/pipeline", "v3/cursor", "v1/execute", "v1/batch")
_PREFIXES: Final = (
    "/db/{database}/",
    "/db/{database}//",
    "/db/{database}/{option}/",
    "/db/{database}/{option}//",
)
"""Some drivers need a slash at the end of the URL, and others add a second one to it."""
_CURSOR_HEADERS: Final = [(b"content-type", b"application/x-ndjson"), (b"x-accel-buffering", b"no")]
_BOOKMARK_HEADER: Final = BOOKMARK_HEADER.encode()
_SNAPSHOT_HEADER: Final = b"x-raylite-snapshot"
_CLOSED: Final[Json] = {"type": "ok", "response": {"type": "close"}}


class HranaRoutes:
    """An ASGI application with the routes below `/db/NAME`. It belongs to one event loop."""

    def __init__(self, databases: DatabaseFinder, authorizer: Authorizer, advertised_url: str = "") -> None:
        self._advertised_url = advertised_url.rstrip("/")
        self._databases = databases
        self._authorizer = authorizer
        self._streams = StreamTable()

    def routes(self) -> list[Route]:
        """Return the routes that run SQL, the busiest first."""
        return [Route(prefix + path, self, methods=["POST"]) for prefix in _PREFIXES for path in _POST_PATHS]

    def other_routes(self) -> list[BaseRoute]:
        """Return the routes that need no token."""
        return [
            *(Route(prefix + version, _confirm_version) for prefix in _PREFIXES for version in ("v2", "v3")),
            *(Route(f"/db/{path}", ask_for_slash, methods=["POST"]) for path in _POST_PATHS),
            *(Route(path, ask_for_http) for path in ("/db/{database}", "/db/{database}/")),
            WebSocketRoute("/{path:path}", refuse_websocket),
        ]

    def close(self) -> None:
        """Close the streams, and roll back their transactions."""
        self._streams.close()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a pipeline, a cursor, or a request of Hrana 1."""
        request = Request(scope, receive)
        try:
            access, target = await self._authorize(request)
            match scope["path"].rpartition("/")[2]:
                case "pipeline":
                    response = await self._run_pipeline(
                        access, target, await _read(access, _PIPELINE_DECODER)
                    )
                case "execute":
                    response = await self._run_alone(access, target, await _read(access, _EXECUTE_DECODER))
                case "batch":
                    response = await self._run_alone(access, target, await _read(access, _BATCH_DECODER))
                case _:
                    await self._send_cursor(access, target, await _read(access, _CURSOR_DECODER), send)
                    return
        except Exception as error:  # noqa: BLE001 - an unexpected one is logged
            response = JsonResponse(*error_body_and_status(request, error))
        await response(scope, receive, send)

    async def _authorize(self, request: Request) -> tuple[Access, TargetDatabase]:
        if request.path_params.get("option", EXTENDED_CODES) != EXTENDED_CODES:
            raise RejectedRequest(404, f"the URL must end with /db/NAME/ or /db/NAME/{EXTENDED_CODES}/")
        access = Access(
            request, self._authorizer, normalize_database_name_or_id(request.path_params["database"])
        )
        return access, await authorize_query(access, self._databases)

    def _base_url(self, request: Request) -> str | None:
        """Return the URL that reaches only this gateway, at which the client continues its stream."""
        if not self._advertised_url:
            return None
        url = f"{self._advertised_url}/db/{quote(request.path_params['database'])}/"
        return f"{url}{option}/" if (option := request.path_params.get("option")) else url

    def _new_stream(self, access: Access, target: TargetDatabase, default: str = FIRST_PRIMARY) -> Stream:
        where = header(access.request, _SNAPSHOT_HEADER) or "primary"
        if where not in ("primary", "anywhere"):
            raise RejectedRequest(400, "x-raylite-snapshot must be `primary` or `anywhere`. Nothing was run.")
        return Stream(
            target, _constraint(access, default), may_write=access.may_write, anywhere=where == "anywhere"
        )

    def _open_stream(self, access: Access, target: TargetDatabase, baton: str | None) -> OpenStream:
        if baton is not None:
            return self._streams.redeem(baton, _owner(access, target))
        # This stream outlives its request, so a replica could miss a write from before a later one.
        return self._streams.add(
            self._new_stream(access, target, ALWAYS_PRIMARY), access.ticket.client, _owner(access, target)
        )

    async def _run_and_close(
        self, access: Access, target: TargetDatabase, requests: list[StreamRequest]
    ) -> tuple[list[Json], Stream]:
        """Run a stream that ends with its first HTTP request, and so needs no baton."""
        with closing(self._new_stream(access, target)) as stream, CancelOnDisconnect(access.request):
            return await Pipeline(stream, access).run(requests), stream

    async def _run_pipeline(self, access: Access, target: TargetDatabase, body: _PipelineBody) -> Response:
        if body.baton is None and len(body.requests) == 2 and isinstance(body.requests[1], Close):
            first = body.requests[0]
            if isinstance(first, Execute) and not needs_stream(first.stmt):
                with CancelOnDisconnect(access.request):
                    result, bookmark = await run_lone_statement(
                        access, target, first.stmt, _constraint(access)
                    )
                return _with_bookmark(_last_response([result, _CLOSED]), bookmark)
            if isinstance(first, Open):
                target = await target_of_lookup(access, self._databases, target, first)
            if isinstance(first, ExtensionRequest):
                return _last_response([await _forward(access, target, first), _CLOSED])
        requests = [one for one in body.requests if not isinstance(one, ExtensionRequest)]
        if len(requests) < len(body.requests):
            raise RejectedRequest(400, "a `raylite_` request must be alone in its stream. Nothing was run.")
        if body.baton is None and requests and isinstance(requests[-1], Close):
            results, stream = await self._run_and_close(access, target, requests)
            return _with_bookmark(_last_response(results), stream.bookmark)
        entry = self._open_stream(access, target, body.baton)
        async with self._streams.use(entry):
            with CancelOnDisconnect(access.request):
                results = await Pipeline(entry.stream, access).run(requests)
            baton = None if entry.stream.is_closed else entry.baton
            base_url = self._base_url(access.request) if baton else None
            response = JsonResponse({"baton": baton, "base_url": base_url, "results": results})
        return _with_bookmark(response, entry.stream.bookmark)

    async def _run_alone(
        self, access: Access, target: TargetDatabase, request: Execute | RunBatch
    ) -> Response:
        """Run a request of Hrana 1, which has a stream to itself."""
        (result, _), stream = await self._run_and_close(access, target, [request, Close()])
        # No status is 5xx, because a proxy might then repeat a write.
        response = (
            JsonResponse(result["error"], 400) if "error" in result else JsonResponse(result["response"])
        )
        return _with_bookmark(response, stream.bookmark)

    async def _send_cursor(
        self, access: Access, target: TargetDatabase, body: _CursorBody, send: Send
    ) -> None:
        entry = self._open_stream(access, target, body.baton)
        baton = entry.baton
        tail = bytearray()

        async def send_entries(head: bytes) -> None:
            await send({"type": "http.response.start", "status": 200, "headers": _CURSOR_HEADERS.copy()})
            await send({"type": "http.response.body", "body": head, "more_body": True})
            async with aclosing(stream_cursor(entry.stream, body.batch.steps, access, tail)) as entries:
                async for lines in entries:
                    await send({"type": "http.response.body", "body": lines, "more_body": True})

        async with self._streams.use(entry):
            head = encode_lines([{"baton": baton, "base_url": self._base_url(access.request)}])
            try:
                # A driver disconnects to skip rows, and then continues the stream.
                with suppress(RejectedRequest), CancelOnDisconnect(access.request):
                    await send_entries(head)
            except Exception as error:  # noqa: BLE001 - the status is already sent
                entry.stream.close()
                tail += encode_lines([{"type": "error", "error": _internal_error(access.request, error)}])
        await send({"type": "http.response.body", "body": bytes(tail)})


async def authorize_query(access: Access, databases: DatabaseFinder) -> TargetDatabase:
    """Return the database that a request may query. Raise `Unauthorized`, or the error of the lookup."""
    if not await access.permits(Rules.QUERY):
        raise Unauthorized(
            "the gateway",
            "the token is missing or invalid, or does not permit access to this database",
            "Use a token from `raylite token create --url URL`. raylite's own client reads it from RAYLITE_TOKEN.",
        )
    return await access.find_target(databases)


async def target_of_lookup(
    access: Access, databases: DatabaseFinder, target: TargetDatabase, lookup: Open
) -> TargetDatabase:
    """Find the database again. A client keeps its id, or creates it, so an earlier request's lookup will not do."""
    if lookup.primary_region:
        return target
    return await access.find_target(databases, time.monotonic() - access.arrived_at)


def max_body_bytes(access: Access) -> int:
    """Return the size limit of a request that may query its database."""
    return limits.HRANA_BODY_BYTES if access.may_write else limits.HTTP_BODY_BYTES


def error_body_and_status(request: Request, error: Exception) -> tuple[Json, int]:
    """Describe an error that ends a whole request. Log it if it is a bug."""
    if isinstance(error, RejectedRequest):
        code = "STREAM_EXPIRED" if isinstance(error, StreamExpired) else REJECTED_CODE
        return {"message": error.error_message, "code": code}, error.http_status
    if isinstance(error, Error):
        return encode_error(error), error.http_status
    return _internal_error(request, error), OUTCOME_UNKNOWN_HTTP_STATUS


def malformed_body_error(error: Exception) -> RejectedRequest:
    """Return the rejection for a decoder's error."""
    return RejectedRequest(400, f"invalid request body: {str(error)[:500]}. Nothing was run.")


def _owner(access: Access, target: TargetDatabase) -> Hashable:
    return target.database_id, bearer_token(access.request), access.ticket.who, access.may_write


def _constraint(access: Access, default: str = FIRST_PRIMARY) -> str:
    return header(access.request, _BOOKMARK_HEADER) or default


def _internal_error(request: Request, error: Exception) -> Json:
    """Omit raylite's details. Its own client then treats the response as lost, and resolves the outcome."""
    return {"message": str(report_internal_error(request, error)), "code": "OUTCOME_UNKNOWN"}


def _last_response(results: list[Json]) -> Response:
    return JsonResponse({"baton": None, "base_url": None, "results": results})


def _with_bookmark(response: Response, bookmark: str) -> Response:
    if bookmark:
        response.raw_headers.append((_BOOKMARK_HEADER, bookmark.encode()))
    return response


async def _forward(access: Access, target: TargetDatabase, message: ExtensionRequest) -> Json:
    """Forward a request. A disconnect does not cancel it, because the client retries under the same query id."""
    if isinstance(message, RunQuery) and message.watch is not None:
        count_long_poll(access)
    try:
        response = await Forwarder(access, target).respond(message)
    except Error as error:
        return {"type": "error", "error": encode_error(error)}
    if isinstance(response, Failure):
        return {"type": "error", "error": encode_error(error_from_failure(response), response.bookmark)}
    return {"type": "ok", "response": response}


async def _read(access: Access, decoder: msgspec.json.Decoder[BodyT]) -> BodyT:
    body = await read_body(access.request, max_body_bytes(access), has_typed_values=True)

    def decode_large() -> BodyT:
        with pause_gc():
            return decoder.decode(replace_lone_surrogate_escapes(body))

    await access.check_again()
    try:
        if len(body) <= THREAD_THRESHOLD_BYTES:
            return decoder.decode(replace_lone_surrogate_escapes(body))
        with rejecting(503):
            return await access.ticket.client.run_on_thread(decode_large)
    except (ValueError, RecursionError) as error:
        raise malformed_body_error(error) from error


async def _confirm_version(_: Request) -> Response:
    return Response()
