"""Computes the checksums of WAL frames with NumPy, which a primary imports only for a restore.

The checksum is a linear recurrence (see `wal_format`). So n words act on it as one 2x2 matrix, plus two dot products
of the words with constant weights.
"""

from __future__ import annotations

import struct
from typing import Final

import numpy as np
import numpy.typing as npt

from raylite.actors.storage.wal_format import FRAME_BYTES, PAGE_SIZE, ByteOrder, Checksum

Uint32Array = npt.NDArray[np.uint32]
_UINT32_MASK: Final = 0xFFFFFFFF
_CHECKSUM_STRUCT = struct.Struct(">II")


def fill_frame_checksums(frames: bytearray, salts: bytes, start: Checksum, order: ByteOrder) -> Checksum:
    """Fill in the salts and checksums of a buffer of complete frames, and return the last frame's checksum."""
    words = np.frombuffer(frames, "<u4" if order == "little" else ">u4").reshape(-1, FRAME_BYTES // 4)
    first = words.dot(_FRAME_CHECKSUM_WEIGHTS[0]).tolist()
    second = words.dot(_FRAME_CHECKSUM_WEIGHTS[1]).tolist()
    (a, b), (c, d) = _FRAME_CHECKSUM_MATRIX
    s1, s2 = start
    for index, (x, y) in enumerate(zip(first, second, strict=True)):
        s1, s2 = (a * s1 + b * s2 + x) & _UINT32_MASK, (c * s1 + d * s2 + y) & _UINT32_MASK
        frames[index * FRAME_BYTES + 8 : index * FRAME_BYTES + 16] = salts
        _CHECKSUM_STRUCT.pack_into(frames, index * FRAME_BYTES + 16, s1, s2)
    return s1, s2


def _linear_checksum_coefficients(
    pairs: int,
) -> tuple[list[Checksum], list[Checksum], tuple[Checksum, Checksum]]:
    """Return the coefficients that express the WAL checksum of `pairs` pairs of words as a linear function.

    They are the weights of each pair in the sums s1 and s2, and the 2x2 matrix that multiplies the initial checksum.
    """
    first: list[Checksum] = []
    second: list[Checksum] = []
    (a, b) = (1, 0)
    (c, d) = (0, 1)
    for _ in range(pairs):
        first.append(((a + b) & _UINT32_MASK, b))
        second.append(((c + d) & _UINT32_MASK, d))
        a, b, c, d = (
            (a + b) & _UINT32_MASK,
            (a + 2 * b) & _UINT32_MASK,
            (c + d) & _UINT32_MASK,
            (c + 2 * d) & _UINT32_MASK,
        )
    return first[::-1], second[::-1], ((a, b), (c, d))


def _frame_checksum_coefficients() -> tuple[tuple[Uint32Array, Uint32Array], tuple[Checksum, Checksum]]:
    """Return the word weights and the 2x2 matrix that compute a WAL frame's checksum with two dot products.

    The frame's salts and its checksum field have weight zero.
    """
    first, second, step = _linear_checksum_coefficients(1 + PAGE_SIZE // 8)
    for weights in (first, second):
        weights[1:1] = [(0, 0), (0, 0)]
    return (np.array(first, np.uint32).ravel(), np.array(second, np.uint32).ravel()), step


_FRAME_CHECKSUM_WEIGHTS, _FRAME_CHECKSUM_MATRIX = _frame_checksum_coefficients()
