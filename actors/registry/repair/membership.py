"""Responds to followers that ask about their logs, and creates the logs that they have missed."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.repair.audit import member_follower_names
from raylite.actors.service.service import SpawnTaskCallback
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error
from raylite.protocol.system import primary_actor_name
from raylite.runtime.ports.cluster import Cluster

_MAX_CONCURRENT_LOG_BOOTSTRAPS: Final = 8
"""Maximum number of hosted databases whose logs are bootstrapped again within `limits.PRIMARY_UNRESPONSIVE_SECONDS`."""


class MembershipRepair:
    """Tells a follower whether it is still a member, and creates the logs that members have missed."""

    def __init__(self, cluster: Cluster, bootstrapper: LogBootstrapper, spawn: SpawnTaskCallback) -> None:
        self._cluster = cluster
        self._bootstrapper = bootstrapper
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
