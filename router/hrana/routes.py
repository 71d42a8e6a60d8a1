"""The HTTP routes of Hrana 2 and 3."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, nullcontext, suppress
from typing import Annotated, Final, TypeVar

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from raylite.policies import limits
from raylite.policies.errors import Error, Unauthorized
from raylite.policies.hrana.errors import REJECTED_CODE
from raylite.policies.hrana.extension import ExtensionRequest, RunQuery
from raylite.policies.hrana.messages import Batch, Close, StreamRequest
from raylite.policies.hrana.values import json_decoder
from raylite.policies.query import Failure, error_from_failure
from raylite.policies.session import FIRST_PRIMARY
from raylite.router.hrana.batons import OpenStream, StreamExpired, StreamTable
from raylite.router.hrana.forwarding import Forwarder
from raylite.router.hrana.responses import (
    Json,
    ResponseBudget,
    encode_error,
    encode_lines,
    respond,
    stream_cursor,
)
from raylite.router.hrana.stream import Stream
from raylite.router.http.event_stream import OpenEventStreams
from raylite.router.http.gate import release_request_slot
from raylite.router.http.leftover_pragmas import LeftoverPragmas, Owner, SchemaPragmas
from raylite.router.http.ports import Authorizer, DatabaseFinder, authorize_query, identify
from raylite.router.http.queries import BOOKMARK_HEADER
from raylite.router.http.reading import (
    RejectedRequest,
    bearer_token,
    cancel_on_disconnect,
    client_key_for_limits,
    normalize_database_name_or_id,
    read_body,
    run_in_thread_if_large,
)
from raylite.router.http.requests import pause_gc, replace_lone_surrogate_escapes

BodyT = TypeVar("BodyT")


class _PipelineBody(msgspec.Struct):
    requests: Annotated[list[StreamRequest | ExtensionRequest], msgspec.Meta(max_length=limits.HRANA_STEPS)]
    baton: str | None = None


class _CursorBody(msgspec.Struct):
    batch: Batch
    baton: str | None = None


_PIPELINE_DECODER: Final = json_decoder(_PipelineBody)
_CURSOR_DECODER: Final = json_decoder(_CursorBody)
_CURSOR_HEADERS: Final = [(b"content-type", b"application/x-ndjson"), (b"x-accel-buffering", b"no")]
_CLOSED: Final[Json] = {"type": "ok", "response": {"type": "close"}}


class HranaRoutes:
    """An ASGI application with the routes below `/db/NAME`. It belongs to one event loop."""

    def __init__(self, databases: DatabaseFinder, authorizer: Authorizer) -> None:
        self._databases, self._authorizer = databases, authorizer
        self._streams, self._long_polls = StreamTable(), OpenEventStreams(lambda: False)
        self._leftover_pragmas = LeftoverPragmas()

    def routes(self) -> list[Route]:
        """Return the routes, the busiest first."""
        posts = ("v3/pipeline", "v2/pipeline", "v3/cursor")
        return [
            *(Route(f"/db/{{database}}/{path}", self, methods=["POST"]) for path in posts),
            *(Route(f"/db/{{database}}/{version}", _confirm_version) for version in ("v2", "v3")),
            # Some drivers need a slash at the end of the URL, and others add a second one to it.
            *(Route(f"/db/{{database}}//{path}", self, methods=["POST"]) for path in posts),
            *(Route(f"/db/{path}", _ask_for_slash, methods=["POST"]) for path in posts),
        ]

    def close(self) -> None:
        """Close the streams, and roll back their transactions."""
        self._streams.close()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a pipeline or a cursor."""
        request = Request(scope, receive)
        try:
            access = await self._authorize(request)
            if scope["path"].endswith("/cursor"):
                await self._send_cursor(access, await _read(access, _CURSOR_DECODER), send)
                return
            response = await self._run_pipeline(access, await _read(access, _PIPELINE_DECODER))
        except RejectedRequest as error:
            code = "STREAM_EXPIRED" if isinstance(error, StreamExpired) else REJECTED_CODE
            response = _json_response({"message": error.error_message, "code": code}, error.http_status)
        except Error as error:
            response = _json_response(encode_error(error), error.http_status)
        await response(scope, receive, send)

    async def _authorize(self, request: Request) -> Forwarder:
        name = normalize_database_name_or_id(request.path_params["database"])
        leave, may_write = await authorize_query(self._authorizer, request, name)
        if leave is None:
            raise Unauthorized(
                "the gateway",
                "the token is missing or invalid, or does not permit access to this database",
                "Use a token from `raylite token create`. raylite's own client reads it from RAYLITE_TOKEN.",
            )
        target = await self._databases.find_query_target(leave.database)
        return Forwarder(request, self._authorizer, name, leave.database, target, may_write)

    async def _open_stream(self, access: Forwarder, baton: str | None) -> OpenStream:
        request, who = access.request, await identify(self._authorizer, access.request)
        owner = Owner(access.target.database_id, (bearer_token(request), who), access.may_write)
        if baton is not None:
            return self._streams.redeem(baton, owner)
        constraint = request.headers.get(BOOKMARK_HEADER) or FIRST_PRIMARY
        pragmas = SchemaPragmas(self._leftover_pragmas, owner)
        stream = Stream(access.target, constraint, pragmas, may_write=access.may_write)
        return self._streams.add(stream, client_key_for_limits(request.scope), owner)

    async def _run_pipeline(self, access: Forwarder, body: _PipelineBody) -> Response:
        match body.requests:
            case [first, Close()] if body.baton is None and isinstance(first, ExtensionRequest):
                results = [await self._forward(access, first), _CLOSED]
                return _json_response({"baton": None, "base_url": None, "results": results})
        requests = [one for one in body.requests if not isinstance(one, ExtensionRequest)]
        if len(requests) < len(body.requests):
            raise RejectedRequest(400, "a `raylite_` request must be alone in its stream. Nothing was run.")
        entry = await self._open_stream(access, body.baton)
        async with self._streams.use(entry):
            results = await cancel_on_disconnect(access.request, _run_requests(entry.stream, requests))
        baton, session = None if entry.stream.is_closed else entry.baton, entry.stream.session
        response = _json_response({"baton": baton, "base_url": None, "results": results})
        if bookmark := FIRST_PRIMARY if session.doubts else session.bookmark:
            response.headers[BOOKMARK_HEADER] = bookmark
        return response

    async def _forward(self, access: Forwarder, message: ExtensionRequest) -> Json:
        """Forward a request. A disconnect does not cancel it, because the client retries under the same query id."""
        scope, is_poll = access.request.scope, isinstance(message, RunQuery) and message.watch is not None
        with self._long_polls.reserve_stream_slot(client_key_for_limits(scope)) if is_poll else nullcontext():
            if is_poll:
                release_request_slot(scope)
            try:
                response = await access.respond(message)
            except Error as error:
                return {"type": "error", "error": encode_error(error)}
        if isinstance(response, Failure):
            return {"type": "error", "error": encode_error(error_from_failure(response), response.bookmark)}
        return {"type": "ok", "response": response}

    async def _send_cursor(self, access: Forwarder, body: _CursorBody, send: Send) -> None:
        entry = await self._open_stream(access, body.baton)
        head = encode_lines([{"baton": entry.baton, "base_url": None}])

        async def send_entries() -> None:
            await send({"type": "http.response.start", "status": 200, "headers": _CURSOR_HEADERS.copy()})
            await send({"type": "http.response.body", "body": head, "more_body": True})
            async with aclosing(stream_cursor(entry.stream, body.batch.steps)) as entries:
                async for lines in entries:
                    await send({"type": "http.response.body", "body": lines, "more_body": True})

        async with self._streams.use(entry):
            with suppress(
                RejectedRequest
            ):  # a driver disconnects to skip rows, and then continues the stream
                await cancel_on_disconnect(access.request, send_entries())
        await send({"type": "http.response.body"})


async def _run_requests(stream: Stream, requests: Sequence[StreamRequest]) -> list[Json]:
    results, budget = list[Json](), ResponseBudget()
    for request in requests:
        if len(results) > 1:
            await asyncio.sleep(0)  # requests that need no server must not hold up other clients
        try:
            stream.before_request(request, requests)
            results.append({"type": "ok", "response": await respond(stream, request, budget)})
        except Error as error:
            results.append({"type": "error", "error": budget.encode(encode_error(error))})
    return results


async def _read(access: Forwarder, decoder: msgspec.json.Decoder[BodyT]) -> BodyT:
    body = await read_body(
        access.request, limits.HRANA_BODY_BYTES if access.may_write else limits.HTTP_BODY_BYTES
    )

    def decode() -> BodyT:
        with pause_gc():
            return decoder.decode(replace_lone_surrogate_escapes(body))

    try:
        return await run_in_thread_if_large(decode, len(body))
    except (ValueError, RecursionError) as error:
        raise RejectedRequest(400, f"invalid request body: {str(error)[:500]}. Nothing was run.") from error


async def _confirm_version(_: Request) -> Response:
    return Response()


async def _ask_for_slash(_: Request) -> Response:
    message = "the driver has dropped the database's name. End the URL with a slash, as in /db/NAME/"
    return _json_response({"message": message, "code": REJECTED_CODE}, 404)


def _json_response(content: Json, status: int = 200) -> Response:
    return Response(msgspec.json.encode(content), status, media_type="application/json")
