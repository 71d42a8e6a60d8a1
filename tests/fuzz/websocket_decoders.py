"""The frames of the WebSocket by URL. A client's frame also passes the gateway's checks of its queries."""

import msgspec
from tests.fuzz.decoder import Decoder

from raylite.gateway.hrana.forwarding import _validated
from raylite.protocol import websocket as w
from raylite.protocol.errors import Invalid
from raylite.protocol.hrana.errors import ErrorDetails
from raylite.protocol.query import Answer, LongPollOptions, Mode, Query, Rows, Statement, StatementMeta
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message

ROW = (None, -(2**63), 1.5, "é", b"\0")
QUERIES = (
    Query("id", Mode.RUN, (Statement("SELECT ?", ROW, tables=("t",)),), "", 1.0, expect_read=True),
    Query("id", Mode.MANY, (Statement("INSERT", rows=(ROW, ROW)),), "", 1.0, key=bytes(16), recalls=(1, 2)),
    Query("id", Mode.BATCH, (Statement("A"), Statement("B")), "", 1.0, transaction=bytes(16), step=3),
    Query("id", Mode.RUN, (), "", 1.0, watch=LongPollOptions("", b"digest", 2.0, 3.0)),
)
REQUESTS = [
    w.Request(number, "shop", msgspec.Raw(w.encode(w.SocketQuery.from_query(one, "a.1"))))
    for number, one in enumerate(QUERIES, 1)
]
RESULT = Rows(tuple("abcde"), [ROW], StatementMeta(0.5, 1, 2, True, 3, 4, 5, 6), ("TEXT", None))
MESSAGES = [
    w.Answered(1, Answer([RESULT], "bookmark", "primary:shop", "weur", True, False, "cursor", "poll", True)),
    w.Answered(2, None),
    w.Failed(3, ErrorDetails("Cancelled", ["the query"], "unavailable", "summary", "bookmark")),
    w.Refused(4, 429, b"{}"),
    w.RowsPart(5, 0, w.encode([ROW]), True),
    w.GoAway(6),
]


def _requests(data):
    for one in (requests := w.decode_requests(data)):
        query = _validated(w.decode_query(one.query).to_query(1, 30.0))
        # An actor would close the connection that all clients share.
        assert isinstance(decode_wire_message(encode_wire_message(query)), Query)
    return w.encode(requests)


DECODERS = (
    Decoder(
        "a client's frame",
        (w.encode(REQUESTS), *(w.encode([one]) for one in REQUESTS)),
        _requests,
        (ValueError, Invalid),
    ),
    Decoder(
        "a gateway's frame",
        (w.encode(MESSAGES), w.encode([])),
        lambda data: w.encode(w.decode_gateway_messages(data)),
        (ValueError,),
    ),
)
