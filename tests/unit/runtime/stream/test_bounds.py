"""Peers that misbehave: strangers, silence, garbage, floods, replays, and peers that do not read."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from tests.support.waiting import until
from tests.unit.stream_world import DIALLER, LARGE, LISTENER, LOOPS, Run, run_on

from raylite.protocol import limits
from raylite.protocol.errors import NoReply, Overloaded
from raylite.protocol.replication.messages import CreateLogReply, LogStatusRequest
from raylite.runtime.stream.codec import (
    REPLY_FRAME_KIND,
    REQUEST_FRAME_KIND,
    Frame,
    FrameParser,
    WireMessage,
    append_frame,
    append_message_frame,
    decode_wire_message,
)
from raylite.runtime.stream.connection import Connection
from raylite.runtime.stream.handshake import ClientHandshake, Endpoint, ServerHandshake
from raylite.runtime.stream.server import Server, connect


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Run:
    return partial(run_on, request.param)


def no_handler(_connection: Connection, _message: WireMessage) -> None:
    raise AssertionError("nothing may be asked here")


class Raw:
    """A peer made by hand: sends and reads bytes as a test says."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer, self.frames = reader, writer, FrameParser(limits.MAX_FRAME_BYTES)

    @classmethod
    async def dial(cls, server: Server) -> Raw:
        return cls(*await asyncio.open_connection(server.endpoint.host, server.endpoint.port))

    @classmethod
    async def member(cls, server: Server) -> Raw:
        """One that has completed the hello."""
        raw = await cls.dial(server)
        dialling = ClientHandshake(DIALLER, server.endpoint)
        raw.writer.write(dialling.encode_hello())
        raw.writer.write(dialling.receive(await raw.frame())[1])
        return raw

    async def frame(self) -> Frame:
        while (frame := self.frames.next_frame()) is None:
            data = await self.reader.read(1 << 16)
            assert data, "the connection was ended"
            self.frames.feed(data)
        return Frame(frame.kind, frame.request_number, memoryview(bytes(frame.payload)))

    def send(self, kind: int, number: int, payload: WireMessage | bytes) -> None:
        buffer = bytearray()
        if isinstance(payload, bytes):
            append_frame(buffer, kind, number, payload)
        else:
            append_message_frame(buffer, kind, number, payload)
        self.writer.write(bytes(buffer))

    async def was_dropped(self) -> bool:
        try:
            while await self.reader.read(1 << 16):
                pass
        except ConnectionError:
            pass
        return True

    async def close(self) -> None:
        self.writer.close()
        try:
            await self.writer.wait_closed()
        except ConnectionError:
            return


def test_strangers_are_dropped_at_once_whatever_they_send(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HANDSHAKE_TIMEOUT_SECONDS", 3600.0)
    hello = ClientHandshake(DIALLER, Endpoint("127.0.0.1", 1, "follower:1", "enam")).encode_hello()
    greetings = [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        bytes(64),
        b"\xff" * 64,
        (limits.MAX_HANDSHAKE_FRAME_BYTES + 1).to_bytes(4, "big"),
        b"\x00\x00\x00\x09\x01" + bytes(8),
        hello[:13] + b"\xc1" * (len(hello) - 13),
        hello + hello,
    ]

    async def body() -> None:
        server = await Server.start(LISTENER, no_handler, "127.0.0.1")
        for greeting in greetings:
            raw = await Raw.dial(server)
            raw.writer.write(greeting)
            assert await raw.was_dropped()
            await raw.close()
        await until(lambda: server.pending_handshake_count == 0)
        assert server.failed_handshake_count == len(greetings)
        assert not server.connections
        await server.stop()

    run(body)


def test_a_silent_stranger_is_dropped_at_the_deadline(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HANDSHAKE_TIMEOUT_SECONDS", 0.02)

    async def body() -> None:
        server = await Server.start(LISTENER, no_handler, "127.0.0.1")
        silent, dripping = await Raw.dial(server), await Raw.dial(server)
        dripping.writer.write(b"\x00\x00")
        assert await silent.was_dropped()
        assert await dripping.was_dropped()
        await silent.close()
        await dripping.close()
        await server.stop()

    run(body)


def test_a_member_outlives_the_handshake_deadline(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HANDSHAKE_TIMEOUT_SECONDS", 0.02)

    async def body() -> None:
        server = await Server.start(LISTENER, lambda _, message: message, "127.0.0.1")
        member, stranger = await connect(DIALLER, server.endpoint, no_handler), await Raw.dial(server)
        assert await stranger.was_dropped()
        assert await member.call(LogStatusRequest("db")) == LogStatusRequest("db")
        await stranger.close()
        await member.stop()
        await server.stop()

    run(body)


def test_of_too_many_strangers_the_one_that_was_silent_for_longest_goes_and_members_get_in(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_PENDING_HANDSHAKES", 3)

    async def body() -> None:
        server = await Server.start(LISTENER, no_handler, "127.0.0.1")
        first = [await Raw.dial(server) for _ in range(3)]
        await until(lambda: server.pending_handshake_count == 3)
        fourth = await Raw.dial(server)
        assert await first[0].was_dropped()
        assert server.pending_handshake_count == 3
        await (await connect(DIALLER, server.endpoint, no_handler)).stop()
        for raw in (*first, fourth):
            await raw.close()
        await until(lambda: server.pending_handshake_count == 0)
        await server.stop()

    run(body)


def test_requests_before_the_proof_are_not_heard(run: Run) -> None:
    async def body() -> None:
        server = await Server.start(LISTENER, no_handler, "127.0.0.1")
        raw = await Raw.dial(server)
        raw.writer.write(ClientHandshake(DIALLER, server.endpoint).encode_hello())
        raw.send(REQUEST_FRAME_KIND, 1, LogStatusRequest("db"))
        assert await raw.was_dropped()
        assert not server.connections
        await raw.close()
        await server.stop()

    run(body)


def test_a_recorded_hello_opens_nothing(run: Run) -> None:
    async def body() -> None:
        server = await Server.start(LISTENER, no_handler, "127.0.0.1")
        first, dialling = await Raw.dial(server), ClientHandshake(DIALLER, server.endpoint)
        first.writer.write(dialling.encode_hello())
        proof = dialling.receive(await first.frame())[1]
        first.writer.write(proof)
        await until(lambda: len(server.connections) == 1)
        second = await Raw.dial(server)
        second.writer.write(dialling.encode_hello() + proof)
        second.send(REQUEST_FRAME_KIND, 1, LogStatusRequest("db"))
        assert await second.was_dropped()
        assert (len(server.connections), server.failed_handshake_count) == (1, 1)
        await first.close()
        await second.close()
        await server.stop()

    run(body)


def test_requests_sent_along_with_the_proof_are_heard(run: Run) -> None:
    async def body() -> None:
        server = await Server.start(LISTENER, lambda _, message: message, "127.0.0.1")
        raw, dialling = await Raw.dial(server), ClientHandshake(DIALLER, server.endpoint)
        raw.writer.write(dialling.encode_hello())
        buffer = bytearray(dialling.receive(await raw.frame())[1])
        append_message_frame(buffer, REQUEST_FRAME_KIND, 9, LogStatusRequest("db"))
        raw.writer.write(bytes(buffer))
        frame = await raw.frame()
        assert (frame.kind, frame.request_number, decode_wire_message(frame.payload)) == (
            REPLY_FRAME_KIND,
            9,
            LogStatusRequest("db"),
        )
        await raw.close()
        await server.stop()

    run(body)


@pytest.mark.parametrize(
    ("kind", "payload", "reason"),
    [
        (REQUEST_FRAME_KIND, b"\xc1", "invalid message"),
        (REQUEST_FRAME_KIND, b"", "invalid message"),
        (REPLY_FRAME_KIND, LogStatusRequest("db"), "matches no pending request"),
        (5, b"", "matches no pending request"),
        (3, b"", "matches no pending request"),
        (16, b"", "kind 16"),
        (0, b"", "kind 0"),
    ],
)
def test_a_member_that_breaks_the_protocol_is_dropped_and_nobody_crashes(
    run: Run, kind: int, payload: WireMessage | bytes, reason: str
) -> None:
    async def body() -> None:
        crashes: list[BaseException] = []
        server = await Server.start(LISTENER, no_handler, "127.0.0.1", on_crash=crashes.append)
        raw = await Raw.member(server)
        await until(lambda: len(server.connections) == 1)
        (connection,) = server.connections
        raw.send(kind, 1, payload)
        assert await raw.was_dropped()
        assert reason in await connection.close_reason_future
        assert crashes == []
        await raw.close()
        await server.stop()

    run(body)


def test_a_member_that_announces_too_much_is_dropped_before_it_comes(run: Run) -> None:
    async def body() -> None:
        server = await Server.start(LISTENER, no_handler, "127.0.0.1")
        raw = await Raw.member(server)
        raw.writer.write((limits.MAX_FRAME_BYTES + 1).to_bytes(4, "big"))
        assert await raw.was_dropped()
        await raw.close()
        await server.stop()

    run(body)


def test_a_flood_of_requests_is_read_only_as_far_as_the_bound(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_REQUESTS_PER_CONNECTION", 16)

    async def body() -> None:
        waiting: list[asyncio.Future[WireMessage | None]] = []
        most = 0

        def handler(connection: Connection, _message: WireMessage) -> asyncio.Future[WireMessage | None]:
            nonlocal most
            most = max(most, connection.unanswered_incoming_count)
            waiting.append(asyncio.get_running_loop().create_future())
            return waiting[-1]

        server = await Server.start(LISTENER, handler, "127.0.0.1")
        raw = await Raw.member(server)
        for number in range(1000):
            raw.send(REQUEST_FRAME_KIND, number, LogStatusRequest("db"))
        await until(lambda: len(waiting) == 17)
        replies: list[int] = []
        while len(replies) < 1000:
            assert len(waiting) <= len(replies) + 17
            waiting[len(replies)].set_result(CreateLogReply("db", "i"))
            replies.append((await raw.frame()).request_number)
        assert replies == list(range(1000))
        assert most == 17
        await raw.close()
        await server.stop()

    run(body)


@pytest.mark.slow
def test_replies_are_held_back_from_a_peer_that_does_not_read(run: Run) -> None:
    async def body() -> None:
        server = await Server.start(LISTENER, lambda _, message: LARGE, "127.0.0.1")
        raw = await Raw.member(server)
        await until(lambda: len(server.connections) == 1)
        (connection,) = server.connections
        for number in range(64):
            raw.send(REQUEST_FRAME_KIND, number, LogStatusRequest("db"))
        other = await connect(DIALLER, server.endpoint, no_handler)
        await until(lambda: connection.unanswered_incoming_count > 0)
        assert await other.call(LogStatusRequest("db")) == LARGE
        assert connection._send_buffer.unsent_bytes <= limits.SOCKET_WRITE_BUFFER_BYTES + (3 << 20)
        for number in range(64):
            assert (await raw.frame()).request_number == number
        assert connection.unanswered_incoming_count == 0
        await other.stop()
        await raw.close()
        await server.stop()

    run(body)


def test_a_peer_that_does_not_read_holds_up_only_itself(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_UNSENT_BYTES_PER_CONNECTION", 20 << 20)

    async def body() -> None:
        wake = asyncio.Event()

        async def sleeper(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            raw, listening = Raw(reader, writer), ServerHandshake(LISTENER)
            welcome = listening.receive(await raw.frame())
            assert isinstance(welcome, bytes)
            writer.write(welcome)
            await wake.wait()
            await raw.was_dropped()
            await raw.close()

        asleep = await asyncio.start_server(sleeper, "127.0.0.1", 0)
        awake = await Server.start(LISTENER, lambda _, message: CreateLogReply("db", "i"), "127.0.0.1")
        endpoint = awake.endpoint
        port: int = asleep.sockets[0].getsockname()[1]
        stuck = await connect(DIALLER, Endpoint(endpoint.host, port, endpoint.actor, "enam"), no_handler)
        lively = await connect(DIALLER, endpoint, no_handler)
        results: list[object] = []
        while not results:
            stuck.send_with_callback(LARGE, results.append)
            assert await lively.call(LARGE) == CreateLogReply("db", "i")
        assert isinstance(results[0], Overloaded)
        assert stuck._send_buffer.unsent_bytes <= limits.MAX_UNSENT_BYTES_PER_CONNECTION + (2 << 20)
        assert await lively.ping() < 5
        assert stuck._send_buffer.unsent_bytes > limits.SOCKET_WRITE_BUFFER_BYTES
        wake.set()
        await until(lambda: stuck._send_buffer.unsent_bytes <= limits.SOCKET_WRITE_BUFFER_BYTES)
        waiting = stuck.pending_request_count
        assert waiting >= 20
        stuck.close()
        await until(lambda: len(results) == 1 + waiting)
        assert {type(result) for result in results[1:]} == {NoReply}
        await lively.stop()
        await awake.stop()
        asleep.close()
        await asleep.wait_closed()
        await until(lambda: len(asyncio.all_tasks()) == 1)

    run(body)


def test_stopping_does_not_wait_for_a_peer_that_does_not_read(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CONNECTION_CLOSE_TIMEOUT_SECONDS", 0.02)

    async def body() -> None:
        server = await Server.start(LISTENER, lambda _, message: LARGE, "127.0.0.1")
        raw = await Raw.member(server)
        for number in range(32):
            raw.send(REQUEST_FRAME_KIND, number, LogStatusRequest("db"))
        await until(lambda: any(connection.unanswered_incoming_count for connection in server.connections))
        await server.stop()
        assert await raw.was_dropped()
        await raw.close()

    run(body)
