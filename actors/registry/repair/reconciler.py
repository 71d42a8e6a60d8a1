"""Gives every database five working followers, in a layout that survives the most (docs/reference/storage-nodes.md).

Each pass derives its work from the catalogue and the followers' locations, so a new registry continues it. The
primaries make the changes, as ordinary membership changes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from raylite.actors.follower.follower import Follower
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle.hibernation import MIN_IDLE_SECONDS_BEFORE_EVICTION, Hibernator
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.repair.audit import FollowerLogAudit
from raylite.actors.registry.repair.requests import RepairRequest, RepairRequests
from raylite.policies.backoff import Backoff
from raylite.policies.placement.followers import (
    MIN_DOMAINS_TO_SURVIVE_ONE,
    LayoutStrength,
    followers_of_weak_layouts,
    ignoring_suitability,
    layout_strength,
    plan_follower_swaps,
    strongest_layout,
    survival,
)
from raylite.policies.placement.location import sites_in
from raylite.policies.placement.storage_nodes import nodes_eligible_for_followers
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error, InvalidName, Unreachable
from raylite.protocol.status import FollowerRepairProgress
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    REGISTRY_DATABASE_NAME,
    FollowerLocation,
    primary_actor_name,
)
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.platform.work_queue import Job, WorkQueue
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.registry import ExpandFollowers, RepairFollowers

_DATABASES_PER_CATALOGUE_READ: Final = 256
_REPLACEMENT_WAIT_SECONDS: Final = 3 * limits.ACTOR_CALL_TIMEOUT_SECONDS
"""Time to wait for a primary to replace one follower. After that the primary continues, and is asked again later."""
_WAIT_FOR_PRIMARY_MOVES_SECONDS: Final = 10.0
"""Maximum time that a pass waits for primaries to leave draining nodes. One large database must not delay the rest."""
_REHIBERNATE_AFTER_REPLACEMENT_SECONDS: Final = 3.0
"""Time after which a database that was woken for a replacement, and is still not idle, counts as in use."""
_PASS_INTERVAL_SECONDS: Final = 300.0
"""Pause between two passes while the followers stay the same."""
_RETRY_BACKOFF: Final = Backoff(1.0, 30.0)

_Swaps = Sequence[tuple[str, str]]
"""Pairs of a member and its replacement. The replacement "" leaves the choice to the placement policy."""


class _Goal(NamedTuple):
    """The inputs of a pass. The pass starts again when they change."""

    available: tuple[FollowerLocation, ...]
    extra: frozenset[str]
    draining: tuple[str, ...]
    requests: tuple[RepairRequest, ...]

    @property
    def replacements(self) -> dict[str, str]:
        """The followers that must leave every database, each with its replacement or ""."""
        requested = {one.follower: one.other for one in self.requests if one.follower}
        return dict.fromkeys(self.draining, "") | requested


@dataclass
class _Pass:
    """One pass over the databases.

    Attributes:
        strongest: The strength that no layout exceeds, by the regions to which a database is confined.
        has_probed: Whether the followers were asked for their status. Only a weak layout causes that.
        responding: The followers that responded. A database is spread only if all its members did.
        targets: The followers to which databases may be spread.
        error: The first failure, and `problem` its description.
        is_waiting: Whether a follower is still starting or catching up.
    """

    goal: _Goal
    strongest: dict[tuple[str, ...], LayoutStrength] = field(default_factory=dict)
    has_probed: bool = False
    responding: list[FollowerLocation] = field(default_factory=list)
    targets: set[str] = field(default_factory=set)
    error: Error | None = None
    problem: str = ""
    is_waiting: bool = False

    def could_survive_more(self, members: Collection[str], within: tuple[str, ...]) -> bool:
        """Return whether all of a database's members are available, and a stronger layout may exist."""
        sites = sites_in(self.goal.available, within)
        if within not in self.strongest:
            self.strongest[within] = layout_strength(strongest_layout([*map(ignoring_suitability, sites)]))
        layout = [site for site in sites if site.follower in members]
        return len(layout) == len(members) and layout_strength(layout) < self.strongest[within]

    def survives_a_node(self, members: Collection[str]) -> bool:
        """Return whether a database with these members keeps its quorum if any one node is lost."""
        return survival([site for site in self.goal.available if site.follower in members]).nodes > 0

    def has_strayed(self, members: Collection[str], within: tuple[str, ...]) -> bool:
        """Return whether all of a database's members are there, but one is extra or outside the regions `within`."""
        layout = [site for site in self.goal.available if site.follower in members]
        extra = self.goal.extra.intersection(members)
        return len(layout) + len(extra) == len(members) and len(sites_in(layout, within)) < len(members)


class FollowerReconciler:
    """Replaces followers that drain or that an operator names, and spreads those that could survive more.

    It takes a regional database back to its region, and performs the repairs that `FollowerLogAudit` finds, so that
    one limit covers all of them.

    Attributes:
        last_error_message: Why the last pass did not finish, or "".
    """

    def __init__(
        self,
        primary: CataloguePrimary,
        databases: DatabaseEntryStore,
        surveyor: FollowerNodeMonitor,
        bootstrapper: LogBootstrapper,
        waker: DatabaseWaker,
        hibernator: Hibernator,
        audit: FollowerLogAudit,
        cluster: Cluster,
    ) -> None:
        self._catalogue_primary = primary
        self._databases = databases
        self._node_monitor = surveyor
        self._bootstrapper = bootstrapper
        self._waker = waker
        self._hibernator = hibernator
        self._log_audit = audit
        self._cluster = cluster
        self._requests = RepairRequests()
        self._draining: tuple[str, ...] = ()
        self._replaced_by_operator: set[FollowerLocation] = set()
        self._working: set[str] = set()
        self._has_follower_recovered = False
        self._job: Job
        self._goal: _Goal | None = None
        self._next_pass_at = 0.0
        self._unfinished_passes = 0
        self._running_repairs = 0
        self._slot_queue = asyncio.Lock()
        self._slot_freed = asyncio.Event()
        self._has_changed_members = False
        self.last_error_message = ""

    async def count_databases_using_followers(self, followers: Collection[str]) -> int:
        """Return the number of databases, including the catalogue, in which one of the followers is still a member."""
        in_catalogue = any(one.follower in followers for one in self._catalogue_primary.members.all_members)
        return in_catalogue + await self._databases.catalogue.count_databases_using_followers(followers)

    def set_draining_followers(self, followers: Collection[str]) -> None:
        """Set the followers that must leave all databases because of a drain."""
        self._draining = tuple(followers)
        self._job.run_soon()

    def set_working_followers(self, followers: set[str]) -> None:
        """Make a pass soon if a follower works again, because the databases created meanwhile have avoided it."""
        self._has_follower_recovered |= not followers <= self._working
        self._working = followers

    @handles(ExpandFollowers, Needs.QUORUM)
    async def expand(self, _: ExpandFollowers) -> list[str]:
        region_sets = await self._databases.catalogue.follower_region_sets()
        return await self._node_monitor.expand_followers_to_more_nodes(region_sets)

    @handles(RepairFollowers, Needs.QUORUM)
    async def hurry(self, operation: RepairFollowers) -> FollowerRepairProgress:
        """Start or poll an operator's request."""
        request_id, follower, other = operation.request_id, operation.follower, operation.other
        if request_id not in self._requests:
            sites = [site for site in self._node_monitor.follower_locations if site.follower == follower]
            if not follower:
                self._replaced_by_operator.clear()
            elif not (sites or await self.count_databases_using_followers((follower,))):
                if not self._node_monitor.has_scanned_disks:
                    raise Unreachable("the registry", "it is still looking for followers")
                raise InvalidName(
                    follower, "there is no such follower (`raylite status` lists the followers)"
                )
            self._requests.add(request_id, follower, other)
            self._replaced_by_operator.update(sites)  # spreading must not undo the operator's choice
            self._job.run_soon()
        return await self._requests.poll(request_id)

    async def max_concurrent_repairs(self) -> int:
        """Return the number of databases whose followers may change at a time."""
        nodes = await self._node_monitor.nodes_eligible_for_actors(cached=True)
        return limits.MAX_DBS_WOKEN_FOR_REPAIR_PER_NODE * max(1, len(nodes))

    async def repair_idle_database(self, entry: DatabaseEntry, gone: str) -> None:
        """Wake or resume a database, so that its primary refills the followers that have lost its log.

        `gone` names a follower to replace, or is "".
        """
        idle_seconds = MIN_IDLE_SECONDS_BEFORE_EVICTION if gone else limits.MIN_AWAKE_BEFORE_HIBERNATE_SECONDS
        async with (
            self._repair_slot(),
            self.awake_primary(entry, idle_seconds, limits.REHIBERNATE_AFTER_REPAIR_SECONDS) as primary,
        ):
            if gone:
                with contextlib.suppress(TimeoutError):
                    await self._swap_followers(entry.name, primary, [(gone, "")])
            if not entry.is_hibernating:  # no takeover has made it contact its followers
                await primary.repair_followers(entry.database_id)

    def start(self, queue: WorkQueue, primaries_have_moved: asyncio.Event) -> None:
        """Make a pass whenever the followers change or a pass has left work."""
        seconds = limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS
        work = partial(self._make_pass_if_due, primaries_have_moved)
        self._job = queue.every(seconds, work, "could not spread or replace followers", delay_seconds=seconds)

    async def _make_pass_if_due(self, primaries_have_moved: asyncio.Event) -> None:
        if not self._node_monitor.has_scanned_disks:
            return
        await wait_for_event(primaries_have_moved, _WAIT_FOR_PRIMARY_MOVES_SECONDS)
        if self._goal is None:
            await self._node_monitor.find_empty_nodes(self.count_databases_using_followers)
        goal = await self._current_goal()
        if goal != self._goal:
            self._goal, self._unfinished_passes = goal, 0
        elif boottime() < self._next_pass_at and not self._has_follower_recovered:
            return
        self._has_follower_recovered = False
        self._next_pass_at = 0.0  # a pass that raises is repeated
        if await self._make_pass(goal):
            self._unfinished_passes = 0
            self._next_pass_at = boottime() + _PASS_INTERVAL_SECONDS
        else:
            chance = machine.current_machine.random()
            self._next_pass_at = boottime() + _RETRY_BACKOFF.delay_seconds(self._unfinished_passes, chance)
            self._unfinished_passes += 1

    async def _current_goal(self) -> _Goal:
        available = await self._node_monitor.available_follower_locations(cached=True)
        return _Goal(available, self._node_monitor.extra_followers, self._draining, self._requests.pending())

    async def _make_pass(self, goal: _Goal) -> bool:
        """Reconcile every database once, and answer the goal's requests. Return whether no work is left."""
        work = _Pass(goal)
        crowded = followers_of_weak_layouts(goal.available)
        try:
            if goal.draining and len(goal.available) < limits.FOLLOWERS:
                # Without replacements, every database would be woken in vain.
                await self._node_monitor.start_spare_followers()
                raise Unreachable(
                    "waiting for followers to start",
                    f"the other nodes have {len(goal.available)} of {limits.FOLLOWERS}",
                )
            if followers := [
                *goal.replacements,
                *crowded,
                *sorted(goal.extra),
                *await self._find_stand_ins(goal),
            ]:
                await self._reconcile_databases_using(followers, work)
        except Error as error:
            work.error, work.problem = error, error.summary
        if goal != await self._current_goal():
            self._job.run_soon()
            return False
        self.last_error_message = work.problem
        has_changed, self._has_changed_members = self._has_changed_members, False
        if has_changed:  # the reported fault tolerance comes from the audit
            try:
                await self._log_audit.scan_all_databases()
            except Error:
                self._has_changed_members = True
                raise
        if work.error or not work.is_waiting:
            for request in goal.requests:
                request.finish(work.error)
        lacks_targets = work.has_probed and len(work.targets) < len(
            {*goal.available} - self._replaced_by_operator
        )
        return not (work.error or work.is_waiting or has_changed or lacks_targets or goal.draining)

    async def _find_stand_ins(self, goal: _Goal) -> list[str]:
        """Return the followers that may hold a regional database of another region, although that has nodes."""
        regions, catalogue = {site.region for site in goal.available}, self._databases.catalogue
        found: set[str] = set()
        for region in sorted(regions) if len(regions) > 1 else ():
            outside = [site.follower for site in goal.available if site.region != region]
            if await catalogue.has_regional_database_using(region, outside):
                found.update(outside)
        return sorted(found)

    async def _probe(self, site: FollowerLocation, work: _Pass) -> None:
        seconds = limits.ACTOR_STATUS_TIMEOUT_SECONDS
        follower = self._cluster.actor_proxy(Follower, site.follower, seconds=seconds)
        try:
            problems = await follower.storage_problems()
        except Error:
            work.is_waiting |= self._node_monitor.is_recently_added_follower(site.follower)
            return
        work.responding.append(site)
        if not problems and site not in self._replaced_by_operator:
            work.targets.add(site.follower)

    async def _reconcile_databases_using(self, followers: Collection[str], work: _Pass) -> None:
        """Reconcile the catalogue and the awake databases first, because only they have writes to lose."""
        await self._node_monitor.live_nodes()  # without Ray's head, a woken database would stay awake
        awake = dict(self._databases.awake_databases.entries_by_name)
        await self._reconcile_batch([None, *awake.values()], work)
        after = ""
        while work.goal == await self._current_goal() and (
            page := await self._databases.catalogue.list_databases_using_followers(
                followers, after, _DATABASES_PER_CATALOGUE_READ
            )
        ):
            after = page[-1].name
            await self._reconcile_batch([one for one in page if one.name not in awake], work)

    async def _reconcile_batch(self, entries: Sequence[DatabaseEntry | None], work: _Pass) -> None:
        """Reconcile some databases concurrently. None stands for the catalogue."""
        planned: list[tuple[DatabaseEntry | None, _Swaps]] = []
        for entry in entries:
            if swaps := await self._plan_swaps(entry, work):
                planned.append((entry, swaps))
            await asyncio.sleep(0)  # the catalogue's primary shares this event loop
        self._requests.databases_left = len(planned)
        await asyncio.gather(*(self._reconcile_database(*one, work) for one in planned))

    async def _plan_swaps(self, entry: DatabaseEntry | None, work: _Pass) -> _Swaps:
        catalogue = self._catalogue_primary
        members = (entry or catalogue).members
        names = [one.follower for one in members.all_members] if members else []
        swaps = [pair for pair in work.goal.replacements.items() if pair[0] in names]
        if swaps or not members or members.incoming or (entry and entry.moving_to):
            return swaps
        within = await self._bootstrapper.follower_regions(entry) if entry else ()
        has_strayed = work.has_strayed(names, within)
        if not (has_strayed or work.could_survive_more(names, within)):
            return ()
        if not work.has_probed:
            work.has_probed = True
            await asyncio.gather(*(self._probe(site, work) for site in work.goal.available))
        usable = sites_in(
            (site for site in work.responding if site.follower in work.targets or site.follower in names),
            within,
        )
        # The nodes of a region return one by one. The first must not get every copy.
        must_survive = has_strayed and work.survives_a_node(names)
        if must_survive and await self._count_nodes(within, work.goal) < MIN_DOMAINS_TO_SURVIVE_ONE:
            return ()
        if has_strayed and len(usable) < limits.FOLLOWERS:
            if usable and len(sites_in(work.goal.available, within)) < limits.FOLLOWERS:
                await self._node_monitor.followers_within(within)  # starts more, which changes the goal
            return ()
        if must_survive and not survival(strongest_layout(usable)).nodes:
            return ()
        database = entry or catalogue.config
        return plan_follower_swaps(
            database.database_id,
            usable,
            names,
            database.region,
            catalogue.settings.regions,
            is_moving=has_strayed,
        )

    async def _count_nodes(self, within: tuple[str, ...], goal: _Goal) -> int:
        """Return the number of nodes in these regions that have a follower, or could get one."""
        nodes = nodes_eligible_for_followers(await self._node_monitor.live_nodes(cached=True))
        held = {site.node for site in sites_in(goal.available, within)}
        return len(held.union(node.id for node in nodes if node.region in within))

    async def _reconcile_database(self, entry: DatabaseEntry | None, swaps: _Swaps, work: _Pass) -> None:
        name = entry.name if entry else REGISTRY_DATABASE_NAME
        try:
            async with self._repair_slot():
                if work.goal != await self._current_goal():
                    return
                async with self.awake_primary(
                    entry, MIN_IDLE_SECONDS_BEFORE_EVICTION, _REHIBERNATE_AFTER_REPLACEMENT_SECONDS
                ) as primary:
                    if swaps[0][0] not in work.goal.replacements:
                        await _check_has_no_conflict(primary)
                    await self._swap_followers(name, primary, swaps)
        except DatabaseNotFound:
            return
        except TimeoutError:
            work.is_waiting = True
            work.problem = work.problem or f"database {name!r} is still replacing a follower"
        except Error as error:
            if work.error is None:
                work.error = error
                work.problem = f"could not replace a follower of database {name!r}: {error.summary}"
                self.last_error_message = work.problem
        finally:
            self._requests.databases_left -= 1

    async def _swap_followers(self, name: str, primary: Primary, swaps: _Swaps) -> None:
        """Have a primary replace its followers one by one. Raise `TimeoutError` if a replacement takes long."""
        for leaving, joining in swaps:
            async with asyncio.timeout(_REPLACEMENT_WAIT_SECONDS):
                if newcomer := await primary.replace_follower(leaving, joining):
                    self._requests.record_replacement(name, leaving, newcomer)
            self._has_changed_members = True
        await (self._catalogue_primary if name == REGISTRY_DATABASE_NAME else primary).report_membership()

    @contextlib.asynccontextmanager
    async def _repair_slot(self) -> AsyncGenerator[None]:
        """Act as a semaphore whose size follows the number of nodes."""
        async with self._slot_queue:
            limit = await self.max_concurrent_repairs()
            while self._running_repairs >= limit:
                self._slot_freed.clear()
                await self._slot_freed.wait()
            self._running_repairs += 1
        try:
            yield
        finally:
            self._running_repairs -= 1
            self._slot_freed.set()

    @contextlib.asynccontextmanager
    async def awake_primary(
        self, entry: DatabaseEntry | None, idle_seconds: float, rehibernate_seconds: float
    ) -> AsyncGenerator[Primary]:
        """Yield a database's primary.

        A database that had to be woken hibernates again, because one lost disk can affect thousands. It stays awake
        unless it has been idle for `idle_seconds` within `rehibernate_seconds`.
        """
        seconds = _REPLACEMENT_WAIT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS
        if entry is None:
            yield self._cluster.actor_proxy(Primary, REGISTRY_ACTOR_NAME, seconds=seconds)
            return
        was_awake = self._databases.find_active_database(entry.name) is not None
        woken = await self._waker.wake(entry.name, briefly=True)
        if woken.database_id != entry.database_id:
            raise DatabaseNotFound(entry.name)
        failure: Error | None = None
        try:
            yield self._cluster.actor_proxy(
                Primary, primary_actor_name(entry.name), process=woken.primary_process, seconds=seconds
            )
        except Error as error:
            failure = error
        until = boottime() + (0.0 if was_awake else rehibernate_seconds)
        while boottime() < until and (now := self._databases.awake_databases.find_by_id(entry.database_id)):
            with contextlib.suppress(Error):
                if await self._hibernator.hibernate(now, idle_seconds, compacts=True):
                    break
            await asyncio.sleep(max(MIN_IDLE_SECONDS_BEFORE_EVICTION, idle_seconds / 4))
        if failure is not None:
            raise failure


async def _check_has_no_conflict(primary: Primary) -> None:
    """Raise `Unreachable` if the primary reports data loss. A member may then have the only copy of some writes."""
    await primary.wait_until_started()
    if followers := (await primary.status()).conflicting_followers:
        reason = f"the log conflicts with committed entries on {', '.join(followers)}"
        raise Unreachable("cannot spread the followers", reason)
