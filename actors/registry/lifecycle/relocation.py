"""Takes a database's followers to the region and durability that its entry asks for. The `Placer` moves the primary.

The entry's `moving_to` is the only state. Each attempt derives the remaining work from the running actors, so a new
registry continues a move, and a later request redirects it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.placement.placer import Placer
from raylite.policies.backoff import Backoff
from raylite.policies.placement.followers import plan_follower_swaps
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Unreachable
from raylite.protocol.regions import Regions
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import Cluster

_RETRY_BACKOFF: Final = Backoff(1.0, 15.0)
_MAX_CONCURRENT_MOVES: Final = 8


class Relocator:
    """Runs one background task for each database whose `moving_to` is set."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        placer: Placer,
        waker: DatabaseWaker,
        bootstrapper: LogBootstrapper,
        cluster: Cluster,
        regions: Regions,
        queue: WorkQueue,
    ) -> None:
        self._databases = databases
        self._placer = placer
        self._waker = waker
        self._bootstrapper = bootstrapper
        self._cluster = cluster
        self._regions = regions
        self._step_by_name: dict[str, str] = {}
        self._lane = queue.lane(
            "the move of database {!r} cannot proceed", self._run, _MAX_CONCURRENT_MOVES, _RETRY_BACKOFF
        )

    def start(self, moving: Iterable[str]) -> None:
        """Continue the moves of these databases, and follow the catalogue from now on."""
        self._databases.awake_databases.listeners.append(self._on_entry_change)
        for name in moving:
            self._schedule(name)

    def step_and_problem(self, name: str) -> tuple[str, str]:
        """Return what a database's move is doing, and why its last attempt failed. Either may be ""."""
        return self._step_by_name.get(name, ""), self._lane.errors.get(
            name
        ) or self._placer.relocation_problem(name)

    def _on_entry_change(self, before: DatabaseEntry | None, after: DatabaseEntry | None) -> None:
        for entry in (before, after):
            if entry and entry.moving_to:
                self._schedule(entry.name)

    def _schedule(self, name: str) -> None:
        self._step_by_name.setdefault(name, "waiting for other moves")
        self._lane.add(name)

    async def _run(self, name: str) -> None:
        async with self._databases.lock_database_name(name):
            entry = await self._databases.catalogue.find_by_name(name)
        if entry is None or not entry.moving_to:
            self._step_by_name.pop(name, None)
            return
        try:
            await self._attempt(await self._waker.wake(name, briefly=True))
        except DatabaseNotFound:
            self._lane.add(name)

    async def _attempt(self, entry: DatabaseEntry) -> None:
        """The primary's arrival changes the entry, and so causes the attempt that ends the move."""
        if not entry.moving_to:
            return
        await self._move_followers(entry)
        self._step_by_name[entry.name] = f"copying the database to {entry.moving_to}"
        async with self._databases.lock_and_get_current_entry(entry) as current:
            is_same_request = (current.moving_to, current.durability) == (entry.moving_to, entry.durability)
            if is_same_request and (current.is_hibernating or self._placer.bring_to_new_region(current)):
                await self._databases.commit_entry(
                    msgspec.structs.replace(current, region=entry.moving_to, moving_to="")
                )
                self._step_by_name.pop(entry.name, None)

    async def _move_followers(self, entry: DatabaseEntry) -> None:
        actor = primary_actor_name(entry.name)
        candidates = await self._bootstrapper.candidate_followers(entry)
        seconds = limits.FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS
        primary = self._cluster.actor_proxy(Primary, actor, process=entry.primary_process)
        await primary.wait_until_started()
        members = await primary.current_follower_names()
        if not members or len(candidates) < limits.FOLLOWERS:
            raise Unreachable(actor, "too few followers are available, or the membership is still changing")
        primary = self._cluster.actor_proxy(Primary, actor, process=entry.primary_process, seconds=seconds)
        swaps = plan_follower_swaps(
            entry.database_id, candidates, members, entry.moving_to, self._regions, is_moving=True
        )
        for leaving, joining in swaps:
            self._step_by_name[entry.name] = f"replacing {leaving} with {joining}"
            await primary.replace_follower(leaving, joining)
            self._lane.errors.pop(entry.name, None)
        await primary.report_membership()
