"""Chooses the followers of a database, and creates its log on them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from raylite.actors.cold.fork import fork_start_position
from raylite.actors.cold.recovery import log_start_after_recovery
from raylite.actors.registry.followers.calls import FollowerClient
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.followers.vacancies import Vacancies
from raylite.policies.placement.followers import choose_followers
from raylite.policies.placement.location import follower_regions
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.quorum import Member, Members, is_quorum, majority
from raylite.protocol.regions import Regions
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.log_base import LogBase
from raylite.protocol.system import FollowerLocation
from raylite.runtime.platform.machine import token_hex

_BOOTSTRAPPED_LOG_CACHE_SIZE = 4096
"""Number of new logs that are remembered, so that a database's first wake need not bootstrap its log again."""


class LogBootstrapper:
    """Chooses the followers for a new or recovered database, and creates the database's log on them.

    Each follower first joins the database as a member, and then creates the log. Both steps are idempotent.

    Args:
        has_node_failed: Returns whether a node is silent or cannot write, before Ray knows.
        catalogue_followers: Returns the catalogue's members. Those that are absent are expected to return.
    """

    def __init__(
        self,
        followers: FollowerClient,
        surveyor: FollowerNodeMonitor,
        regions: Regions,
        has_node_failed: Callable[[str], bool],
        catalogue_followers: Callable[[], Iterable[str]],
        vacancies: Vacancies,
    ) -> None:
        self._vacancies = vacancies
        self._has_node_failed = has_node_failed
        self._catalogue_followers = catalogue_followers
        self._follower_client = followers
        self._node_monitor = surveyor
        self._region_coordinates = regions
        self._tasks: set[asyncio.Task[Member | None]] = set()
        self._members_by_database: BoundedStringKeyCache[Members | None] = BoundedStringKeyCache(
            _BOOTSTRAPPED_LOG_CACHE_SIZE
        )

    async def follower_regions(self, entry: DatabaseEntry) -> tuple[str, ...]:
        """Return the regions from which a database takes new followers, or () for any."""
        with_nodes = await self._node_monitor.regions(cached=True)
        return follower_regions(entry, with_nodes, self._region_coordinates)

    async def candidate_followers(
        self, entry: DatabaseEntry, *, cached: bool = False
    ) -> list[FollowerLocation]:
        """Return the followers that may join a database. Start more if its regions have too few."""
        return await self._node_monitor.followers_within(await self.follower_regions(entry), cached=cached)

    async def create_initial_membership(self, entry: DatabaseEntry) -> Members:
        """Choose five followers for a database, and ask each to join it as a member.

        An unresponsive follower is replaced by another. If there is no other, it becomes a member with a reserved
        incarnation (see `Vacancies`).

        Raises:
            Unreachable: Too few followers can join. A new database needs a quorum. One that was recovered in a running
                system needs all five, because an absent follower may still have its old log.
        """
        recovery = entry.last_cold_storage_recovery
        needed = limits.FOLLOWERS if recovery and recovery.former else majority(limits.FOLLOWERS)
        within = await self.follower_regions(entry)
        present = await self.candidate_followers(entry, cached=True)
        silent = {site.follower for site in present if self._has_node_failed(site.node)}
        while True:
            left = [site for site in present if site.follower not in silent]
            chosen = choose_followers(entry.database_id, left, entry.region, self._region_coordinates)
            members = await self._send_join_requests(entry, chosen)
            silent |= set(chosen) - {one.follower for one in members}
            known = (*(() if within else self._catalogue_followers()), *sorted(silent))
            absent = [one for one in dict.fromkeys(known) if one in silent or one not in chosen]
            required = max(needed, limits.FOLLOWERS - len(absent))
            has_asked_all = len(chosen) == len(left)
            if len(members) >= (required if has_asked_all else limits.FOLLOWERS):
                if vacant := [Member(one, token_hex(8)) for one in absent[: limits.FOLLOWERS - len(members)]]:
                    await self._vacancies.reserve(entry, vacant)
                return Members((*members, *vacant))
            if self._node_monitor.draining_node_ids:
                await self._node_monitor.start_spare_followers()
            present = await self.candidate_followers(entry)
            usable = sum(site.follower not in silent for site in present)
            if usable < required:
                where = ", ".join(within)
                raise Unreachable(
                    f"the followers of database {entry.name!r}",
                    f"the database needs {required} followers that respond and have free disk space, "
                    f"but raylite found only {usable}{where and f' in {where}'}",
                    "Run `raylite status` on a cluster node to find followers that are "
                    "down or have a full disk, then try again.",
                )

    async def fill_vacancy(self, entry: DatabaseEntry | None, member: Member) -> None:
        """Give a follower its reserved incarnation, or drop the reservation if the database no longer needs it."""
        if entry is None or entry.members is None or member not in entry.members.current:
            await self._vacancies.take(member)
            return
        call = partial(self._follower_client.call_on_shared_connection, member.follower)
        empty = await call(m.CreateLogRequest(entry.database_id))
        if await self._vacancies.take(member) and isinstance(empty, m.CreateLogReply):
            await call(m.CreateLogRequest(entry.database_id, empty.incarnation, member.incarnation))
            base = log_start_after_fork_or_recovery(entry, entry.members)
            await call(m.BootstrapLogRequest(entry.database_id, member.incarnation, entry.members, base))

    async def _send_join_requests(self, entry: DatabaseEntry, chosen: Sequence[str]) -> list[Member]:
        former = (
            {one.follower: one.incarnation for one in entry.last_cold_storage_recovery.former}
            if entry.last_cold_storage_recovery
            else {}
        )
        joins = {one: m.CreateLogRequest(entry.database_id, former.get(one, "")) for one in chosen}
        asked = (self._follower_client.call_on_shared_connection(*one) for one in joins.items())
        answers = await asyncio.gather(*asked, return_exceptions=True)
        joined = zip(chosen, answers, strict=True)
        return [
            Member(one, answer.incarnation) for one, answer in joined if isinstance(answer, m.CreateLogReply)
        ]

    async def choose_replacement_follower(
        self,
        database_id: str,
        near: str,
        beside: Sequence[str],
        without: Sequence[str],
        within: tuple[str, ...] = (),
    ) -> str:
        """Return a follower to replace a database's member, preferably close to the region `near`, or "".

        `beside` names the followers that stay, and `without` those that must not be chosen. If that excludes
        every follower, one is first started on an unused node. `within` limits the follower's region.
        """
        excluded = {*beside, *without}
        if all(site.follower in excluded for site in await self._node_monitor.followers_within(within)):
            await self._node_monitor.start_follower_on_unused_node(within)
        stay = [
            site
            for site in await self._node_monitor.followers_on_live_nodes(cached=True)
            if site.follower in beside
        ]
        left = [
            site
            for site in await self._node_monitor.followers_within(within, cached=True)
            if site.follower not in excluded
        ]
        chosen = choose_followers(database_id, left, near, self._region_coordinates, 1, stay)
        if not chosen:
            return ""
        # The primary would pass over a follower that is still starting, and raylite would then take yet another node.
        is_new = self._node_monitor.is_recently_added_follower
        while is_new(chosen[0]) and not await self._follower_client.find_responsive_followers(chosen):  # noqa: ASYNC110
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        return chosen[0]

    async def bootstrap(self, entry: DatabaseEntry) -> None:
        """Create the log on the members, and return once a quorum has it.

        The request to a slow member continues in the background. A member that never gets it is asked again when the
        primary is reported missing. The log itself also tells that member who the members are.

        Raises:
            Unreachable: No quorum has created the log.
        """
        assert entry.members is not None, "members are written before the log is founded"
        everyone = entry.members.current
        base = log_start_after_fork_or_recovery(entry, entry.members)
        left = {
            asyncio.create_task(
                self._create_log_on_follower(
                    one, m.BootstrapLogRequest(entry.database_id, one.incarnation, entry.members, base)
                )
            )
            for one in everyone
        }
        bootstrapped: list[Member] = []
        while left and not is_quorum(entry.members, bootstrapped):
            done, left = await asyncio.wait(left, return_when=asyncio.FIRST_COMPLETED)
            bootstrapped += [member for one in done if (member := one.result()) is not None]
        self._tasks |= left
        for one in left:
            one.add_done_callback(self._tasks.discard)
        if not is_quorum(entry.members, bootstrapped):
            raise Unreachable(
                f"the followers of database {entry.name!r}",
                f"only {len(bootstrapped)} of {len(everyone)} respond and hold the log, which is not a quorum",
                "Run `raylite status` on a cluster node to find the missing followers, "
                "and try again when they are back.",
            )
        if len(bootstrapped) + len(left) == len(everyone):
            self._members_by_database.put(entry.database_id, entry.members)

    async def bootstrap_if_needed(self, entry: DatabaseEntry) -> None:
        """Create a database's log on its members, unless a recent attempt succeeded and no member failed to respond."""
        if self._members_by_database.get(entry.database_id, None) != entry.members:
            await self.bootstrap(entry)

    async def _create_log_on_follower(self, member: Member, message: m.BootstrapLogRequest) -> Member | None:
        with contextlib.suppress(Error):
            if isinstance(
                await self._follower_client.call_on_shared_connection(member.follower, message),
                m.BootstrapLogReply,
            ):
                return member
        self._members_by_database.put(message.database_id, None)
        return None


def log_start_after_fork_or_recovery(entry: DatabaseEntry, members: Members) -> LogBase | None:
    """Return where the log of a fork or a recovered database begins, or None for any other database.

    Cold storage has the earlier entries.
    """
    if entry.last_cold_storage_recovery is not None:
        return log_start_after_recovery(entry.last_cold_storage_recovery, members)
    if entry.fork_origin is None:
        return None
    position = fork_start_position(entry.database_id, Bookmark.parse(entry.fork_origin.bookmark))
    return LogBase(position, members, (), entry.fork_origin.time_us)
