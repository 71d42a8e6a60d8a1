"""Channels on a multiplexed socket, over a pipe in memory and on virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random

import pytest
from tests.support import virtual_loop
from tests.unit.runtime.stream.pipes import HOST, LATENCY_SECONDS, World
from tests.unit.stream_world import DIALLER, LARGE, append

from raylite.protocol import limits
from raylite.protocol.errors import NoReply, Unreachable
from raylite.runtime.stream import channel as channels
from raylite.runtime.stream import channel_codec as wire
from raylite.runtime.stream import multiplexed_socket
from raylite.runtime.stream.codec import (
    FRAME_HEADER_STRUCT,
    PING,
    REQUEST_FRAME_KIND,
    WireMessage,
    append_message_frame,
)
from raylite.runtime.stream.connection import Connection


def test_channel_carries_requests_both_ways_and_names_its_caller() -> None:
    async def main() -> None:
        world = World()
        connection = await world.open("primary:a")
        assert await connection.call(LARGE) == LARGE
        (accepted,) = world.parties["primary:a"].connections
        assert (accepted.peer.actor_name, accepted.peer.region) == (DIALLER.actor_name, DIALLER.region)
        assert await accepted.call(append(2)) == append(2)

    virtual_loop.run(main())


def test_channel_to_the_process_itself_opens_without_a_round_trip() -> None:
    async def main() -> None:
        world, began = World(), virtual_loop.now()
        assert await (await world.open(HOST)).call(append(1)) == append(1)
        assert virtual_loop.now() - began == pytest.approx(2 * LATENCY_SECONDS)

    virtual_loop.run(main())


def test_refusal_says_that_nothing_was_received() -> None:
    async def main() -> None:
        world = World()
        with pytest.raises(Unreachable, match=multiplexed_socket.NO_SUCH_ACTOR_REASON):
            await world.dialler.open_channel("primary:absent", world.caller, Connection)
        uncommitted = await world.dialler.open_channel(HOST, world.caller, Connection)
        with pytest.raises(Unreachable):
            await uncommitted.call(append(1))
        assert world.dialler.channel_count == world.listener.channel_count == 0

    virtual_loop.run(main())


def test_messages_of_many_channels_leave_in_one_write_of_the_same_flush() -> None:
    async def main() -> None:
        world = World()
        connections = [await world.open(f"primary:{number}") for number in range(50)]
        out, back = world.out.writes, world.back.writes
        replies = [one.start_request(append(1)) for one in connections]
        world.write_batcher.flush()
        assert world.out.writes == out + 1
        await asyncio.gather(*replies)
        assert (world.out.writes, world.back.writes) == (out + 1, back + 1)

    virtual_loop.run(main())


def test_large_response_does_not_delay_a_neighbour() -> None:
    async def main() -> None:
        world, huge = World(), append(1, 24 << 20)
        bulk, small = await world.open("primary:bulk", lambda *_: huge), await world.open("primary:small")
        response = bulk.start_request(append(1))
        await asyncio.sleep(3 * LATENCY_SECONDS)
        before = world.back.written_bytes
        await small.call(append(2))
        assert world.back.written_bytes - before < 6 << 20
        assert not response.done()
        assert await response == huge

    virtual_loop.run(main())


def stall(world: World, name: str) -> Callable[[], None]:
    """Stop a guest's connection from reading, and return the function that resumes it."""
    (accepted,) = world.parties[name].connections
    accepted._transport.pause_reading()
    return accepted._transport.resume_reading


def test_stalled_reader_gets_one_window_and_blocks_no_neighbour() -> None:
    async def main() -> None:
        world = World()
        stalled, other = (
            await world.open("primary:stalled", lambda *_: None),
            await world.open("primary:other"),
        )
        resume = stall(world, "primary:stalled")
        replies = asyncio.gather(*(stalled.start_request(LARGE) for _ in range(12)))
        await asyncio.sleep(5)
        assert (
            world.out.written_bytes < channels.FLOW_CONTROL_WINDOW_BYTES + wire.MAX_DATA_FRAME_PAYLOAD_BYTES
        )
        assert await other.call(LARGE) == LARGE
        resume()
        assert await replies == [None] * 12

    virtual_loop.run(main())


def test_full_socket_resets_only_the_channel_that_buffers_most(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multiplexed_socket, "MAX_BUFFERED_BYTES_PER_SOCKET", 3 << 20)

    async def main() -> None:
        world = World()
        greedy, modest = await world.open("primary:greedy"), await world.open("primary:modest")
        lost, kept = greedy.start_request(append(1, 5 << 19)), modest.start_request(LARGE)
        with pytest.raises(NoReply, match="buffered more than"):
            await lost
        assert await kept == LARGE
        assert world.dialler._buffered_bytes == 0

    virtual_loop.run(main())


def test_both_sides_limit_the_number_of_channels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multiplexed_socket, "MAX_CHANNELS_PER_SOCKET", 2)

    async def main() -> None:
        world = World()
        first, _ = await world.open("primary:a"), await world.open("primary:b")
        with pytest.raises(Unreachable, match="limit of 2"):
            await world.open("primary:c")
        first.close()
        await world.open("primary:c")
        world.inject(
            wire.OPEN_FRAME_KIND,
            99,
            wire.encode_open_request(wire.OpenChannelRequest("primary:a", "x", "weur")),
        )
        assert world.listener.channel_count == 2

    virtual_loop.run(main())


def test_bug_in_a_handler_ends_only_its_channel_and_reaches_only_its_guest() -> None:
    def broken(connection: Connection, message: WireMessage) -> None:
        raise KeyError("a bug")

    async def main() -> None:
        world = World()
        bad, good = await world.open("primary:bad", broken), await world.open("primary:good")
        lost, kept = bad.start_request(append(1)), good.start_request(append(2))
        with pytest.raises(NoReply):
            await lost
        assert await kept == append(2)
        assert [(name, type(error)) for name, error in world.crashes] == [("primary:bad", KeyError)]

    virtual_loop.run(main())


@pytest.mark.parametrize(
    "frames",
    [
        [(wire.DATA_FRAME_KIND, b"\xff" * 20)],
        [(wire.CREDIT_FRAME_KIND, b"x")],
        [(wire.CREDIT_FRAME_KIND, wire.encode_flow_control_credit(1))],
        [(wire.ACCEPT_FRAME_KIND, b"")],
        [
            (wire.DATA_FRAME_KIND, FRAME_HEADER_STRUCT.pack(1 << 27, 1, 1)),
            *[(wire.DATA_FRAME_KIND, bytes(wire.MAX_DATA_FRAME_PAYLOAD_BYTES))] * 128,
        ],
    ],
    ids=["garbage", "short credit", "excess credit", "accept", "beyond the window"],
)
def test_violation_ends_only_its_channel(frames: list[tuple[int, bytes]]) -> None:
    async def main() -> None:
        world = World()
        bad, good = await world.open("primary:bad"), await world.open("primary:good")
        stall(world, "primary:bad")
        for kind, payload in frames:
            world.inject(kind, 1, payload)
        await bad.close_reason_future
        assert await good.call(append(1)) == append(1)
        assert not world.crashes

    virtual_loop.run(main())


@pytest.mark.parametrize("seed", range(10))
def test_arbitrary_frames_raise_nothing_and_leak_nothing(seed: int) -> None:
    random, request = Random(seed), bytearray()
    append_message_frame(request, REQUEST_FRAME_KIND, 1, append(1))
    opening = wire.encode_open_request(wire.OpenChannelRequest("primary:a", "x", "weur"))
    payloads = (
        b"",
        bytes(request),
        bytes(request[:20]),
        opening,
        wire.encode_flow_control_credit(0),
        random.randbytes(30),
    )

    async def main() -> None:
        world, newest = World(), 1
        await world.open("primary:a")
        world.back.is_stalled = True
        for _ in range(300):
            kind = random.choice(
                (
                    PING,
                    *range(wire.OPEN_FRAME_KIND, wire.CLOSE_FRAME_KIND + 1),
                    wire.DATA_FRAME_KIND,
                    wire.DATA_FRAME_KIND,
                )
            )
            if kind == wire.OPEN_FRAME_KIND:
                newest += 1
                world.inject(kind, newest, random.choice((opening, opening, *payloads)))
            else:
                world.inject(kind, newest - random.randrange(2), random.choice(payloads))
            await asyncio.sleep(0)
        assert world.listener.is_open
        world.inject(random.randrange(wire.CLOSE_FRAME_KIND + 1, 256), 1)
        await asyncio.sleep(1)
        assert (world.listener.is_open, world.listener.channel_count, world.listener._buffered_bytes) == (
            False,
            0,
            0,
        )
        assert not [*world.parties["primary:a"].connections, *world.crashes]

    virtual_loop.run(main())


def test_reused_channel_number_ends_the_socket() -> None:
    async def main() -> None:
        world = World()
        connection = await world.open("primary:a")
        world.inject(
            wire.OPEN_FRAME_KIND,
            1,
            wire.encode_open_request(wire.OpenChannelRequest("primary:a", "x", "weur")),
        )
        await connection.close_reason_future
        assert not world.listener.is_open

    virtual_loop.run(main())


def test_close_delivers_the_backlog_and_frees_both_sides() -> None:
    async def main() -> None:
        world, received = World(), list[WireMessage]()
        connection = await world.open("primary:a", lambda _, message: received.append(message))
        connection.send_with_callback(append(1, 3 << 20), lambda reply: None)
        connection.close()
        await asyncio.sleep(2 * limits.CONNECTION_CLOSE_TIMEOUT_SECONDS)
        assert received == [append(1, 3 << 20)]
        assert world.dialler.channel_count == world.listener.channel_count == 0
        assert not [*world.caller.connections, *world.parties["primary:a"].connections]

    virtual_loop.run(main())


def test_one_ping_watches_all_channels_and_detects_a_hung_peer() -> None:
    async def main() -> None:
        world, round_trips = World(), list[float]()
        connections = [await world.open(f"primary:{number}") for number in range(20)]
        world.dialler.start_pinging(round_trips.append)
        await asyncio.sleep(30)
        assert 10 < len(round_trips) < 30
        assert world.dialler.is_open
        world.out.is_stalled = True
        with pytest.raises(NoReply, match="did not respond to a ping"):
            await connections[0].call(
                append(1), limits.PRIMARY_UNRESPONSIVE_SECONDS + 2 * limits.PEER_UNRESPONSIVE_SECONDS
            )
        await asyncio.sleep(0)
        assert not any(one.is_open for one in connections)

    virtual_loop.run(main())


def test_simulated_distance_delays_a_channel_once() -> None:
    async def main() -> None:
        world = World(delay=0.5)
        connection = await world.open("primary:a")
        began = virtual_loop.now()
        await connection.call(append(1))
        assert virtual_loop.now() - began == pytest.approx(0.5 + 2 * LATENCY_SECONDS)

    virtual_loop.run(main())
