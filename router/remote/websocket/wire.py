"""The client's end of a WebSocket without any I/O, for the event loop's connection and for blocking ones."""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from operator import length_hint
from typing import Final, NamedTuple

import msgspec
from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.typing import Subprotocol
from websockets.uri import WebSocketURI
from yarl import URL

from raylite.protocol import limits, websocket
from raylite.protocol.errors import NoReply, Unreachable
from raylite.protocol.hrana.extension import Open
from raylite.protocol.query import Query, SpeculativeQuery, Value
from raylite.router.remote.dialing import USER_AGENT

_QUERY_BYTES: Final = 2048
_STATEMENT_BYTES: Final = 160
_VALUE_BYTES: Final = 9
"""The most that MessagePack needs for a query, a statement and a value, without their text."""
_DATA_OPCODES: Final = (Opcode.BINARY, Opcode.CONT)
_REQUEST_BYTES: Final = 300
PART_BYTES: Final = limits.WEBSOCKET_FRAME_BYTES - _REQUEST_BYTES
"""The most of a query that one frame takes."""
_MAX_BYTES_PER_CHARACTER: Final = 4


class Destination(NamedTuple):
    """A gateway's URL and a token. All their databases share the connections."""

    url: str
    token: str

    def __repr__(self) -> str:
        return self.url


class UpgradeRefused(ConnectionError):
    """A gateway or a proxy has responded to the handshake, but does not speak raylite's protocol now."""

    def __init__(self, status: int) -> None:
        super().__init__(
            "the gateway does not offer it" if status == 101 else f"the handshake got HTTP status {status}"
        )
        self.status = status


def fits_frame(query: Query) -> bool:
    """Return whether a query can go on a blocking socket. The estimate of its size is never too low."""
    room = limits.WEBSOCKET_FRAME_BYTES - _QUERY_BYTES
    for one in query.statements:
        room -= _STATEMENT_BYTES
        for values in chain(((one.sql, *one.tables, *one.params),), one.rows):
            room -= _VALUE_BYTES * (1 + len(values)) + _MAX_BYTES_PER_CHARACTER * sum(
                map(length_hint, values)
            )
            if room < 0:
                return False
    return type(query) in (Query, SpeculativeQuery)


def silence_seconds(query: Query) -> float:
    """Return how long a query waits for a silent gateway. One that cannot be repeated outlasts a mere stall."""
    return limits.URL_SILENCE_SECONDS if query.key or query.kind.is_read else limits.URL_DEAD_PEER_SECONDS


def silence_error(url: str, seconds: float) -> NoReply:
    """Return the error for a query that has waited for its `silence_seconds`."""
    return NoReply(url, f"the gateway was silent for {seconds:g} s")


def not_run_error(url: str) -> Unreachable:
    """Return the error for a query that the gateway has not received, or will never run."""
    return Unreachable(url, "the connection closed before the gateway took the query")


class _PartialRows:
    """What has arrived of a large answer."""

    def __init__(self) -> None:
        self.data: list[bytes] = []
        self.by_index: defaultdict[int, list[tuple[Value, ...]]] = defaultdict(list)


class Wire:
    """One connection's state. After each call, the owner sends `take_output`, which begins with the handshake.

    Attributes:
        is_established: Whether the handshake has succeeded.
        has_frames: Whether a frame has arrived since.
        has_ended: Whether the gateway has closed the connection.
        last_number: The number of the latest request.
    """

    def __init__(self, destination: Destination) -> None:
        url = URL(destination.url + websocket.PATH)
        self.uri = WebSocketURI(url.scheme == "https", url.raw_host or "", url.port or 0, url.raw_path, "")
        self._protocol = ClientProtocol(
            self.uri, subprotocols=[Subprotocol(websocket.SUBPROTOCOL)], max_size=None
        )
        self._protocol.debug = False  # it would log the token
        handshake = self._protocol.connect()
        handshake.headers["User-Agent"] = USER_AGENT
        if destination.token:
            handshake.headers["Authorization"] = f"Bearer {destination.token}"
        self._protocol.send_request(handshake)
        self._fragments: list[bytes | bytearray | memoryview] = []
        self._partial: defaultdict[int, _PartialRows] = defaultdict(_PartialRows)
        self.is_established = self.has_frames = self.has_ended = False
        self.last_number = 0

    def new_request(self, database: str, query: bytes, *, is_write: bool = False) -> websocket.Request:
        """Give an encoded query the next number. If the request has a `size`, the query must follow in parts."""
        self.last_number += 1
        if len(query) > PART_BYTES:
            return websocket.Request(self.last_number, database, size=len(query), is_write=is_write)
        return websocket.Request(self.last_number, database, msgspec.Raw(query))

    def new_lookup(self, database: str, lookup: Open) -> websocket.Request:
        """Give a lookup the next number."""
        self.last_number += 1
        return websocket.Request(self.last_number, database, lookup=lookup)

    def send(self, requests: list[websocket.Request]) -> None:
        """Put requests into as few frames as the gateway accepts."""
        frame: list[websocket.Request] = []
        frame_bytes = 0
        for one in requests:
            size = _REQUEST_BYTES + len(one.query)
            is_full = (
                frame_bytes + size > limits.WEBSOCKET_FRAME_BYTES
                or len(frame) == limits.WEBSOCKET_FRAME_QUERIES
            )
            if frame and is_full:
                self._protocol.send_binary(websocket.encode(frame))
                frame, frame_bytes = [], 0
            frame.append(one)
            frame_bytes += size
        self._protocol.send_binary(websocket.encode(frame))

    def send_part(self, number: int, part: bytes) -> None:
        """Put the next part of a request that has been sent into a frame."""
        self._protocol.send_binary(websocket.encode([websocket.Request(number, "-", part=part)]))

    def close(self) -> None:
        """Tell the gateway that this client lives on, so that the gateway rolls back no transaction."""
        if self._protocol.state is State.OPEN:
            self._protocol.send_close(websocket.NORMAL_CLOSURE)

    def take_output(self) -> bytes:
        """Return the bytes to send."""
        return b"".join(self._protocol.data_to_send())

    def receive(self, data: bytes) -> list[websocket.ClientEvent]:
        """Return the messages that `data` completes. Empty data is the end of the stream.

        Raise `ConnectionError` if the handshake fails or the data is malformed.
        """
        protocol = self._protocol
        if data:
            protocol.receive_data(data)
        else:
            protocol.receive_eof()
        messages: list[websocket.ClientEvent] = []
        for event in protocol.events_received():
            if not isinstance(event, Frame):
                if protocol.subprotocol != websocket.SUBPROTOCOL:
                    raise UpgradeRefused(getattr(event, "status_code", 0))
                self.is_established = True
            elif event.opcode in _DATA_OPCODES:
                self._fragments.append(event.data)
                self.has_frames = True
                if event.fin:
                    try:
                        self._decode(b"".join(self._fragments), messages)
                    except (ValueError, IndexError) as error:
                        raise ConnectionError("the response is malformed") from error
                    self._fragments.clear()
            elif event.opcode is Opcode.CLOSE:
                self.has_ended = True
        # The parser keeps any exception to itself, even one of a signal handler.
        if failure := protocol.handshake_exc or protocol.parser_exc:
            reason = "the response is malformed" if data else "the server closed the connection"
            raise ConnectionError(reason) from failure.__cause__ or failure
        return messages

    def _decode(self, frame: bytes, messages: list[websocket.ClientEvent]) -> None:
        for one in websocket.decode_gateway_messages(frame):
            if isinstance(one, websocket.RowsPart):
                rows = self._partial[one.number]
                rows.data.append(one.data)
                if one.is_last:
                    rows.by_index[one.index] += websocket.decode_rows(b"".join(rows.data))
                    rows.data.clear()
                continue
            if self._partial and isinstance(one, websocket.Response):
                earlier = self._partial.pop(one.number, None)
                if earlier and isinstance(one, websocket.Answered) and one.answer:
                    for index, found in earlier.by_index.items():
                        one.answer.results[index].rows.extend(found)
            messages.append(one)
