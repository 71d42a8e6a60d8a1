"""The registry's record of a primary or replica, and the interface through which it starts and stops one."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.system import primary_actor_name


@dataclass(eq=False, slots=True)
class TrackedGuest:
    """A primary or replica that may be running.

    Attributes:
        database: The name of its database, whose lock guards this record.
        actor: Its own name.
        process: The name of its process.
        database_id: The id of its database, or "" if it must stop.
        is_started: Whether its process has been told to run it.
        limits_version: The version of the limits that it is known to have.
        run: Identifies one run of the guest. Each move or restart by the registry begins another.
    """

    database: str
    actor: str
    process: str
    database_id: str = ""
    is_started: bool = False
    limits_version: int = 0
    run: object = field(default_factory=object)

    @property
    def is_primary(self) -> bool:
        return self.actor == primary_actor_name(self.database)

    def is_wanted_by(self, entry: DatabaseEntry | None) -> bool:
        """Return whether the catalogue's entry has this very guest in this process."""
        return (
            entry is not None
            and entry.database_id == self.database_id
            and entry.processes_by_actor.get(self.actor) == self.process
        )


class ProcessPool(Protocol):
    """Runs guests in supervised processes. The caller holds the database's lock. Every method is safe to repeat."""

    async def open_guest(self, entry: DatabaseEntry, guest: TrackedGuest) -> None:
        """Have the guest's process run it, and set `is_started`. A guest that must wait is reconciled again later."""

    async def close_guest(self, guest: TrackedGuest, *, gracefully: bool) -> None:
        """Stop a guest. Without `gracefully`, its process may end before it has released its lease."""

    def abandon_guest(self, guest: TrackedGuest) -> bool:
        """Stop a guest in the background if `close_guest` would need Ray's head, and return whether it would."""

    def is_in_step(self, process: str) -> bool:
        """Return False while a process may still restart a guest because the registry has changed."""
