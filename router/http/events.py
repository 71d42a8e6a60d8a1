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

from raylite.policies import limits
from raylite.policies.features.watch import DIGEST_BYTES
from raylite.policies.query import Dialect
from raylite.policies.tokens import Scope
from raylite.router.execution.results import TimedAnswer
from raylite.router.execution.session_order import SessionAsker
from raylite.router.features.feed.filter import NOW_CURSOR, TableFilter
from raylite.router.features.feed.reader import Change
from raylite.router.features.feed.settings import feed_info
from raylite.router.features.feed.streams import AsyncChanges
from raylite.router.features.live.queries import ResultPoller
from raylite.router.http.endpoints import DATABASE, EndpointRegistry
from raylite.router.http.error_text import RefusedQuery
from raylite.router.http.event_source import is_event_source
from raylite.router.http.event_stream import MEDIA_TYPE, EncodedEvents, EventStream, OpenEventStreams, event
from raylite.router.http.guard import AccessRule
from raylite.router.http.models import Account, Name, Sql
from raylite.router.http.ports import Authorizer, Databases, authorize_query
from raylite.router.http.queries import BOOKMARK_HEADER
from raylite.router.http.query_stats import QueryStats
from raylite.router.http.reading import (
    RejectedRequest,
    bearer_token,
    normalize_name_or_id,
    run_off_loop_if_large,
)
from raylite.router.http.request_session import (
    estimate_response_bytes,
    format_results,
    json_value,
    open_session,
)
from raylite.router.http.requests import SqlEntry, StatementGroup, split_entries

Session = Annotated[
    str | None,
    Header(
        alias=BOOKMARK_HEADER,
        description="Lets the nearest replica serve the stream. Send `first-primary`, `first-unconstrained` or a "
        "bookmark. Without this header, the primary serves the stream.",
    ),
]
LastEventId = Annotated[
    str, Header(alias="last-event-id", description="The id of the last event that the client has received.")
]
SqlText = Annotated[str, Query(description="One statement that only reads.")]
ParamsParameter = Annotated[str, Query(description="The values to bind, as a JSON array.")]
After = Annotated[
    str,
    Query(
        description=(
            f"The cursor after which to start, or `{NOW_CURSOR}`. The "
            "default is the oldest change that is kept."
        )
    ),
]
Tables = Annotated[
    list[str] | None, Query(description="Send only this table's changes. Repeat it for more tables.")
]

_RESULT_ID_PATTERN: Final = re.compile(rf"([0-9a-f-]+)\.([0-9a-f]{{{2 * DIGEST_BYTES}}})")
_ACCESS_LOST_MESSAGE: Final = "the API token was revoked, has expired, or no longer permits this stream"
_CHANGE_OVERHEAD_BYTES: Final = 1000
"""The estimated cost of encoding one change, in bytes, apart from its text and blobs."""


class EventRoutes:
    """The routes of live queries and of the change feed."""

    def __init__(
        self, databases: Databases, authorizer: Authorizer, stats: QueryStats, streams: OpenEventStreams
    ) -> None:
        self._databases, self._authorizer, self._stats, self._streams = (
            databases,
            authorizer,
            stats,
            streams,
        )

    def register(self, endpoints: EndpointRegistry) -> None:
        """Register the `watch` and `changes` endpoints."""
        rule = AccessRule(Scope.READ, alternatives=(Scope.WRITE,))
        endpoints.add("GET", f"{DATABASE}/watch", self.watch, rule, response_media_type=MEDIA_TYPE)
        endpoints.add("POST", f"{DATABASE}/watch", self.watch_with_body, rule, response_media_type=MEDIA_TYPE)
        endpoints.add("GET", f"{DATABASE}/changes", self.changes, rule, response_media_type=MEDIA_TYPE)

    async def watch(
        self,
        request: Request,
        account: Account,
        database: Name,
        sql: SqlText,
        params: ParamsParameter = "[]",
        session: Session = None,
        last_event_id: LastEventId = "",
    ) -> Response:
        """Watch a query, and receive its result as a server-sent event whenever the result changes.

        The data of a `result` event is one result of the `query` route, with its `bookmark`. An `error` event ends the
        stream. Requires the `read` scope.
        """
        try:
            values = msgspec.json.decode(params, type=list[object])
        except (ValueError, RecursionError) as error:
            raise RejectedRequest(400, f"`params` is not a JSON array: {error}. Nothing was run.") from error
        return await self._watch(request, database, SqlEntry(sql, values), session, last_event_id)

    async def watch_with_body(
        self,
        request: Request,
        account: Account,
        database: Name,
        body: Sql,
        session: Session = None,
        last_event_id: LastEventId = "",
    ) -> Response:
        """Watch a query that is given in the request body.

        The events are those of the `GET` route. Requires the `read` scope.
        """
        return await self._watch(request, database, SqlEntry(body.sql, body.params), session, last_event_id)

    async def changes(
        self,
        request: Request,
        account: Account,
        database: Name,
        after: After = "",
        table: Tables = None,
        session: Session = None,
        last_event_id: LastEventId = "",
    ) -> Response:
        """Follow the change feed, and receive each change as a server-sent event.

        The id of a `change` event is the change's cursor, and `Last-Event-ID` takes precedence over `after`. An `error`
        event ends the stream. Requires the `read` scope.
        """
        # The D1 dialect hides the feed's tables, and the client sends no SQL here.
        asker, may_write = await self._open(request, database, session, Dialect.RAYLITE)
        position = _position_event if is_event_source(request.scope) else _encode_id_field
        events = _stream_changes(asker, last_event_id or after, TableFilter(table or ()), position)
        return self._stream(request, database, events, may_write=may_write)

    async def _watch(
        self, request: Request, database: str, entry: SqlEntry, session: str | None, last_event_id: str
    ) -> Response:
        groups = await run_off_loop_if_large(partial(split_entries, [entry]), len(entry.sql))
        if len(groups[0].statements) > 1:
            raise RefusedQuery("a live query must be a single statement. Nothing was run.")
        asker, may_write = await self._open(request, database, session, Dialect.D1)
        digest = b""
        if last_event_id:
            if (parts := _RESULT_ID_PATTERN.fullmatch(last_event_id)) is None:
                raise RejectedRequest(
                    400, "Last-Event-ID is not the id of a `result` event. Nothing was run."
                )
            asker.see(parts[1])
            digest = bytes.fromhex(parts[2])
        poller = ResultPoller(asker, groups[0].statements[0], asker.seconds, digest)
        return self._stream(request, database, self._stream_results(poller, groups), may_write=may_write)

    async def _stream_results(self, poller: ResultPoller, groups: Sequence[StatementGroup]) -> EncodedEvents:
        idle_seconds = 0.0  # the first item must not wait for a change
        while True:
            asked, idle_seconds = await poller.wait(idle_seconds), math.inf
            if asked is None:
                yield b""
                continue
            self._stats.add(poller.session.database_id, groups[0].statements, asked.answer.results)
            encoded, asked = (
                await run_off_loop_if_large(
                    partial(_result_event, poller, asked, groups), estimate_response_bytes(asked)
                ),
                None,
            )
            yield encoded

    async def _open(
        self, request: Request, database: str, session: str | None, dialect: Dialect
    ) -> tuple[SessionAsker, bool]:
        """Open a database session for an event stream. Return the session, and whether the client may write.

        The queries of a read-only client run in a separate process.
        """
        _, may_write = await authorize_query(
            self._authorizer, bearer_token(request), normalize_name_or_id(database)
        )
        target = await self._databases.find(normalize_name_or_id(database))
        return open_session(target, session, dialect, may_write=may_write), may_write

    def _stream(self, request: Request, database: str, events: EncodedEvents, *, may_write: bool) -> Response:
        token, named = bearer_token(request), normalize_name_or_id(request.state.database)

        async def check_access() -> None:
            leave, still_may_write = await authorize_query(self._authorizer, token, named)
            # A client that may no longer write must reconnect, so that its queries run isolated.
            if leave is None or leave.database != database or (may_write and not still_may_write):
                raise RejectedRequest(403, _ACCESS_LOST_MESSAGE)

        return EventStream(self._streams, events, check_access)


def _result_event(poller: ResultPoller, asked: TimedAnswer, groups: Sequence[StatementGroup]) -> bytes:
    bookmark = poller.accept(asked)
    data = {**format_results(asked, groups, "")[0], "bookmark": bookmark}
    return event("result", data, f"{bookmark}.{poller.digest.hex()}")


async def _stream_changes(
    asker: SessionAsker, after: str, tables: TableFilter, position: Callable[[str], bytes]
) -> EncodedEvents:
    if after == NOW_CURSOR:
        after = (await feed_info(asker)).cursor or ""
    async with AsyncChanges(asker, after or None, timeout=asker.seconds) as feed:
        await feed.start()
        yield position(after) if after else b""
        while True:
            changes = tables.apply(await feed.read(limits.HTTP_HEARTBEAT_SECONDS))
            encoded = await run_off_loop_if_large(
                partial(_encode_changes, changes), _estimate_change_bytes(changes)
            )
            if tables.cursor not in ("", changes[-1].cursor if changes else after):
                encoded += position(tables.cursor)
            after = tables.cursor or after
            yield encoded


def _encode_id_field(cursor: str) -> bytes:
    """Encode a cursor as an `id` field without data, which advances the point at which the client would resume."""
    return f"id: {cursor}\n\n".encode()


def _position_event(cursor: str) -> bytes:
    """Encode a cursor as a `position` event. npm's `eventsource` before version 5 ignores an id without data."""
    return event("position", {"cursor": cursor}, cursor)


def _estimate_change_bytes(changes: Sequence[Change]) -> int:
    values = (value for one in changes for row in (one.old, one.new) if row for value in row.values())
    return _CHANGE_OVERHEAD_BYTES * len(changes) + sum(
        len(value) for value in values if isinstance(value, str | bytes)
    )


def _encode_changes(changes: Sequence[Change]) -> bytes:
    encoded: list[bytes] = []
    for change in changes:
        data = msgspec.structs.asdict(change)
        for key in ("old", "new"):
            data[key] = data[key] and {name: json_value(value) for name, value in data[key].items()}
        encoded.append(event("change", data, change.cursor))
    return b"".join(encoded)
