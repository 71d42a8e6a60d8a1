"""Compresses the frames of a socket between two regions, as one zstd stream in each direction.

The stream's window holds the pages of recent commits, so a page that is sent again costs little more than its changed
bytes. The log itself keeps whole pages, so replaying an entry stays idempotent.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Final, cast

with suppress(ModuleNotFoundError):  # `raylite-client` imports this module, but opens no such socket
    import zstandard

_WINDOW_LOG: Final = 19
"""The stream remembers 512 KiB, or 128 pages. Each end of a socket needs about that much memory."""
_BLOCK_BYTES: Final = 60 << 10
"""The input of one compressed frame. Even random bytes then fit in a frame of a multiplexed socket."""
_MIN_FIRST_WRITE_BYTES: Final = 1 << 10
"""A socket that only carries acknowledgements allocates no stream."""
_MAX_WRITE_BYTES: Final = 16 << 20
"""A larger write is a forwarded result, whose compression would block the event loop."""


class FrameCompressor:
    """The sending end of a stream."""

    def __init__(self) -> None:
        self._stream: zstandard.ZstdCompressionObj | None = None

    def should_compress(self, size_bytes: int) -> bool:
        """Return whether a write of this size goes through the stream. Other writes bypass it."""
        is_worthwhile = self._stream is not None or size_bytes >= _MIN_FIRST_WRITE_BYTES
        return is_worthwhile and size_bytes <= _MAX_WRITE_BYTES

    def compress(self, frames: bytearray) -> Iterator[bytes]:
        """Yield the compressed blocks of one write, which consists of whole frames."""
        if self._stream is None:
            parameters = zstandard.ZstdCompressionParameters.from_level(1, window_log=_WINDOW_LOG)
            self._stream = zstandard.ZstdCompressor(compression_params=parameters).compressobj()
        for start in range(0, len(frames), _BLOCK_BYTES):
            block = self._stream.compress(frames[start : start + _BLOCK_BYTES])
            yield block + self._stream.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK)


class _BoundedOutput(bytearray):
    def write(self, data: bytes) -> int:
        if len(self) + len(data) > _BLOCK_BYTES:
            raise ValueError(f"a block expands to more than {_BLOCK_BYTES} bytes")
        self.extend(data)
        return len(data)


class FrameDecompressor:
    """The receiving end of a stream."""

    def __init__(self) -> None:
        self._output = _BoundedOutput()
        decompressor = zstandard.ZstdDecompressor(max_window_size=1 << _WINDOW_LOG)
        self._stream = decompressor.stream_writer(cast("IO[bytes]", self._output))

    def decompress(self, block: memoryview) -> bytes:
        """Return the bytes of the next block. Raise `ValueError` if it is invalid or expands too far."""
        try:
            self._stream.write(block)
            return bytes(self._output)
        except zstandard.ZstdError as error:
            raise ValueError(str(error)) from error
        finally:
            self._output.clear()
