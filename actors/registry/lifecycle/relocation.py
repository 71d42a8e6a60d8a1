"""Takes a database's followers and primary to the region and durability that its catalogue entry asks for.

The entry's `moving_to` is the only state. Each attempt derives the remaining work from the running actors, so a new
registry continues a move, and a later request redirects it.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

import msgspec

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.service.service import SpawnTaskCallback
from raylite.policies.backoff import Backoff
from raylite.policies.placement.location import plan_follower_swaps
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error, Unreachable
from raylite.protocol.regions import Regions
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform import machine
from raylite.runtime.ports.cluster import Cluster

_RETRY_BACKOFF: Final = Backoff(1.0, 15.0)
_MAX_CONCURRENT_MOVES: Final = 8
_MAX_LISTED_PROBLEMS: Final = 10


class Relocator:
    """Runs one background task for each database whose `moving_to` is set."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        mover: DatabaseMover,
        waker: DatabaseWaker,
        bootstrapper: LogBootstrapper,
        cluster: Cluster,
        regions: Regions,
        spawn: SpawnTaskCallback,
    ) -> None:
        self._databases = databases
        self._mover = mover
        self._waker = waker
        self._bootstrapper = bootstrapper
        self._cluster = cluster
        self._regions = regions
        self._spawn_task = spawn
        self._step_by_name: dict[str, str] = {}
        self._problem_by_name: dict[str, str] = {}
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_MOVES)

    @property
    def problem_messages(self) -> list[str]:
        """Why the last attempts of moves failed."""
        failed = [*self._problem_by_name.items()][:_MAX_LISTED_PROBLEMS]
        return [f"the move of database {name!r} cannot proceed: {reason}" for name, reason in failed]

    def step_and_problem(self, name: str) -> tuple[str, str]:
        """Return what a database's move is doing, and why its last attempt failed. Either may be ""."""
        return self._step_by_name.get(name, ""), self._problem_by_name.get(name, "")

    def schedule(self, name: str) -> None:
        """Start or continue a database's move, if its entry asks for one."""
        if name not in self._step_by_name:
            self._step_by_name[name] = "waiting for other moves"
            self._spawn_task(self._run(name))

    async def _run(self, name: str) -> None:
        failures = 0
        while True:
            try:
                # The lock keeps a new request from slipping past the return.
                async with self._databases.lock_database_name(name):
                    entry = await self._databases.catalogue.find_by_name(name)
                    if entry is None or not entry.moving_to:
                        del self._step_by_name[name]
                        self._problem_by_name.pop(name, None)
                        return
                async with self._slots:
                    with contextlib.suppress(DatabaseNotFound):
                        await self._attempt(await self._waker.wake(name, briefly=True))
            except Error as error:
                self._problem_by_name[name] = error.summary
                await asyncio.sleep(_RETRY_BACKOFF.delay_seconds(failures, machine.current_machine.random()))
                failures += 1

    async def _attempt(self, entry: DatabaseEntry) -> None:
        if not entry.moving_to:
            return
        await self._move_followers(entry)
        self._step_by_name[entry.name] = f"copying the database to {entry.moving_to}"
        await self._mover.move_primary_to_region(entry)
        async with self._databases.lock_and_get_current_entry(entry) as current:
            is_same_request = (current.moving_to, current.durability) == (entry.moving_to, entry.durability)
            if is_same_request and current.region == current.moving_to:
                await self._databases.commit_entry(msgspec.structs.replace(current, moving_to=""))

    async def _move_followers(self, entry: DatabaseEntry) -> None:
        actor = primary_actor_name(entry.name)
        candidates = await self._bootstrapper.candidate_followers(entry)
        seconds = limits.FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS
        primary = self._cluster.actor_proxy(Primary, actor, host=entry.primary_host_actor)
        await primary.wait_until_started()
        members = await primary.current_follower_names()
        if not members or len(candidates) < limits.FOLLOWERS:
            raise Unreachable(actor, "too few followers are available, or the membership is still changing")
        primary = self._cluster.actor_proxy(Primary, actor, host=entry.primary_host_actor, seconds=seconds)
        for leaving, joining in plan_follower_swaps(entry, members, candidates, self._regions):
            self._step_by_name[entry.name] = f"replacing {leaving} with {joining}"
            await primary.replace_follower(leaving, joining)
            self._problem_by_name.pop(entry.name, None)
        await primary.report_membership()
