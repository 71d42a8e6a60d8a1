"""Responds to followers that ask about their logs, and repairs the membership of hibernating databases."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.lifecycle.hibernation import Hibernator
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.repair.audit import member_follower_names
from raylite.actors.service.service import SpawnTaskCallback
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

_MAX_CONCURRENT_LOG_BOOTSTRAPS: Final = 8
"""Maximum number of hosted databases whose logs are bootstrapped again within `limits.PRIMARY_UNRESPONSIVE_SECONDS`."""


class MembershipRepair:
    """Keeps a database's log on five followers, by having its primary restore or replace lost copies."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        cluster: Cluster,
        bootstrapper: LogBootstrapper,
        waking: DatabaseWaker,
        hibernation: Hibernator,
        spawn: SpawnTaskCallback,
    ) -> None:
        self._databases = databases
        self._cluster = cluster
        self._bootstrapper = bootstrapper
        self._waker = waking
        self._hibernator = hibernation
        self._spawn_task = spawn
        self._bootstrapping: set[str] = set()

    async def is_former_member(self, follower: str, entry: DatabaseEntry) -> bool:
        """Return whether a follower is certainly no longer in a database's Raft group.

        Raises an `Error` if the database's primary must be asked and does not respond.
        """
        recorded = member_follower_names(entry.members)
        # Followers ask about every idle guest.
        if entry.is_hibernating or (entry.primary_host_actor and follower in recorded):
            return bool(recorded) and follower not in recorded
        actor = primary_actor_name(entry.name)
        primary = self._cluster.actor_proxy(
            Primary, actor, host=entry.primary_host_actor, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        )
        members = (
            await primary.current_follower_names()
            if entry.primary_host_actor
            else (await primary.status()).members
        )
        return bool(members) and follower not in members

    def recreate_missing_follower_logs(self, entry: DatabaseEntry) -> None:
        """Create a database's log, in the background, on those of its followers that lack it and so cannot vote.

        Do nothing if this is already under way for this database or for too many others, so that a flood of
        failure reports causes little work.
        """
        if (
            entry.database_id not in self._bootstrapping
            and len(self._bootstrapping) < _MAX_CONCURRENT_LOG_BOOTSTRAPS
        ):
            self._bootstrapping.add(entry.database_id)
            self._spawn_task(self._create_log_on_followers(entry))

    async def _create_log_on_followers(self, entry: DatabaseEntry) -> None:
        with contextlib.suppress(Error):
            await self._bootstrapper.bootstrap(entry)
        await asyncio.sleep(limits.PRIMARY_UNRESPONSIVE_SECONDS)
        self._bootstrapping.discard(entry.database_id)

    async def repair_hibernating_database(self, entry: DatabaseEntry, gone: str) -> None:
        """Wake a hibernating database, so that its primary restores the log of a follower that has lost it.

        `gone` names a lost follower to replace, or is "". The database then hibernates again unless it is in
        use, because one lost disk can affect thousands of databases.
        """
        await self._waker.wake(entry.name)
        until = boottime() + limits.REHIBERNATE_AFTER_REPAIR_SECONDS
        is_late = False
        while not is_late:
            await asyncio.sleep(limits.FOLLOWER_REJOIN_DELAY_SECONDS / 4)
            is_late = boottime() >= until
            current = self._databases.awake_databases.find_by_id(entry.database_id)
            if current is None:
                return
            with contextlib.suppress(Error):  # the primary is not up yet, or the replacement is silent too
                if gone and not is_late:
                    seconds = limits.FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS
                    primary = self._cluster.actor_proxy(
                        Primary,
                        primary_actor_name(current.name),
                        host=current.primary_host_actor,
                        seconds=seconds,
                    )
                    await primary.replace_follower(gone)
                    gone = ""
                if await self._hibernator.hibernate(
                    current, limits.MIN_AWAKE_BEFORE_HIBERNATE_SECONDS, compacts=True
                ):
                    return
