"""Chooses the followers of a database, and creates its log on them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from raylite.actors.cold.fork import fork_start_position
from raylite.actors.cold.recovery import recovered_log_base
from raylite.actors.core import messages as m
from raylite.actors.core.log_index import LogBase
from raylite.actors.registry.followers.calls import FollowerClient
from raylite.actors.registry.followers.surveyor import NodeSurveyor
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Error, Unreachable
from raylite.policies.lru import SqlCache
from raylite.policies.placement.followers import choose_followers
from raylite.policies.quorum import Member, Members, is_quorum
from raylite.policies.regions import Regions

_MAX_REMEMBERED_LOGS = 4096
"""Number of new logs that are remembered, so that a database's first wake need not bootstrap its log again."""


class LogBootstrapper:
    """Bootstraps a database's log: followers first join the database, and then create the log.

    Both steps are idempotent.
    """

    def __init__(self, followers: FollowerClient, surveyor: NodeSurveyor, regions: Regions) -> None:
        self._followers, self._surveyor, self._regions = followers, surveyor, regions
        self._pending: set[asyncio.Task[Member | None]] = set()
        self._bootstrapped_members: SqlCache[Members | None] = SqlCache(_MAX_REMEMBERED_LOGS)

    async def join(self, entry: DatabaseEntry) -> Members:
        """Choose five followers and have them join. An unresponsive follower is replaced by another.

        Raises:
            Unreachable: Fewer than five followers can join.
        """
        present = await self._surveyor.available_sites(cached=True)
        silent: set[str] = set()
        while True:
            left = [site for site in present if site.follower not in silent]
            chosen = choose_followers(entry.database_id, left, entry.region, self._regions)
            members = await self._join_followers(entry, chosen)
            if len(members) == limits.FOLLOWERS:
                return Members(tuple(members))
            silent |= set(chosen) - {one.follower for one in members}
            if self._surveyor.draining:
                await self._surveyor.check_nodes()  # it starts the followers that replace the draining ones
            present = await self._surveyor.available_sites()
            usable = sum(site.follower not in silent for site in present)
            if usable < limits.FOLLOWERS:
                raise Unreachable(
                    f"the followers of database {entry.name!r}",
                    f"a new or recovered database needs {limits.FOLLOWERS} followers that respond and have free "
                    f"disk space, but raylite found only {usable}",
                    "Run `raylite status` to find followers that are down or have a full disk, then try again.",
                )

    async def _join_followers(self, entry: DatabaseEntry, chosen: Sequence[str]) -> list[Member]:
        former = {one.follower: one.incarnation for one in entry.rebuilt.former} if entry.rebuilt else {}
        joins = {one: m.Join(entry.database_id, former.get(one, "")) for one in chosen}
        asked = (self._followers.call_on_shared_connection(*one) for one in joins.items())
        answers = await asyncio.gather(*asked, return_exceptions=True)
        joined = zip(chosen, answers, strict=True)
        return [Member(one, answer.incarnation) for one, answer in joined if isinstance(answer, m.Joined)]

    async def choose_replacement(
        self, database_id: str, near: str, beside: Sequence[str], without: Sequence[str]
    ) -> str:
        """Choose a follower to replace a member, preferably close to the region `near`. See `Registrar.substitute`.

        If every follower is a member already, start a follower on an unused node.
        """
        excluded = {*beside, *without}
        if all(site.follower in excluded for site in await self._surveyor.available_sites()):
            await self._surveyor.add_node()
        stay = [
            site for site in await self._surveyor.sites_on_live_nodes(cached=True) if site.follower in beside
        ]
        left = [
            site
            for site in await self._surveyor.available_sites(cached=True)
            if site.follower not in excluded
        ]
        chosen = choose_followers(database_id, left, near, self._regions, 1, stay)
        if not chosen:
            return ""
        # The primary would pass over a follower that is still starting, and raylite would then take yet another node.
        while self._surveyor.is_new(chosen[0]) and not await self._followers.responding(chosen):  # noqa: ASYNC110
            await asyncio.sleep(limits.RETRY_SECONDS)
        return chosen[0]

    async def bootstrap(self, entry: DatabaseEntry) -> None:
        """Create the log on the members, and return once a quorum has it.

        The request to a slow member continues in the background. A member that never gets it is asked again when the
        primary is reported missing. The log itself also tells that member who the members are.

        Raises:
            Unreachable: No quorum has created the log.
        """
        assert entry.members is not None, "members are written before the log is founded"
        everyone, base = entry.members.current, initial_log_base(entry, entry.members)
        left = {
            asyncio.create_task(
                self._bootstrap_member(
                    one, m.Bootstrap(entry.database_id, one.incarnation, entry.members, base)
                )
            )
            for one in everyone
        }
        bootstrapped: list[Member] = []
        while left and not is_quorum(entry.members, bootstrapped):
            done, left = await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
            bootstrapped += [member for one in done if (member := one.result()) is not None]
        self._pending |= left
        for one in left:
            one.add_done_callback(self._pending.discard)
        if not is_quorum(entry.members, bootstrapped):
            raise Unreachable(
                f"the followers of database {entry.name!r}",
                f"only {len(bootstrapped)} of {len(everyone)} respond and hold the log, which is not a quorum",
                "Run `raylite status` to find the missing followers, and try again when they are back.",
            )
        if len(bootstrapped) + len(left) == len(everyone):
            self._bootstrapped_members.put(entry.database_id, entry.members)

    async def bootstrap_once(self, entry: DatabaseEntry) -> None:
        """Create a database's log on its members, unless a recent attempt succeeded and no member failed to respond."""
        if self._bootstrapped_members.get(entry.database_id, None) != entry.members:
            await self.bootstrap(entry)

    async def _bootstrap_member(self, member: Member, message: m.Bootstrap) -> Member | None:
        with contextlib.suppress(Error):
            if isinstance(
                await self._followers.call_on_shared_connection(member.follower, message), m.Bootstrapped
            ):
                return member
        self._bootstrapped_members.put(message.database, None)
        return None


def initial_log_base(entry: DatabaseEntry, members: Members) -> LogBase | None:
    """Return where the log of a fork or a recovered database begins. Cold storage has the earlier entries."""
    if entry.rebuilt is not None:
        return recovered_log_base(entry.rebuilt, members)
    if entry.fork is None:
        return None
    position = fork_start_position(entry.database_id, Bookmark.parse(entry.fork.bookmark))
    return LogBase(position, members, (), entry.fork.time_us)
