"""Why an actor was restarted (docs/operations/monitoring.md)."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Final

import msgspec

from raylite.protocol import limits


class RestartCause(enum.StrEnum):
    """Why an actor was restarted."""

    MEMORY = "out of memory"
    CRASH = "crash"
    NODE_LOST = "node lost"
    HUNG = "replaced as hung"


_CAUSES_BY_RAY_DEATH_REASON: Final = {
    "NODE_OUT_OF_MEMORY": RestartCause.MEMORY,
    "NODE_DIED": RestartCause.NODE_LOST,
    "SYSTEM_ERROR": RestartCause.CRASH,
    "INTENDED_SYSTEM_EXIT": RestartCause.CRASH,
    "WORKER_DIED": RestartCause.CRASH,
}


def restart_cause_of_ray_death(reason: str) -> RestartCause | None:
    """Convert Ray's reason for an actor's death, such as "NODE_DIED", to a `RestartCause`.

    Return None if the actor must not be restarted: it was killed or exited on purpose, or it could not be
    scheduled or constructed.
    """
    return _CAUSES_BY_RAY_DEATH_REASON.get(reason)


class Restart(msgspec.Struct, frozen=True):
    """The restarts of one actor that had the same cause.

    Attributes:
        actor: The actor's name.
        cause: The cause.
        time: The Unix time of the last of these restarts, in seconds.
        count: The number of restarts.
        running: Whether the actor runs now. An entry is made at the failure, so only the status can tell.
    """

    actor: str
    cause: RestartCause
    time: float
    count: int = 1
    running: bool = True


def recent_restarts(history: Iterable[Restart], now: float) -> tuple[Restart, ...]:
    """Return the restarts that are recent enough for `raylite status` to show."""
    return tuple(one for one in history if now - one.time <= limits.RESTART_HISTORY_RETENTION_SECONDS)


def add_restart_to_history(history: Iterable[Restart], new: Restart) -> tuple[Restart, ...]:
    """Return the recent restart history with `new` added, newest first.

    Restarts of the same actor with the same cause are merged into one entry with a count.
    """
    kept = recent_restarts(history, new.time)
    same = [one for one in kept if (one.actor, one.cause) == (new.actor, new.cause)]
    merged = msgspec.structs.replace(new, count=new.count + sum(one.count for one in same))
    return (merged, *(one for one in kept if one not in same))[: limits.MAX_RESTART_HISTORY_ENTRIES]
