"""What leaves a connection, when, and in how many writes; and connections between distant regions."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Any

import pytest
from tests.support.waiting import until
from tests.unit.runtime.stream.written import Written
from tests.unit.stream_world import KEY, LOOPS, Run, after, append, run_on

from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, Unreachable
from raylite.protocol.replication.messages import LogStatusRequest
from raylite.runtime.stream.codec import REQUEST_FRAME_KIND, WireMessage
from raylite.runtime.stream.connection import Connection, SendBuffer, WriteBatcher
from raylite.runtime.stream.handshake import Identity
from raylite.runtime.stream.server import Server, connect


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Run:
    return partial(run_on, request.param)


def made(transport: Written, delay: float = 0.0) -> SendBuffer:
    loop = asyncio.get_running_loop()
    return SendBuffer(loop, transport, WriteBatcher(loop), delay)


async def turn() -> None:
    """Everything scheduled so far has run."""
    await asyncio.sleep(0)
    await asyncio.sleep(0)


def test_all_that_is_queued_in_one_turn_is_one_write(run: Run) -> None:
    async def body() -> None:
        transport = Written()
        outgoing = made(transport)
        for number in range(1, 51):
            outgoing.queue_frame(REQUEST_FRAME_KIND, number, append(number), is_request=True)
        assert transport.writes == []
        assert outgoing.last_sent_request_number == 0
        assert outgoing.unsent_bytes > 50 * 13
        await turn()
        assert len(transport.writes) == 1
        assert transport.numbers() == list(range(1, 51))
        assert outgoing.last_sent_request_number == 50
        assert outgoing.unsent_bytes == 0
        outgoing.queue_frame(REQUEST_FRAME_KIND, 51, append(51), is_request=True)
        await turn()
        assert len(transport.writes) == 2

    run(body)


def ignore(_loop: asyncio.AbstractEventLoop, _context: dict[str, Any]) -> None:
    """It is expected."""


def test_a_connection_that_cannot_write_keeps_no_other_from_it(run: Run) -> None:
    class Broken(Written):
        def write(self, data: bytes | bytearray | memoryview) -> None:
            raise RuntimeError("the handler is closed")

    async def body() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(ignore)
        write_batcher, transports = WriteBatcher(loop), [Written(), Broken(), Written()]
        outgoing = [SendBuffer(loop, transport, write_batcher) for transport in transports]
        for one in outgoing:
            one.queue_frame(REQUEST_FRAME_KIND, 1, append(1), is_request=True)
        await turn()
        await turn()
        assert [transport.numbers() for transport in transports] == [[1], [], [1]]

    run(body)


def test_much_in_one_turn_does_not_gather(run: Run) -> None:
    async def body() -> None:
        transport = Written()
        outgoing = made(transport)
        for number in range(1, 9):
            outgoing.queue_frame(REQUEST_FRAME_KIND, number, append(number, 1 << 19), is_request=True)
            assert outgoing.unsent_bytes <= limits.SOCKET_WRITE_BUFFER_BYTES
        await turn()
        assert transport.numbers() == list(range(1, 9))

    run(body)


def test_a_message_that_is_too_large_leaves_no_byte_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_FRAME_BYTES", 5000)

    async def body() -> None:
        transport = Written()
        outgoing = made(transport)
        outgoing.queue_frame(REQUEST_FRAME_KIND, 1, append(1), is_request=True)
        with pytest.raises(LimitExceeded):
            outgoing.queue_frame(REQUEST_FRAME_KIND, 2, append(2, 5000), is_request=True)
        outgoing.queue_frame(REQUEST_FRAME_KIND, 3, append(3), is_request=True)
        await turn()
        assert transport.numbers() == [1, 3]

    run_on("asyncio", body)


@pytest.mark.slow
def test_a_delay_keeps_order_and_holds_each_write_as_long(run: Run) -> None:
    async def body() -> None:
        transport = Written()
        outgoing = made(transport, 0.05)
        queued: list[float] = []
        for number in range(1, 31):
            queued.append(time.monotonic())
            outgoing.queue_frame(REQUEST_FRAME_KIND, number, append(number), is_request=True)
            await after(0.002)
        assert outgoing.unsent_bytes > 0
        assert outgoing.last_sent_request_number < 30
        await until(lambda: outgoing.last_sent_request_number == 30)
        assert transport.numbers() == list(range(1, 31))
        assert outgoing.unsent_bytes == 0
        first, last = transport.writes[0][0], transport.writes[-1][0]
        assert first - queued[0] >= 0.047
        assert last - queued[-1] >= 0.047
        assert last - queued[0] < 30 * 0.05, "writes are delayed side by side, not one after another"

    run(body)


def test_what_is_delayed_is_lost_when_it_stops() -> None:
    async def body() -> None:
        transport = Written()
        outgoing = made(transport, 0.01)
        outgoing.queue_frame(REQUEST_FRAME_KIND, 1, append(1), is_request=True)
        await turn()
        outgoing.queue_frame(REQUEST_FRAME_KIND, 2, append(2), is_request=True)
        outgoing.discard_frames()
        await after(0.03)
        assert transport.writes == []
        assert (outgoing.last_sent_request_number, outgoing.unsent_bytes) == (0, 0)

    run_on("asyncio", body)


def echo(_connection: Connection, message: WireMessage) -> WireMessage:
    return message


def far(one: str, other: str) -> float:
    return 0.0 if one == other else 0.04


@pytest.mark.slow
def test_distant_regions_are_a_round_trip_apart_and_near_ones_are_not(run: Run) -> None:
    async def body() -> None:
        here = Identity("primary:shop", "weur", KEY)
        for region, least in (("enam", 0.077), ("weur", 0.0)):
            server = await Server.start(Identity("follower:1", region, KEY), echo, "127.0.0.1", distance=far)
            connection = await connect(here, server.endpoint, echo, distance=far)
            fastest = min([await connection.ping() for _ in range(5)])
            assert least <= fastest < least + 0.07
            begin = time.monotonic()
            replies: list[object] = []
            for number in range(100):
                connection.send_with_callback(append(number), replies.append)
            assert await connection.call(LogStatusRequest("db")) == LogStatusRequest("db")
            assert replies == [append(number) for number in range(100)]
            assert time.monotonic() - begin < 100 * 0.04
            await connection.stop()
            await server.stop()

    run(body)


def test_a_request_that_is_still_on_its_delayed_way_has_not_left(run: Run) -> None:
    async def body() -> None:
        server = await Server.start(Identity("follower:1", "enam", KEY), echo, "127.0.0.1")
        connection = await connect(Identity("p", "weur", KEY), server.endpoint, echo, distance=far)
        call = asyncio.ensure_future(connection.call(LogStatusRequest("db")))
        await turn()
        connection.close()
        with pytest.raises(Unreachable):
            await call
        await connection.stop()
        await server.stop()

    run(body)


def test_burst_of_reads_reaches_the_peer_before_its_end(run):
    async def body():
        transport, batcher = Written(), WriteBatcher(asyncio.get_running_loop())
        connection = Connection(transport, None, None, None, None, write_batcher=batcher)
        for number in range(1, 21):
            connection.start_request(append(number))
            connection.flush_to_keep_peer_busy()
        assert (len(transport.writes), transport.numbers()[-1]) == (3, 17)
        await turn()
        assert transport.numbers() == [*range(1, 21)]

    run(body)
