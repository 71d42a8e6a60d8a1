"""Replaces the followers of draining nodes in every database (docs/reference/draining.md)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Sequence
from typing import Final

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.draining.evacuation import run_with_concurrency_limit
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle.hibernation import MIN_IDLE_SECONDS_BEFORE_EVICTION, Hibernator
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error, Unreachable
from raylite.protocol.quorum import Members
from raylite.protocol.system import REGISTRY_ACTOR_NAME, REGISTRY_DATABASE_NAME, primary_actor_name
from raylite.runtime.ports.cluster import Cluster

_MAX_DATABASES_REPLACING_FOLLOWERS: Final = 64
_DATABASES_PER_CATALOGUE_READ: Final = 8 * _MAX_DATABASES_REPLACING_FOLLOWERS
_FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS: Final = 3 * limits.ACTOR_CALL_TIMEOUT_SECONDS
"""Time to wait for a primary to replace one follower. After that the primary continues, and is asked again later."""
_WAIT_FOR_PRIMARY_MOVES_SECONDS: Final = 10.0
"""Maximum time that follower replacement waits for primaries to move off the draining nodes.

The download of one large database must not delay the other databases.
"""
_MAX_ATTEMPTS_TO_HIBERNATE_AGAIN: Final = 10


class DrainingFollowerReplacer:
    """Has each database's primary replace the followers on draining nodes. The catalogue shows what is left to do.

    Attributes:
        last_error_message: Why the last pass did not finish, or "".
    """

    def __init__(
        self,
        primary: CataloguePrimary,
        databases: DatabaseEntryStore,
        surveyor: FollowerNodeMonitor,
        waking: DatabaseWaker,
        hibernation: Hibernator,
        cluster: Cluster,
    ) -> None:
        self._catalogue_primary = primary
        self._databases = databases
        self._node_monitor = surveyor
        self._waker = waking
        self._hibernator = hibernation
        self._cluster = cluster
        self._slots = asyncio.Semaphore(_MAX_DATABASES_REPLACING_FOLLOWERS)
        self._probed_spares: set[str] = set()
        self._to_replace: Collection[str] = ()
        self._requested = asyncio.Event()
        self.last_error_message = ""

    async def count_databases_using_followers(self, followers: Collection[str]) -> int:
        """Return the number of databases, including the catalogue, in which one of the followers is still a member."""
        in_catalogue = bool(_followers_that_are_members(self._catalogue_primary.members, followers))
        return in_catalogue + await self._databases.catalogue.count_databases_using_followers(followers)

    def set_followers_to_replace(self, followers: Collection[str]) -> None:
        """Set the followers to replace in all databases. A running pass over the databases switches to the new set."""
        self._to_replace = followers
        if followers:
            self._requested.set()
        else:
            self.last_error_message = ""

    async def run(self, is_quiet: asyncio.Event) -> None:
        """Replace the draining nodes' followers in all databases whenever that is requested, until cancelled.

        Each pass over the databases first waits a limited time for `is_quiet`. That event is set while no actor on
        which the databases' availability depends is moving.
        """
        while True:
            await self._requested.wait()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_WAIT_FOR_PRIMARY_MOVES_SECONDS):
                    await is_quiet.wait()
            self._requested.clear()
            try:
                await self._wait_for_spare_followers()
                await self._replace_in_all_databases()
            except Error as error:
                self.last_error_message = error.summary
            else:
                self.last_error_message = ""

    async def _wait_for_spare_followers(self) -> None:
        """Wait for the followers on the other nodes to start. Raise `Unreachable` if there are too few of them.

        Without enough replacements, every database would be woken in vain.
        """
        names = [site.follower for site in await self._node_monitor.available_follower_locations()]
        if len(names) < limits.FOLLOWERS:
            raise Unreachable(
                "waiting for followers to start", f"the other nodes have {len(names)} of {limits.FOLLOWERS}"
            )
        starting = (
            self._cluster.actor_proxy(ActorService, one).endpoint()
            for one in names
            if one not in self._probed_spares
        )
        await asyncio.gather(*starting, return_exceptions=True)
        self._probed_spares = {*names}

    async def _replace_in_all_databases(self) -> None:
        """Replace the draining nodes' followers in every database.

        The catalogue and the awake databases come first, because only they have writes that cold storage lacks.
        """
        failure: Error | None = None
        awake = [
            one
            for one in self._databases.awake_databases.entries_by_name.values()
            if _followers_that_are_members(one.members, self._to_replace)
        ]
        batch: Sequence[DatabaseEntry | None] = [None, *awake]
        after = ""
        tried = {one.name for one in awake}
        while batch:
            try:
                await run_with_concurrency_limit(self._slots, self._replace_in_database, batch)
            except Error as error:
                failure = failure or error
                self.last_error_message = error.summary
            batch = []
            while not batch and (
                page := await self._databases.catalogue.list_databases_using_followers(
                    self._to_replace, after, _DATABASES_PER_CATALOGUE_READ
                )
            ):
                after = page[-1].name
                batch = [one for one in page if one.name not in tried]
        if failure is not None:
            raise failure

    async def _replace_in_database(self, entry: DatabaseEntry | None) -> None:
        """Replace the draining nodes' followers in one database, or in the catalogue if `entry` is None."""
        try:
            if entry is None:
                await self._ask_primary_to_replace_followers(
                    REGISTRY_ACTOR_NAME, "", self._catalogue_primary.members
                )
            elif _followers_that_are_members(entry.members, self._to_replace):
                await self._wake_and_replace_followers(entry)
        except DatabaseNotFound:
            return
        except Error as error:
            name = entry.name if entry else REGISTRY_DATABASE_NAME
            raise Unreachable(f"could not replace a follower of database {name!r}", error.summary) from error

    async def _wake_and_replace_followers(self, seen: DatabaseEntry) -> None:
        was_awake = self._databases.find_active_database(seen.name) is not None
        entry = await self._waker.wake(seen.name, briefly=True)
        await self._ask_primary_to_replace_followers(
            primary_actor_name(entry.name), entry.primary_host_actor, entry.members
        )
        # A database that is in use stays awake.
        for _ in range(0 if was_awake else _MAX_ATTEMPTS_TO_HIBERNATE_AGAIN):
            current = self._databases.awake_databases.find_by_id(entry.database_id)
            with contextlib.suppress(Error):
                if current is None or await self._hibernator.hibernate(
                    current, MIN_IDLE_SECONDS_BEFORE_EVICTION, compacts=True
                ):
                    return
            await asyncio.sleep(MIN_IDLE_SECONDS_BEFORE_EVICTION)

    async def _ask_primary_to_replace_followers(self, actor: str, host: str, members: Members | None) -> None:
        primary = self._cluster.actor_proxy(
            Primary, actor, host=host, seconds=_FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS
        )
        for follower in _followers_that_are_members(members, self._to_replace):
            await primary.replace_follower(follower)


def _followers_that_are_members(members: Members | None, followers: Collection[str]) -> list[str]:
    return [one.follower for one in members.all_members if one.follower in followers] if members else []
