"""The messages on the WebSocket between raylite's client and a gateway (docs/internals/websocket.md).

Each frame is a MessagePack array of messages. Clients and gateways of different releases must work together, so a
message can only gain optional fields at its end.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final, Self, TypeVar

import msgspec

from raylite.protocol import limits
from raylite.protocol.hrana.errors import ErrorDetails
from raylite.protocol.hrana.extension import Open, Opened, QueryStmt, RunQuery
from raylite.protocol.query import Answer, Statement, Value

MessageT = TypeVar("MessageT")

PATH: Final = "/websocket"
SUBPROTOCOL: Final = "raylite.2"
SERVED_SUBPROTOCOLS: Final = (SUBPROTOCOL, "raylite.1")
"""The second is the same without lookups and queries in parts."""
NORMAL_CLOSURE: Final = 1000
"""The close code of a client that is alive, and continues its transactions on another connection."""


class SocketStmt(QueryStmt):
    """A statement with MessagePack's own values. `validate_query` checks their types."""

    args: tuple[Value, ...] = ()  # type: ignore[assignment]
    arg_rows: list[tuple[Value, ...]] = []  # type: ignore[assignment]  # noqa: RUF012

    @classmethod
    def from_statement(cls, one: Statement) -> Self:
        return cls(
            one.sql, one.params, [*one.rows], one.batch_bytes, one.raw_text, one.is_own, one.tables,
            one.switched_pragmas,
        )  # fmt: skip

    def decode_arguments(self) -> tuple[tuple[Value, ...], tuple[tuple[Value, ...], ...]]:
        return self.args, tuple(self.arg_rows)


class SocketQuery(RunQuery, tag=RunQuery.__struct_config__.tag):
    """One attempt at a query, with the fields that it has over HTTP."""

    stmt_class: ClassVar[type[QueryStmt]] = SocketStmt
    stmts: list[SocketStmt]  # type: ignore[assignment]


class Request(msgspec.Struct, array_like=True, gc=False):
    """The client's only message. The gateway decodes `query`, a `SocketQuery`, after it has admitted the request.

    The numbers on one connection increase. `database` is the name or id in the database's URL.

    A query that does not fit a frame has its `size` instead. Messages with the same number then bring its bytes as
    `part`, and an empty part withdraws it. The client sends `WEBSOCKET_UNASKED_BYTES`, and the rest after `Continue`.
    `is_write` stands for `WRITE_HEADER`. A request with a `lookup` has no query.
    """

    number: Annotated[int, msgspec.Meta(ge=1, le=(1 << 63) - 1)]
    database: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]
    query: msgspec.Raw = msgspec.Raw(b"\xc0")
    size: Annotated[int, msgspec.Meta(ge=0)] = 0
    part: bytes | None = None
    is_write: bool = False
    lookup: Open | None = None


class Answered(msgspec.Struct, array_like=True, tag=1):
    """A query's success. An `answer` of None asks the client to send an expected read again as a write."""

    number: int
    answer: Answer | None


class Failed(msgspec.Struct, array_like=True, tag=2):
    """The error of a query or a lookup."""

    number: int
    error: ErrorDetails


class Refused(msgspec.Struct, array_like=True, tag=3):
    """The status other than 200, and the JSON body, that the request would get over HTTP."""

    number: int
    status: int
    body: bytes


class RowsPart(msgspec.Struct, array_like=True, tag=4):
    """A part of a large result, ahead of an `Answered` that has no rows.

    The `data` up to and including a part with `is_last` is an array of the next rows of the result `index`.
    """

    number: int
    index: int
    data: bytes
    is_last: bool


class GoAway(msgspec.Struct, array_like=True, tag=5):
    """Sends the client elsewhere. The gateway still responds up to `last_number`, and runs no later request."""

    last_number: int


class Continue(msgspec.Struct, array_like=True, tag=6):
    """Asks for the rest of a query in parts."""

    number: int


class Found(msgspec.Struct, array_like=True, tag=7):
    """A lookup's success."""

    number: int
    opened: Opened


Response = Answered | Found | Failed | Refused
ClientEvent = Response | GoAway | Continue
GatewayMessage = ClientEvent | RowsPart

encode: Final = msgspec.msgpack.Encoder().encode
_STRUCTURE: Final = msgspec.msgpack.Decoder(msgspec.Raw)
_REQUESTS: Final[msgspec.msgpack.Decoder[list[Request]]] = msgspec.msgpack.Decoder(
    Annotated[list[Request], msgspec.Meta(max_length=limits.WEBSOCKET_FRAME_QUERIES)]
)
_QUERY: Final = msgspec.msgpack.Decoder(SocketQuery)
_GATEWAY_MESSAGES: Final = msgspec.msgpack.Decoder(list[GatewayMessage])
_ROWS: Final = msgspec.msgpack.Decoder(list[tuple[Value, ...]])


def decode_requests(frame: bytes) -> list[Request]:
    """Decode a client's frame. This function and the next four raise `ValueError` for malformed data."""
    if len(frame) > limits.WEBSOCKET_FRAME_BYTES:
        raise ValueError("the frame is too large")
    return decode(_REQUESTS, frame)


def decode_query(data: bytes | msgspec.Raw) -> SocketQuery:
    """Decode `Request.query`."""
    return decode(_QUERY, data)


def decode_gateway_messages(frame: bytes) -> list[GatewayMessage]:
    """Decode a gateway's frame. An empty one is a heartbeat."""
    return decode(_GATEWAY_MESSAGES, frame)


def decode_rows(data: bytes) -> list[tuple[Value, ...]]:
    """Decode the joined data of some `RowsPart`s."""
    return decode(_ROWS, data)


def decode(decoder: msgspec.msgpack.Decoder[MessageT], data: Any, *, is_complete: bool = False) -> MessageT:
    """Decode a message. `is_complete` skips the check that each array has the length that it claims."""
    try:
        if not is_complete:
            _STRUCTURE.decode(data)  # the next decoder allocates whatever length an array claims to have
        return decoder.decode(data)
    except (TypeError, OverflowError, RecursionError) as error:
        raise ValueError(str(error)) from error
