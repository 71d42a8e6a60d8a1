"""OpenTelemetry spans for queries. They need Ray's tracing, which gives every process a tracer provider.

This module imports OpenTelemetry only when it records a span. A caller first looks for `OPENTELEMETRY_SDK_MODULE` in
`sys.modules`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raylite.protocol.query import Query
from raylite.runtime.platform.machine import boottime, wall_us

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer

OPENTELEMETRY_SDK_MODULE: Final = "opentelemetry.sdk.trace"
_TRACEPARENT_HEADER: Final = "traceparent"
_MAX_SQL_CHARACTERS_IN_SPAN: Final = 200


def start_client_span(query: Query, database: str) -> tuple[Query, Span]:
    """Start a client span within the caller's current span. Return the query with the span's context, and the span."""
    from opentelemetry import trace  # noqa: PLC0415 - only if tracing is on
    from opentelemetry.propagate import inject  # noqa: PLC0415 - only if tracing is on

    sql = query.statements[0].sql if query.statements else ""
    span = _tracer().start_span(
        f"{sql.split(maxsplit=1)[0].upper()} {database}" if sql.strip() else database,
        kind=trace.SpanKind.CLIENT,
        attributes={
            "db.system.name": "sqlite",
            "db.namespace": database,
            "db.query.text": sql[:_MAX_SQL_CHARACTERS_IN_SPAN],
        },
    )
    carrier: dict[str, str] = {}
    inject(carrier, trace.set_span_in_context(span))
    return msgspec.structs.replace(query, trace=carrier.get(_TRACEPARENT_HEADER, "")), span


def end_client_span(span: Span, reply: asyncio.Future[Any]) -> None:
    """End a client span, with an error status if the request failed or was cancelled."""
    from opentelemetry.trace import StatusCode  # noqa: PLC0415 - only if tracing is on

    error = None if reply.cancelled() else reply.exception()
    if reply.cancelled() or error is not None:
        span.set_status(StatusCode.ERROR, str(error or "cancelled"))
    span.end()


def record_server_spans(query: Query, actor: str, arrived: float, finished: float, sql_ms: float) -> None:
    """Record a finished query's server spans: one for the actor, one for SQLite, and a primary's wait for a quorum.

    Args:
        query: The query, which carries the client's span.
        actor: The actor's name.
        arrived: When the query arrived, on the clock of `boottime`.
        finished: When SQLite finished the query, on the same clock.
        sql_ms: The time that SQLite took.
    """
    from opentelemetry import trace  # noqa: PLC0415 - only if tracing is on
    from opentelemetry.propagate import extract  # noqa: PLC0415 - only if tracing is on

    now = boottime()
    at = dict(
        _to_unix_nanoseconds(
            arrived=arrived, started=max(arrived, finished - sql_ms / 1000), finished=finished, now=now
        )
    )
    parent = extract({_TRACEPARENT_HEADER: query.trace})
    own = _tracer().start_span(actor, parent, trace.SpanKind.SERVER, start_time=at["arrived"])
    inside = trace.set_span_in_context(own)
    _tracer().start_span("SQLite", inside, start_time=at["started"]).end(at["finished"])
    if actor.startswith("primary:"):
        _tracer().start_span("confirmed by followers", inside, start_time=at["finished"]).end(at["now"])
    own.end(at["now"])


def _to_unix_nanoseconds(**moments: float) -> Iterator[tuple[str, int]]:
    """Convert times on the monotonic clock (`boottime`) to nanoseconds since 1970, which spans use."""
    wall_ns = 1000 * wall_us()
    now = boottime()
    for name, moment in moments.items():
        yield name, wall_ns - int(1e9 * (now - moment))


def _tracer() -> Tracer:
    from opentelemetry import trace  # noqa: PLC0415 - only if tracing is on

    return trace.get_tracer("raylite")
