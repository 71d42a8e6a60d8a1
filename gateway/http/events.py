"""The routes that send live queries and the change feed as server-sent events (docs/guides/http-api.md)."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Final

import msgspec
from fastapi import Header, Query
from starlette.requests import Request
from starlette.responses import Response

from raylite.client.execution.results import TimedQueryResponse
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.features.feed.filter import END_OF_FEED_KEYWORD, TableFilter
from raylite.client.features.feed.reader import Change
from raylite.client.features.feed.settings import read_feed_info
from raylite.client.features.feed.streams import AsyncChanges
from raylite.client.features.live.queries import LiveQueryPoller
from raylite.gateway.http.access import Access, Rules
from raylite.gateway.http.budget import Ticket
from raylite.gateway.http.endpoints import DATABASE_URL_PATH, EndpointRegistry
from raylite.gateway.http.error_text import InvalidQueryRequest
from raylite.gateway.http.event_source import is_event_source_request
from raylite.gateway.http.event_stream import (
    EVENT_STREAM_MEDIA_TYPE,
    EncodedEventGenerator,
    EventStream,
    encode_server_sent_event,
)
from raylite.gateway.http.guard import access_of
from raylite.gateway.http.models import AccountIdParameter, DatabaseNameOrIdParameter, Sql
from raylite.gateway.http.ports import DatabaseFinder
from raylite.gateway.http.queries import BOOKMARK_HEADER
from raylite.gateway.http.reading import RejectedRequest
from raylite.gateway.http.request_session import encode_d1_results, open_session, to_json_value
from raylite.gateway.http.requests import SqlWithParams, StatementGroup, split_into_statement_groups
from raylite.protocol import limits
from raylite.protocol.features.watch import QUERY_RESULTS_DIGEST_BYTES
from raylite.protocol.query import Dialect

SessionBookmarkHeader = Annotated[
    str | None,
    Header(
        alias=BOOKMARK_HEADER,
        description="Lets the nearest replica serve the stream. Send `first-primary`, `first-unconstrained` or a "
        "bookmark. Without this header, the primary serves the stream.",
    ),
]
LastEventIdHeader = Annotated[
    str, Header(alias="last-event-id", description="The id of the last event that the client has received.")
]
SqlQueryParameter = Annotated[str, Query(description="One statement that only reads.")]
BindValuesParameter = Annotated[str, Query(description="The values to bind, as a JSON array.")]
ChangeFeedCursorParameter = Annotated[
    str,
    Query(
        description=(
            f"The cursor after which to start, or `{END_OF_FEED_KEYWORD}`. The "
            "default is the oldest change that is kept."
        )
    ),
]
TableFilterParameter = Annotated[
    list[str] | None, Query(description="Send only this table's changes. Repeat it for more tables.")
]

_LIVE_QUERY_EVENT_ID_PATTERN: Final = re.compile(
    rf"([0-9a-f-]+)\.([0-9a-f]{{{2 * QUERY_RESULTS_DIGEST_BYTES}}})"
)
_ENCODING_OVERHEAD_BYTES_PER_CHANGE: Final = 1000
"""The estimated cost of encoding one change, in bytes, apart from its text and blobs."""
_JSON_BYTES_PER_BYTE: Final = 5
"""The memory that a byte of a blob takes, as itself and as a number with a comma."""


class EventStreamRoutes:
    """The routes of live queries and of the change feed."""

    def __init__(self, databases: DatabaseFinder, is_stopping: Callable[[], bool]) -> None:
        self._database_finder = databases
        self._is_stopping = is_stopping

    def register(self, endpoints: EndpointRegistry) -> None:
        for method, name, endpoint in (
            ("GET", "watch", self.watch),
            ("POST", "watch", self.watch_with_body),
            ("GET", "changes", self.changes),
        ):
            path = f"{DATABASE_URL_PATH}/{name}"
            endpoints.add(
                method,
                path,
                endpoint,
                Rules.QUERY,
                max_body_bytes=limits.HTTP_BODY_BYTES,
                response_media_type=EVENT_STREAM_MEDIA_TYPE,
            )

    async def watch(
        self,
        request: Request,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        sql: SqlQueryParameter,
        params: BindValuesParameter = "[]",
        session: SessionBookmarkHeader = None,
        last_event_id: LastEventIdHeader = "",
    ) -> Response:
        """Watch a query, and receive its result as a server-sent event whenever the result changes.

        The data of a `result` event is one result of the `query` route, with its `bookmark`. An `error` event ends the
        stream. Requires the `read` scope.
        """
        try:
            values = msgspec.json.decode(params, type=list[object])
        except (ValueError, RecursionError) as error:
            raise RejectedRequest(400, f"`params` is not a JSON array: {error}. Nothing was run.") from error
        return await self._start_live_query(request, SqlWithParams(sql, values), session, last_event_id)

    async def watch_with_body(
        self,
        request: Request,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        body: Sql,
        session: SessionBookmarkHeader = None,
        last_event_id: LastEventIdHeader = "",
    ) -> Response:
        """Watch a query that is given in the request body.

        The events are those of the `GET` route. Requires the `read` scope.
        """
        return await self._start_live_query(
            request, SqlWithParams(body.sql, body.params), session, last_event_id
        )

    async def changes(
        self,
        request: Request,
        account: AccountIdParameter,
        database: DatabaseNameOrIdParameter,
        after: ChangeFeedCursorParameter = "",
        table: TableFilterParameter = None,
        session: SessionBookmarkHeader = None,
        last_event_id: LastEventIdHeader = "",
    ) -> Response:
        """Follow the change feed, and receive each change as a server-sent event.

        The id of a `change` event is the change's cursor, and `Last-Event-ID` takes precedence over `after`. An `error`
        event ends the stream. Requires the `read` scope.
        """
        # The D1 dialect hides the feed's tables, and the client sends no SQL here.
        access = access_of(request)
        executor = await self._open_session(access, session, Dialect.RAYLITE)
        position = (
            _encode_feed_position_event
            if is_event_source_request(request.scope)
            else _encode_cursor_as_event_id
        )
        events = _stream_change_feed(
            access.ticket, executor, last_event_id or after, TableFilter(table or ()), position
        )
        return EventStream(access, events, self._is_stopping)

    async def _start_live_query(
        self, request: Request, entry: SqlWithParams, session: str | None, last_event_id: str
    ) -> Response:
        access = access_of(request)
        groups = await access.ticket.client.run(
            partial(split_into_statement_groups, [entry]), len(await request.body())
        )
        if len(groups[0].statements) > 1:
            raise InvalidQueryRequest("a live query must be a single statement. Nothing was run.")
        executor = await self._open_session(access, session, Dialect.D1)
        digest = b""
        if last_event_id:
            if (parts := _LIVE_QUERY_EVENT_ID_PATTERN.fullmatch(last_event_id)) is None:
                raise RejectedRequest(
                    400, "Last-Event-ID is not the id of a `result` event. Nothing was run."
                )
            executor.require_bookmark(parts[1])
            digest = bytes.fromhex(parts[2])
        poller = LiveQueryPoller(executor, groups[0].statements[0], executor.seconds, digest)
        return EventStream(access, _stream_live_query(access.ticket, poller, groups), self._is_stopping)

    async def _open_session(self, access: Access, session: str | None, dialect: Dialect) -> SessionExecutor:
        """Open a stream's session. If the client may only read, the server runs its SQL in a subprocess."""
        target = await access.find_target(self._database_finder)
        return open_session(target, session, dialect, may_write=access.may_write)


async def _stream_live_query(
    ticket: Ticket, poller: LiveQueryPoller, groups: Sequence[StatementGroup]
) -> EncodedEventGenerator:
    idle_seconds = 0.0  # the first item must not wait for a change
    while True:
        asked = await poller.wait_for_changed_result(idle_seconds)
        idle_seconds = math.inf
        yield b"" if asked is None else await _encode_live_query_event(ticket, poller, asked, groups)


async def _encode_live_query_event(
    ticket: Ticket, poller: LiveQueryPoller, asked: TimedQueryResponse, groups: Sequence[StatementGroup]
) -> bytes:
    bookmark = poller.mark_result_consumed(asked)
    before = ticket.memory.amount
    (data,) = await encode_d1_results(ticket, asked, groups, "", bookmark=bookmark)
    ticket.memory.add(before - ticket.memory.amount)  # the event counts again while it is sent
    return encode_server_sent_event("result", data, f"{bookmark}.{poller.last_result_digest.hex()}")


async def _stream_change_feed(
    ticket: Ticket,
    executor: SessionExecutor,
    after: str,
    tables: TableFilter,
    position: Callable[[str], bytes],
) -> EncodedEventGenerator:
    if after == END_OF_FEED_KEYWORD:
        after = (await read_feed_info(executor)).cursor or ""
    async with AsyncChanges(executor, after or None, timeout=executor.seconds) as feed:
        await feed._start()
        yield position(after) if after else b""
        while True:
            changes = tables.filter_changes(await feed._read(limits.HTTP_HEARTBEAT_SECONDS))
            size = _estimate_change_bytes(changes)
            ticket.memory.grow(_JSON_BYTES_PER_BYTE * size)
            encoded = await ticket.client.run(partial(_encode_change_feed_events, changes), size)
            if tables.cursor not in ("", changes[-1].cursor if changes else after):
                encoded += position(tables.cursor)
            after = tables.cursor or after
            yield encoded
            del changes, encoded
            ticket.memory.add(-_JSON_BYTES_PER_BYTE * size)


def _encode_cursor_as_event_id(cursor: str) -> bytes:
    """Encode a change feed cursor as a server-sent `id` field without data, so that the client resumes there."""
    return f"id: {cursor}\n\n".encode()


def _encode_feed_position_event(cursor: str) -> bytes:
    """Encode a change feed cursor as a server-sent `position` event, from which the client can resume.

    An `id` field alone is not enough, because npm's `eventsource` before version 5 ignores an id without data.
    """
    return encode_server_sent_event("position", {"cursor": cursor}, cursor)


def _estimate_change_bytes(changes: Sequence[Change]) -> int:
    values = (value for one in changes for row in (one.old, one.new) if row for value in row.values())
    return _ENCODING_OVERHEAD_BYTES_PER_CHANGE * len(changes) + sum(
        len(value) for value in values if isinstance(value, str | bytes)
    )


def _encode_change_feed_events(changes: Sequence[Change]) -> bytes:
    encoded: list[bytes] = []
    for change in changes:
        data = msgspec.structs.asdict(change)
        for key in ("old", "new"):
            data[key] = data[key] and {name: to_json_value(value) for name, value in data[key].items()}
        encoded.append(encode_server_sent_event("change", data, change.cursor))
    return b"".join(encoded)
