"""A transport that records what is written to it."""

from __future__ import annotations

import asyncio
import time

from raylite.protocol import limits
from raylite.runtime.stream.codec import FrameParser


class Written(asyncio.Transport):
    """A transport that keeps each write with its time."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[tuple[float, bytes]] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.writes.append((time.monotonic(), bytes(data)))

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert high == limits.SOCKET_WRITE_BUFFER_BYTES

    def numbers(self) -> list[int]:
        frames = FrameParser(limits.MAX_FRAME_BYTES)
        frames.feed(b"".join(data for _, data in self.writes))
        found: list[int] = []
        while (frame := frames.next_frame()) is not None:
            found.append(frame.request_number)
        return found
