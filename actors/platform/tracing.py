"""OpenTelemetry spans of queries, where Ray's tracing is on: then every process has a provider of tracers.

Nothing of OpenTelemetry is imported here before that: whoever may trace looks for `SDK` among the modules first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raylite.actors.platform.machine import boottime, wall_us
from raylite.policies.query import Query

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer

SDK: Final = "opentelemetry.sdk.trace"
_PARENT: Final = "traceparent"
_SHOWN: Final = 200


def begin(query: Query, database: str) -> tuple[Query, Span]:
    """A client's span, within the one that its caller is in, and the query that carries it along."""
    from opentelemetry import trace  # noqa: PLC0415 - only where somebody traces
    from opentelemetry.propagate import inject  # noqa: PLC0415 - only where somebody traces

    sql = query.statements[0].sql if query.statements else ""
    span = _tracer().start_span(
        f"{sql.split(maxsplit=1)[0].upper()} {database}" if sql.strip() else database,
        kind=trace.SpanKind.CLIENT,
        attributes={"db.system.name": "sqlite", "db.namespace": database, "db.query.text": sql[:_SHOWN]},
    )
    carrier: dict[str, str] = {}
    inject(carrier, trace.set_span_in_context(span))
    return msgspec.structs.replace(query, trace=carrier.get(_PARENT, "")), span


def end(span: Span, reply: asyncio.Future[Any]) -> None:
    """The client has its reply, or none any more."""
    from opentelemetry.trace import StatusCode  # noqa: PLC0415 - only where somebody traces

    error = None if reply.cancelled() else reply.exception()
    if reply.cancelled() or error is not None:
        span.set_status(StatusCode.ERROR, str(error or "cancelled"))
    span.end()


def served(query: Query, actor: str, began: float, ran: float, sql_ms: float) -> None:
    """The spans of an actor that answers now: its own, SQLite's, and of a primary the wait for followers.

    began, ran: when the query came and when it had run, on the clock of `boottime`.
    """
    from opentelemetry import trace  # noqa: PLC0415 - only where somebody traces
    from opentelemetry.propagate import extract  # noqa: PLC0415 - only where somebody traces

    now = boottime()
    at = dict(_nanoseconds(began=began, begun=max(began, ran - sql_ms / 1000), ran=ran, now=now))
    parent = extract({_PARENT: query.trace})
    own = _tracer().start_span(actor, parent, trace.SpanKind.SERVER, start_time=at["began"])
    inside = trace.set_span_in_context(own)
    _tracer().start_span("SQLite", inside, start_time=at["begun"]).end(at["ran"])
    if actor.startswith("primary:"):
        _tracer().start_span("confirmed by followers", inside, start_time=at["ran"]).end(at["now"])
    own.end(at["now"])


def _nanoseconds(**moments: float) -> Iterator[tuple[str, int]]:
    """The same since 1970, as spans have them."""
    wall_ns, now = 1000 * wall_us(), boottime()
    for name, moment in moments.items():
        yield name, wall_ns - int(1e9 * (now - moment))


def _tracer() -> Tracer:
    from opentelemetry import trace  # noqa: PLC0415 - only where somebody traces

    return trace.get_tracer("raylite")
