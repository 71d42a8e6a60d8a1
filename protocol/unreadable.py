"""The error of a read that a disk has failed. It is internal, so it is not in `protocol.errors`."""

from __future__ import annotations

from raylite.protocol.errors import Corrupt, Unreachable


class Unreadable(Corrupt):
    """A disk has failed a read. Its file is rebuilt like a corrupt one, but the log is intact."""

    def _format_summary(self) -> str:
        return self.for_clients().summary

    def for_clients(self) -> Unreachable:
        """Return the error that clients get. They retry it, because a rebuild or a failover ends the fault."""
        return Unreachable(f"the disk of {self.where} cannot be read", self.reason)
