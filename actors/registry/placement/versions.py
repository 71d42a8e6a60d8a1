"""Orders the registry's messages to hosts and to the routing actor."""

from __future__ import annotations

from raylite.protocol.hosting import ASSIGNMENT_VERSION_COUNTER_BITS


class MessageVersionCounter:
    """Issues version numbers that order the registry's messages to host actors and the routing actor.

    They exceed the versions of all earlier registries. Set `epoch` to the registry's epoch before use.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self._issued_count = 0

    def next_version(self) -> int:
        """Return a message version that is higher than any issued by this registry or an earlier one."""
        assert self.epoch, "the catalogue is open"
        self._issued_count += 1
        return self.epoch << ASSIGNMENT_VERSION_COUNTER_BITS | self._issued_count
