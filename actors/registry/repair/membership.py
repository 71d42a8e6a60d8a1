"""Responds to followers that ask about their logs, and repairs the membership of hibernating databases."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from raylite.actors.platform.machine import boottime
from raylite.actors.ports.cluster import Cluster
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import Databases
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.lifecycle.hibernation import Hibernator
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.repair.audit import followers_of
from raylite.actors.service.service import SpawnTask
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Error
from raylite.policies.system import primary_name

_BOOTSTRAPS_AT_ONCE: Final = 8
"""Maximum number of hosted databases whose logs are bootstrapped again within `limits.PRIMARY_MISSING_SECONDS`."""


class MembershipRepair:
    """Restores lost logs and replaces lost followers through a database's primary, so that it keeps five followers."""

    def __init__(
        self,
        databases: Databases,
        cluster: Cluster,
        bootstrapper: LogBootstrapper,
        waking: DatabaseWaker,
        hibernation: Hibernator,
        spawn: SpawnTask,
    ) -> None:
        self._databases, self._cluster, self._bootstrapper = databases, cluster, bootstrapper
        self._waker, self._hibernation, self._spawn = waking, hibernation, spawn
        self._bootstrapping_ids: set[str] = set()

    async def is_former_member(self, follower: str, entry: DatabaseEntry) -> bool:
        """Return whether a follower has certainly left a database.

        Raises an `Error` if the primary does not respond.
        """
        recorded = followers_of(entry.members)
        if entry.asleep or (entry.host and follower in recorded):  # followers ask about every idle guest
            return bool(recorded) and follower not in recorded
        actor = primary_name(entry.name)
        primary = self._cluster.actor(Primary, actor, host=entry.host, seconds=limits.LIVENESS_CHECK_SECONDS)
        members = await primary.current_members() if entry.host else (await primary.status()).members
        return bool(members) and follower not in members

    def repeat_bootstrap(self, entry: DatabaseEntry) -> None:
        """Bootstrap the log of a hosted database again, because a follower that never got it cannot vote.

        This runs for a few databases at a time, so that a flood of reports causes little work.
        """
        if (
            entry.database_id not in self._bootstrapping_ids
            and len(self._bootstrapping_ids) < _BOOTSTRAPS_AT_ONCE
        ):
            self._bootstrapping_ids.add(entry.database_id)
            self._spawn(self._bootstrap(entry))

    async def _bootstrap(self, entry: DatabaseEntry) -> None:
        with contextlib.suppress(Error):
            await self._bootstrapper.bootstrap(entry)
        await asyncio.sleep(limits.PRIMARY_MISSING_SECONDS)
        self._bootstrapping_ids.discard(entry.database_id)

    async def repair(self, entry: DatabaseEntry, gone: str) -> None:
        """Wake a database so that its primary restores a lost log, or replaces the follower `gone`.

        The database then hibernates again unless it is in use, because one lost disk can affect thousands.
        """
        await self._waker.wake(entry.name)
        until, is_late = boottime() + limits.REPAIR_AWAKE_SECONDS, False
        while not is_late:
            await asyncio.sleep(limits.REJOIN_SECONDS / 4)
            is_late, current = boottime() >= until, self._databases.awake.by_id(entry.database_id)
            if current is None:
                return
            with contextlib.suppress(Error):  # the primary is not up yet, or the replacement is silent too
                if gone and not is_late:
                    seconds = limits.FOLLOWER_REPLACEMENT_SECONDS + limits.CALL_SECONDS
                    primary = self._cluster.actor(
                        Primary, primary_name(current.name), host=current.host, seconds=seconds
                    )
                    await primary.replace_follower(gone)
                    gone = ""
                if await self._hibernation.hibernate(current, limits.MIN_AWAKE_SECONDS, compacts=True):
                    return
