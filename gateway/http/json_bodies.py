"""Measures a JSON body before it is decoded. A few bytes of JSON can become a large Python object."""

from __future__ import annotations

from typing import Final

_NOT_STRUCTURE: Final = bytes(one for one in range(256) if one not in b'",[{')


class JsonShape:
    """Counts the brackets and commas outside the strings of a JSON text, which it gets in blocks.

    Attributes:
        containers: The number of arrays and objects.
        items: An upper bound for the number of their items.
        typed_values: About the number of objects with the key `type`, as Hrana's values have.
    """

    def __init__(self) -> None:
        self.containers = self.items = self.typed_values = 0
        self._is_in_string = self._ends_in_escape = False

    def feed(self, block: bytes) -> None:
        """Count the next block."""
        if self._ends_in_escape or b"\\" in block:
            block = (b"\\" * self._ends_in_escape + block).replace(b"\\\\", b"").replace(b'\\"', b"")
        self._ends_in_escape = block.endswith(b"\\")
        # Removing two adjacent quotes does not change what is inside a string, and it saves most pieces.
        pieces = block.translate(None, _NOT_STRUCTURE).replace(b'""', b"").split(b'"')
        outside = b"".join(pieces[self._is_in_string :: 2])
        self._is_in_string ^= len(pieces) % 2 == 0
        self.containers += len(outside) - outside.count(b",")
        self.items += len(outside)
        self.typed_values = min(self.containers, self.typed_values + block.count(b'"type"'))
