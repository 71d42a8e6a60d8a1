"""Estimates what a JSON body costs before it is decoded. A few bytes of JSON can become a large Python object."""

from __future__ import annotations

from typing import Final, NamedTuple

_BLOCK_BYTES: Final = 256 << 10
_NOT_STRUCTURE: Final = bytes(one for one in range(256) if one not in b'",[{')


class JsonShape(NamedTuple):
    """The number of arrays and objects in a JSON text, and an upper bound for the number of their items."""

    containers: int
    items: int


def measure_json(body: bytes) -> JsonShape:
    """Count the brackets and commas outside strings. This works in blocks, so that other threads can run."""
    containers = items = in_string = 0
    escape = b""
    for at in range(0, len(body), _BLOCK_BYTES):
        block = (escape + body[at : at + _BLOCK_BYTES]).replace(b"\\\\", b"")
        escape = b"\\" if block.endswith(b"\\") else b""
        # Removing two adjacent quotes does not change what is inside a string, and it saves most pieces.
        pieces = block.replace(b'\\"', b"").translate(None, _NOT_STRUCTURE).replace(b'""', b"").split(b'"')
        outside = b"".join(pieces[in_string::2])
        in_string ^= (len(pieces) - 1) % 2
        containers += len(outside) - outside.count(b",")
        items += len(outside)
    return JsonShape(containers, items)
