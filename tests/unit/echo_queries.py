"""A query whose response repeats its parameter."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from raylite.protocol.query import Answer, Mode, Query, Rows, Statement, StatementMeta
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection

META = StatementMeta(0.1, 0, 0, False, 4096, 1, 0)


def asked(value: object) -> Query:
    return Query("db", Mode.RUN, (Statement("SELECT ?", (value,)),), "", 5.0)  # type: ignore[arg-type]


def echo(_: Connection | None, message: WireMessage) -> Answer | Awaitable[None]:
    """The first parameter; "silence" is never answered."""
    assert isinstance(message, Query)
    value = message.statements[0].params[0]
    if value == "silence":
        return asyncio.get_running_loop().create_future()
    return Answer([Rows(("x",), [(value,)], META)], "", "follower:1", "enam", False, False)


def value(answer: object) -> object:
    assert isinstance(answer, Answer)
    return answer.results[0].rows[0][0]
