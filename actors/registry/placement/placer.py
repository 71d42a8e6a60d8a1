"""The loop that moves primaries and replicas to where `decide_move` wants them (docs/internals/placement.md)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.placement.hosts import Destination, HostPool
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.registry.placement.promoter import SWITCH_RETRY_SECONDS, Promoter
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.supervisor import Supervision
from raylite.actors.registry.placement.unit_index import UnitIndex
from raylite.policies.backoff import Backoff
from raylite.policies.placement import hosts as host_placement
from raylite.policies.placement.actors import Wish
from raylite.policies.placement.units import HostState, Move, Place, Reason, Unit, World, decide_move
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.hosting import GUESTS_PER_MESSAGE, HostGroup, PlacementMode, ProcessReport
from raylite.protocol.system import database_of_actor, primary_actor_name
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import Job, Lane, WorkQueue

PLACEMENT_INTERVAL_SECONDS: Final = 10.0
_BUSY_INTERVAL_SECONDS: Final = 1.0
_PAUSE_BETWEEN_PASSES_SECONDS: Final = 0.25
_MAX_CONCURRENT_MOVES: Final = 16
_MAX_CONCURRENT_RELOCATIONS: Final = 8
_MAX_CONCURRENT_PROCESS_STARTS: Final = 8
"""Processes that start together delay each other."""
_MAX_OPTIONAL_DEDICATED_MOVES: Final = 2
_OPTIONAL_RETRY_SECONDS: Final = 120.0
"""Time before an optional move of an actor is tried again. Each attempt may pause its queries."""


class _Step(NamedTuple):
    actor: str
    unit: Unit
    move: Move


class Placer:
    """Compares each unit's place with the policy's, and has the `DatabaseMover` close the gap.

    A pass derives all its work from the catalogue and the nodes, so a new registry continues it. It moves the primaries
    that are asleep or unopened in batches, and queues the other actors. Each kind of move has its own lane, so that
    a long download delays no drain.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        supervision: Supervision,
        hosts: HostPool,
        mover: DatabaseMover,
        reconciler: DatabaseActorReconciler,
        config: Config,
        queue: WorkQueue,
    ) -> None:
        self._databases = databases
        self._awake = databases.awake_databases
        self._locations = supervision.locations
        self._hosts = hosts
        self._mover = mover
        self._reconciler = reconciler
        self._config = config
        self._index = UnitIndex(config)
        self.promoter = Promoter(self._awake, supervision, config)
        self._relocations: dict[str, str] = {}
        self._in_flight: list[tuple[Unit, Place]] = []
        self._surplus_hosts: Sequence[str] = ()
        self._retry_times: dict[str, float] = {}
        self._next_optional_pass_at = 0.0
        self._process_starts = asyncio.Semaphore(_MAX_CONCURRENT_PROCESS_STARTS)
        self._job: Job | None = None
        self._awake.listeners.append(self._on_entry_change)

        def lane(failure: str, reason: Reason, limit: int, backoff: Backoff) -> Lane:
            return queue.lane(failure, partial(self._move_in_turn, reason), limit, backoff)

        limit, slow = _MAX_CONCURRENT_MOVES, Backoff(SWITCH_RETRY_SECONDS, SWITCH_RETRY_SECONDS)
        self._leaving = lane("could not move {}", Reason.DRAIN, limit, Backoff(1.0, 2.0))
        self._optional = lane("could not move {}", Reason.SPREAD, limit, slow)
        self._lanes = dict.fromkeys(Reason, self._optional) | {
            Reason.DRAIN: self._leaving,
            Reason.STUCK_HOST: self._leaving,
            Reason.MODE: lane("{} could not change its placement", Reason.MODE, 1, slow),
            Reason.RELOCATION: lane(
                "{} could not move to its new region",
                Reason.RELOCATION,
                _MAX_CONCURRENT_RELOCATIONS,
                Backoff(1.0, 15.0),
            ),
        }

    def start(self, queue: WorkQueue) -> None:
        """Make passes from now on."""
        self._job = queue.every(self._pause_seconds, self._make_pass, "could not place the databases")
        queue.every(PLACEMENT_INTERVAL_SECONDS, self._start_postponed_replicas, "a replica could not start")

    def reconsider(self) -> None:
        """Make a pass soon, because something has changed. The catalogue's changes need no call."""
        if self._job:
            self._job.run_soon()

    def on_host_report(self, report: ProcessReport) -> None:
        """Take the load of a host's guests into account."""
        if self.promoter.on_host_report(report):
            self.reconsider()

    def bring_to_new_region(self, entry: DatabaseEntry) -> bool:
        """Have a primary moved to `entry.moving_to`, which then becomes its region. Return whether it is there."""
        has_failed_over = (
            entry.is_hosted and HostGroup.of_host(entry.primary_process).region == entry.moving_to
        )
        if entry.moving_to == entry.region or has_failed_over:
            return True
        self._relocations[entry.database_id] = entry.moving_to
        self.reconsider()
        return False

    def relocation_problem(self, name: str) -> str:
        """Return why the last attempt to take a primary to its new region failed, or ""."""
        return self._lanes[Reason.RELOCATION].errors.get(primary_actor_name(name), "")

    def drain_problem(self, process: str) -> str:
        """Return why a guest of this process could not leave it, or ""."""
        for actor, why in self._leaving.errors.items():
            if self._awake.process_running(actor) == process:
                return f"could not move {actor}: {why}"
        return ""

    @property
    def is_idle(self) -> bool:
        """Whether the last pass found no optional move, and no move is running."""
        return self._next_optional_pass_at > 0 and not self._in_flight

    # Comparing

    def _on_entry_change(self, before: DatabaseEntry | None, after: DatabaseEntry | None) -> None:
        has_news = self._index.update(before, after)
        if before:
            self.promoter.on_entry_change(before, after)
        if before and after:
            has_news |= before.placement_mode != after.placement_mode
        if has_news:
            self.reconsider()

    def _pause_seconds(self, _: Error | None) -> float:
        seconds = 0.0 if self.promoter.is_waiting else self._next_optional_pass_at - boottime()
        return max(seconds, _BUSY_INTERVAL_SECONDS)

    async def _survey(self) -> World:
        standings = await self._locations.standings()
        usable = await self._locations.usable_nodes()
        self.promoter.slots = host_placement.max_databases_with_own_actors(self._config, len(usable))
        hosts = {}
        for name in self._hosts.host_names:
            host = self._hosts[name]
            load = host.actor_count_and_capacity
            hosts[name] = HostState(
                host.group,
                host.is_available and not host.fault,
                load.has_room,
                load.has_headroom,
                host.is_stray or name in self._surplus_hosts,
                bool(host.stuck_actors),
            )
        world = World(
            self._locations.regions,
            {node.id: node for node in standings},
            {node.id: standing for node, standing in standings.items()},
            hosts,
            self._locations.nodes,
        )
        for unit, actors in self._index.actors_by_unit.items():
            world.count(unit, len(actors))
        for unit, to in self._in_flight:
            world.count_move(unit, to)
        return world

    def _units_of(self, entry: DatabaseEntry, modes: Mapping[str, PlacementMode]) -> dict[str, Unit]:
        """Return a database's units, with what its load or an unfinished move asks of its primary."""
        units, primary = self._index.units_of(entry), primary_actor_name(entry.name)
        if primary in units and entry.name in modes:
            units[primary] = units[primary]._replace(mode=modes[entry.name])
        if primary in units and self._is_relocating(entry):
            units[primary] = units[primary]._replace(region=entry.moving_to, is_relocating=True)
        return units

    def _is_relocating(self, entry: DatabaseEntry) -> bool:
        return self._relocations.get(entry.database_id) == entry.moving_to != entry.region

    def _groups(self) -> Iterator[tuple[Unit, Iterator[str]]]:
        """Yield each distinct unit with its actors. The busiest guests of a host that must be emptied come first."""
        modes = self.promoter.wanted_modes()
        relocating = [
            *filter(self._is_relocating, filter(None, map(self._awake.find_by_id, self._relocations)))
        ]
        self._relocations = {one.database_id: one.moving_to for one in relocating}
        hosts = (self._hosts[name] for name in self._hosts.host_names)
        reports = (host.report for host in hosts if host.report and host.is_about_to_stop)
        rates = sorted(chain(*(one.busiest_actor_query_rates for one in reports)), key=lambda one: -one[1])
        names = chain(
            (database_of_actor(actor) for actor, _ in rates), modes, (one.name for one in relocating)
        )
        singles: dict[str, Unit] = {}
        for entry in filter(None, map(self._databases.find_active_database, names)):
            singles |= self._units_of(entry, modes)
        for actor, unit in singles.items():
            yield unit, iter((actor,))
        for unit, actors in self._index.actors_by_unit.items():
            yield unit, (actor for actor in actors if actor not in singles)

    def _plan(self, world: World, lanes: Sequence[Lane]) -> list[_Step]:
        """Return the next moves of these lanes, at most `GUESTS_PER_MESSAGE`."""
        steps: list[_Step] = []
        for unit, actors in self._groups():
            move = decide_move(unit, world)
            for actor in actors:
                if move is None or self._lanes[move.reason] not in lanes or len(steps) == GUESTS_PER_MESSAGE:
                    break
                if self._is_due(actor, self._lanes[move.reason]):
                    steps.append(_Step(actor, unit, move))
                    if move.to:
                        world.count_move(unit, move.to)
                    move = decide_move(unit, world)
        return steps

    def _is_due(self, actor: str, lane: Lane) -> bool:
        entry = self._databases.find_active_database(database_of_actor(actor))
        if entry is None or actor in lane.pending:
            return False
        if lane is self._lanes[Reason.MODE] and actor in self._optional.pending:
            return False  # it may still be opening in its new host
        return lane is not self._optional or not (entry.moving_to or actor in self._retry_times)

    async def _make_pass(self) -> None:
        required = [lane for lane in self._lanes.values() if lane is not self._optional]
        await self._start_moves(self._plan(await self._survey(), required))
        for name in self._hosts.host_names:
            if name in self._hosts.host_names and self._hosts[name].is_draining:
                await self._hosts.stop_if_empty(name)
        if boottime() >= self._next_optional_pass_at and not (self._optional.pending or self._leaving_actors):
            await self._make_optional_pass()
        await asyncio.sleep(_PAUSE_BETWEEN_PASSES_SECONDS)

    async def _make_optional_pass(self) -> None:
        self._retry_times = {actor: at for actor, at in self._retry_times.items() if at > boottime()}
        self._surplus_hosts = await self._hosts.surplus_hosts()
        world = await self._survey()
        if steps := self._plan(world, [self._optional]) if self._locations.watch.has_quorum else []:
            self._next_optional_pass_at = 0.0
            if not await self._move_in_batches(steps):
                self._queue_optional_moves(steps)
            return
        self._next_optional_pass_at = boottime() + PLACEMENT_INTERVAL_SECONDS
        for name in self._surplus_hosts:
            await self._hosts.stop_if_empty(name)

    @property
    def _leaving_actors(self) -> set[str]:
        """The actors that are leaving a draining node or a stuck host. One that has failed to holds up no other."""
        return self._leaving.pending.keys() - self._leaving.errors.keys()

    # Moving

    async def _start_moves(self, steps: Sequence[_Step]) -> None:
        """Queue these moves, unless a batch makes them. A dedicated replica waits for the primaries that leave."""
        primaries = [
            one for one in steps if one.unit.is_primary and self._lanes[one.move.reason] is self._leaving
        ]
        replicas_wait = bool(primaries) or any(one.startswith("primary:") for one in self._leaving_actors)
        hosted = {step.actor: step for step in primaries if not step.unit.is_dedicated}
        for actor, unit, move in steps:
            if actor not in hosted and (unit.is_primary or not (unit.is_dedicated and replicas_wait)):
                self._lanes[move.reason].add(actor)
        moved = await self._move_in_batches([*hosted.values()])
        for actor in hosted:
            if actor not in moved:
                self._leaving.add(actor)

    def _queue_optional_moves(self, steps: Sequence[_Step]) -> None:
        """Queue one move for each of a few databases. A primary's move may end its replicas."""
        first = {
            database_of_actor(one.actor): one for one in sorted(steps, key=lambda it: it.unit.is_primary)
        }
        dedicated = [step for step in first.values() if step.unit.is_dedicated]
        hosted = [step for step in first.values() if not step.unit.is_dedicated]
        for step in (*dedicated[:_MAX_OPTIONAL_DEDICATED_MOVES], *hosted)[:_MAX_CONCURRENT_MOVES]:
            self._optional.add(step.actor)

    async def _move_in_batches(self, steps: Sequence[_Step]) -> set[str]:
        """Make those of the moves whose hosted primaries are asleep or unopened, and return their actors."""
        by_source: dict[str, dict[str, Place]] = {}
        for actor, unit, move in steps:
            if unit.is_primary and not unit.is_dedicated and move.to:
                by_source.setdefault(unit.process, {})[database_of_actor(actor)] = move.to

        async def choose_host(places: Mapping[str, Place], entry: DatabaseEntry) -> str:
            return await self._host_at(places[entry.name], entry, primary_actor_name(entry.name))

        async def move_from(source: str) -> list[DatabaseEntry]:
            # A failed host may still serve, so each of its guests gets the chance to drain.
            if source in self._hosts.host_names and not self._hosts[source].is_out_of_order:
                places = by_source[source]
                with contextlib.suppress(Error):  # the single moves report it
                    return await self._mover.move_together(
                        self._hosts[source], places, partial(choose_host, places)
                    )
            return []

        batches = await asyncio.gather(*map(move_from, by_source))
        if moved := {primary_actor_name(entry.name) for entry in chain(*batches)}:
            self.reconsider()
        return moved

    async def _host_at(self, to: Place, entry: DatabaseEntry, actor: str) -> str:
        """Return the host for a guest, or "" if the chosen one has no room any more."""
        if to.host:
            return to.host if self._hosts.has_room_in(to.host) else ""
        return await self._hosts.choose_host(actor, Wish(to.region, entry.allowed_regions, node=to.node))

    async def _move_in_turn(self, kind: Reason, actor: str) -> bool:
        """Decide again, because the actor may have waited, and move it. Return whether its lane is done with it."""
        world, lane = await self._survey(), self._lanes[kind]
        if lane is self._optional:
            # This stays after a dedicated actor's move, because Ray may start its process elsewhere than intended.
            self._retry_times[actor] = boottime() + _OPTIONAL_RETRY_SECONDS
        entry = self._databases.find_active_database(database_of_actor(actor))
        unit = self._units_of(entry, self.promoter.wanted_modes()).get(actor) if entry else None
        move = decide_move(unit, world) if unit else None
        try:
            if not (entry and unit and move and self._lanes[move.reason] is lane):
                self._retry_times.pop(actor, None)
                return True
            has_moved = await self._move(entry, _Step(actor, unit, move))
        except Error as error:
            if lane is not self._optional:
                raise
            log.write_log_event(log.LogEvent("state", f"{actor} stays where it is: {error.summary}"))
            return True
        finally:
            self.reconsider()
        if has_moved and not unit.is_dedicated:
            self._retry_times.pop(actor, None)
        return has_moved or lane is self._optional

    async def _move(self, entry: DatabaseEntry, step: _Step) -> bool:
        actor, unit, (reason, urgency, to) = step
        if to is None:
            return await self._give_up(entry, step)
        source = self._locations.node_of(entry, actor)
        stuck_host = self._hosts[unit.process] if reason is Reason.STUCK_HOST else None

        def is_wanted(now: DatabaseEntry) -> bool:
            if reason is Reason.DRAIN and source not in self._locations.draining_nodes:
                return False
            if stuck_host and not stuck_host.stuck_actors:
                return False
            return (now.placement_mode, now.moving_to) == (entry.placement_mode, entry.moving_to)

        async with contextlib.AsyncExitStack() as stack:
            self._in_flight.append((unit, to))
            stack.callback(self._in_flight.remove, (unit, to))
            if reason is Reason.MODE:
                stack.enter_context(self.promoter.switching(entry))
                # Without the head, this fails before the move holds the lock that a failover needs.
                to = to._replace(node=await self._locations.look_up(unit.process))
                if to.is_dedicated and not await self._locations.is_head_up([to.node]):
                    raise Unreachable("Ray", f"the head node does not respond to node {to.node[:8]}")
            region = unit.region if unit.is_relocating and to.region == unit.region else ""
            if to.is_dedicated:
                await stack.enter_async_context(self._process_starts)
                destination = Destination(node=to.node, region=region)
            elif host := await self._host_at(to, entry, actor):
                destination = Destination(host, region=region)
            else:
                return False
            return await self._mover.move(entry, actor, destination, urgency, is_wanted)

    async def _give_up(self, entry: DatabaseEntry, step: _Step) -> bool:
        """Close a hosted replica for which its region has no node. Any other actor must wait for one."""
        actor, unit, _ = step
        if unit.is_relocating:
            raise Unreachable(f"the nodes in {unit.region}", "none of them works")
        if unit.is_primary or unit.is_dedicated:
            rule = f"its data must stay in {', '.join(unit.allowed_regions)}"
            raise Unreachable(rule if unit.allowed_regions else actor, "raylite has no other node for it")
        async with self._databases.lock_database_name(entry.name):
            current = self._databases.find_active_database(entry.name)
            if current and current.process_of(actor) == unit.process:
                await self._reconciler.close_hosted_replica(current, actor)
        return True

    async def _start_postponed_replicas(self) -> None:
        names = [*self._awake.databases_with_own_processes, *self._index.lacking_replicas]
        for entry in filter(None, map(self._databases.find_active_database, names)):
            await self._reconciler.start_postponed_replicas(entry)
