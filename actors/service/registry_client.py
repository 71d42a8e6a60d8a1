"""The port through which actors call the registry, and its implementation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

from raylite.policies import limits
from raylite.policies.quorum import Members
from raylite.policies.system import REGISTRY


class Registrar(Protocol):
    """The registry operations that primaries and followers use.

    Every method raises an `Error` if the registry does not respond in time.
    """

    async def substitute(self, database_id: str, beside: Sequence[str], without: Sequence[str]) -> str:
        """Return a follower to replace a lost one, or "" if there is none.

        `beside` names the followers that stay. `without` names those that must not be chosen.
        """
        ...

    async def note_members(self, database_id: str, members: Members) -> None:
        """Durably record a database's members, which its next primary contacts first."""
        ...

    async def members_of(self, database_id: str) -> Members | None:
        """Return the last recorded members, or None for an unknown database. They are a hint, not a quorum."""
        ...

    async def held_by_others(self, follower: str, database_ids: Sequence[str]) -> Sequence[str]:
        """Return those of the databases of which the follower is certainly no longer a member."""
        ...

    async def rest(self, database_id: str) -> bool:
        """Ask to hibernate an idle database. Return whether its actors were stopped."""
        ...


class RegistryClient:
    """Implements `Registrar` with actor calls. `call` takes an actor name, a method name and the arguments."""

    def __init__(self, call: Callable[..., Awaitable[Any]]) -> None:
        self._call = call

    async def substitute(self, database_id: str, beside: Sequence[str], without: Sequence[str]) -> str:
        """See `Registrar.substitute`."""
        found: str = await self._call(REGISTRY, "substitute", database_id, tuple(beside), tuple(without))
        return found

    async def note_members(self, database_id: str, members: Members) -> None:
        """See `Registrar.note_members`."""
        await self._call(REGISTRY, "note_members", database_id, members)

    async def members_of(self, database_id: str) -> Members | None:
        """See `Registrar.members_of`."""
        found: Members | None = await self._call(REGISTRY, "members_of", database_id)
        return found

    async def held_by_others(self, follower: str, database_ids: Sequence[str]) -> Sequence[str]:
        """See `Registrar.held_by_others`."""
        found: Sequence[str] = await self._call(REGISTRY, "held_by_others", follower, tuple(database_ids))
        return found

    async def rest(self, database_id: str) -> bool:
        """See `Registrar.rest`."""
        found: bool = await self._call(REGISTRY, "rest", database_id, seconds=2 * limits.SETTLE_SECONDS)
        return found
