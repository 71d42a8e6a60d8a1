"""The compression of frames between regions."""

import asyncio
from random import Random

import pytest
import zstandard
from tests.unit.runtime.stream.written import Written
from tests.unit.stream_world import KEY

from raylite.protocol.replication.messages import LogStatusRequest
from raylite.runtime.stream.codec import COMPRESSED, FrameParser, ProtocolViolation, append_frame
from raylite.runtime.stream.compression import FrameCompressor
from raylite.runtime.stream.connection import SendBuffer
from raylite.runtime.stream.handshake import Identity
from raylite.runtime.stream.server import Server, connect


def sent(payloads):
    transport = Written()
    buffer = SendBuffer(None, transport, None, 0.0, FrameCompressor())
    for payload in payloads:
        buffer.queue_encoded_frame(1, 0, payload)
        buffer.flush()
    return [data for _, data in transport.writes]


def parser():
    made = FrameParser(32 << 20)
    made.accepts_compressed = True
    return made


def test_frames_arrive_in_order_however_the_bytes_are_split():
    chance, frames, received = Random(1), parser(), []
    payloads = [chance.randbytes(size) for size in (5, 2000, 0, 61_427, 300_000, 7, 17 << 20, 9, 70_000)]
    data, at = b"".join(sent(payloads)), 0
    while at < len(data):
        frames.feed(data[at : (at := at + chance.choice((1, 13, 5000, 200_000)))])
        received += [bytes(frame.payload) for frame in iter(frames.next_frame, None)]
    assert received == payloads


def test_a_page_that_is_sent_again_costs_about_its_changed_bytes():
    page = Random(1).randbytes(4096)
    assert len(sent([page, Random(2).randbytes(100) + page[100:]])[1]) < 200


@pytest.mark.parametrize(
    "block", [b"not zstd", zstandard.compress(bytes(100_000)), zstandard.compress(bytes(9 << 20))], ids=len
)
def test_an_invalid_or_oversized_block_ends_the_connection(block):
    frames, handshake, data = parser(), FrameParser(1000), bytearray()
    append_frame(data, COMPRESSED, 0, block)
    for one in (frames, handshake):
        one.feed(bytes(data))
    with pytest.raises(ProtocolViolation):
        frames.next_frame()
    assert handshake.next_frame().kind == COMPRESSED, "nothing is decompressed before authentication"


@pytest.mark.parametrize(
    ("name", "region", "is_on", "expected"),
    [
        ("replica:a", "weur", True, True),
        ("replica:a", "enam", True, False),
        ("driver:1", "weur", True, False),
        ("replica:a", "weur", False, False),
    ],
)
def test_only_actors_in_other_regions_get_compressed_frames(name, region, is_on, expected):
    async def main():
        server = await Server.start(
            Identity("primary:a", "enam", KEY, compresses=is_on), lambda _, message: message, "127.0.0.1"
        )
        connection = await connect(Identity(name, region, KEY), server.endpoint, lambda *_: None)
        assert await connection.call(message := LogStatusRequest("x" * 5000)) == message
        assert (connection._frame_parser._decompression is not None) == expected
        await connection.stop()
        await server.stop()

    asyncio.run(main())
