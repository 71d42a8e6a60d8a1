"""The methods by which the registry and operators inspect and repair a primary's followers and archive."""

from __future__ import annotations

from collections.abc import Sequence

from raylite.actors.core.leader import Leader
from raylite.actors.primary.archiving import Archiving
from raylite.actors.primary.duties import Duties
from raylite.actors.primary.opening import Opening
from raylite.actors.primary.past import PastMethods
from raylite.actors.primary.replicator import Replicator
from raylite.actors.primary.resolution import Resolution
from raylite.actors.service.service import Service
from raylite.policies.errors import NotPrimary
from raylite.policies.status import Verified
from raylite.policies.system import PrimaryConfig


class ControlMethods(PastMethods, Service):
    """The base class of `Primary`, which sets these attributes. Each optional one is None until its part starts."""

    config: PrimaryConfig
    replicator: Replicator | None
    archiving: Archiving | None
    _opening: Opening
    _duties: Duties | None

    async def replace_follower(self, follower: str, other: str = "") -> str:
        """See `Replacing.replace`."""
        await self._opening.wait()
        if self._duties is None:
            raise NotPrimary(self.config.database, 0)
        return await self._duties.replacing.replace(follower, other)

    async def current_members(self) -> tuple[str, ...]:
        """Return the followers, or () if that is not certain. Unlike `status`, this renews a guest's lease."""
        leader = self._leader()
        if (
            self.replicator is None
            or leader is None
            or not await self.replicator.has_lease()
            or leader.changes_members
        ):
            return ()
        return tuple(one.follower for one in leader.members.current)

    async def flush(self) -> None:
        """Return once cold storage holds every confirmed entry, or at once if cold storage is off.

        Raises `NotPrimary` if this primary does not open, and `Unreachable` if the upload fails or times out.
        """
        if not self.settings.cold:
            return
        await self._opening.wait()
        leader = self._leader()
        if leader is None or self.archiving is None:
            raise self._opening.problem or NotPrimary(self.config.database, self._epoch())
        await self.archiving.flush(leader.committed)

    async def resolve_followers(self, others: Sequence[str]) -> list[str]:
        """Accept the loss of confirmed entries that this primary's log lacks. See `Resolution`."""
        if self.replicator is None:
            raise NotPrimary(self.config.database, 0)
        resolution = Resolution(self, self.replicator)
        done = resolution.unblock()
        if done:
            await self._opening.wait()
        return [*done, *await resolution.release_followers(others)]

    async def resolve_cold_storage(self, take: bool) -> list[str]:
        """Report an archive that ends in another history, or take it over. See `Resolution`."""
        if not self.settings.cold:
            return []
        if self.replicator is None or self.archiving is None:
            raise NotPrimary(self.config.database, self._epoch())
        resolution = Resolution(self, self.replicator)
        if not take:
            return await resolution.check_cold_storage(self.archiving)
        return await resolution.take_cold_storage(self.archiving, self.past.take)

    async def verified(self, found: Verified) -> None:
        """See `PastMethods.verified`."""
        if self._duties is not None:
            await self._duties.verified(found)

    def _epoch(self) -> int:
        return self.replicator.core.epoch if self.replicator else 0

    def _leader(self) -> Leader | None:
        return self.replicator.core.leader if self.replicator else None
