"""Responds to followers that ask about their logs, and creates the logs that they have missed."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.vacancies import Vacancies
from raylite.actors.registry.repair.audit import member_follower_names
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import Cluster

_MAX_CONCURRENT_LOG_BOOTSTRAPS: Final = 8
"""Maximum number of hosted databases whose logs are bootstrapped again within `limits.PRIMARY_UNRESPONSIVE_SECONDS`."""


class MembershipRepair:
    """Tells a follower whether it is still a member, and creates the logs that members have missed."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        cluster: Cluster,
        bootstrapper: LogBootstrapper,
        vacancies: Vacancies,
        queue: WorkQueue,
    ) -> None:
        self._databases = databases
        self._cluster = cluster
        self._bootstrapper = bootstrapper
        self._vacancies = vacancies
        self._working: set[str] = set()
        limit, backoff = _MAX_CONCURRENT_LOG_BOOTSTRAPS, Backoff(1.0, 4.0)
        self._logs = queue.lane(
            "the logs of database {!r} could not be created", self._create_logs, limit, backoff
        )
        self._returned = queue.lane(
            "{} could not join its new databases", self._fill_vacancies, limit, backoff
        )

    async def is_former_member(self, follower: str, entry: DatabaseEntry) -> bool:
        """Return whether a follower is certainly no longer in a database's Raft group.

        Raises an `Error` if the database's primary must be asked and does not respond.
        """
        recorded = member_follower_names(entry.members)
        # Followers ask about every idle guest.
        if entry.is_hibernating or (entry.is_hosted and follower in recorded):
            return bool(recorded) and follower not in recorded
        actor = primary_actor_name(entry.name)
        primary = self._cluster.actor_proxy(
            Primary, actor, process=entry.primary_process, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        )
        members = (
            await primary.current_follower_names() if entry.is_hosted else (await primary.status()).members
        )
        return bool(members) and follower not in members

    def recreate_missing_follower_logs(self, entry: DatabaseEntry) -> None:
        """Create a database's log, in the background, on those of its followers that lack it and so cannot vote.

        Do nothing if this is already under way for this database or for too many others, so that a flood of
        failure reports causes little work.
        """
        if entry.name not in self._logs.pending and not self._logs.is_busy:
            self._logs.add(entry.name)

    async def _create_logs(self, name: str) -> None:
        if entry := self._databases.find_active_database(name):
            await self._bootstrapper.bootstrap(entry)
            self._logs.errors.pop(name, None)
            await asyncio.sleep(limits.PRIMARY_UNRESPONSIVE_SECONDS)

    def set_working_followers(self, followers: Iterable[str]) -> None:
        """Have these followers join the databases that were created without them."""
        self._working = {*followers}
        for follower in sorted(self._working & self._vacancies.followers):
            self._vacancies.followers.remove(follower)
            self._returned.add(follower)

    async def _fill_vacancies(self, follower: str) -> None:
        while found := await self._vacancies.first(follower):
            if follower not in self._working:
                self._vacancies.followers.add(follower)
                return
            name, member = found
            async with self._databases.lock_database_name(name):  # the database's creation holds it
                entry = await self._databases.catalogue.find_by_name(name)
            await self._bootstrapper.fill_vacancy(entry, member)
