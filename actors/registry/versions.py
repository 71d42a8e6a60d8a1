"""Orders the registry's messages to hosts and to the routing actor."""

from __future__ import annotations


class Versions:
    """Draws numbers that exceed all those of earlier registries. Set `epoch` before the first draw."""

    def __init__(self) -> None:
        self.epoch, self._counter = 0, 0

    def draw(self) -> int:
        """Return the next version."""
        assert self.epoch, "the catalogue is open"
        self._counter += 1
        return self.epoch << 32 | self._counter
