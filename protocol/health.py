"""What hosts, primaries and followers report about their ability to serve (docs/internals/failover.md)."""

from __future__ import annotations

import enum

import msgspec


class Fault(enum.StrEnum):
    """Why a primary does not serve."""

    OPENING = "is still opening"
    REPLAYING = "is still bringing its file up to date"
    NO_QUORUM = "has no quorum"
    CANNOT_WRITE = "cannot write"
    CANNOT_READ = "cannot read"
    CANNOT_OPEN = "cannot open"
    SILENT = "runs in a process that does not respond"
    CRASHING = "runs in a process that keeps restarting"
    BLOCKED = "may hold the only evidence of a lost write"


class Trouble(msgspec.Struct, frozen=True):
    """A primary's fault, with the error that has caused it, if any."""

    fault: Fault
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.fault} ({self.detail})" if self.detail else str(self.fault)


class Readiness(enum.IntEnum):
    """How well a node could run one database's primary, from worst to best."""

    UNFIT = 0
    """The node reaches no quorum of the database's followers, or its disk fails."""
    NEEDS_DOWNLOAD = 1
    HAS_FILE = 2
    """A file on the node and the followers' logs suffice, without cold storage."""
