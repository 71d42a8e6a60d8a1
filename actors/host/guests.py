"""Starts and stops a host's guests as the registry's assignments say (docs/internals/hosts.md).

A host never restarts a guest by itself. The guest may have ended because its database runs elsewhere now, and a restart
would then fence the rightful primary. The host asks for a complete list of its guests instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections import OrderedDict
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from raylite.actors.host.guest import HostedActor, HostedActorState, PrimaryOrReplica
from raylite.actors.host.load import GuestActivitySampler
from raylite.actors.host.sleeper_calls import SleeperCalls
from raylite.actors.host.sleeping import SleepScheduler
from raylite.actors.host.unopened import (
    UploadCheck,
    fence_predecessors,
    read_uploaded_positions,
)
from raylite.actors.hosting import SharedProcessResources
from raylite.actors.primary.primary import Primary
from raylite.actors.primary.sleep import SleepRecord
from raylite.actors.service.service import ActorService
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.cursor import CursorRequest
from raylite.protocol.database_limits import VersionedLimits
from raylite.protocol.errors import Error, NotPrimary, Overloaded, Unreachable
from raylite.protocol.hosting import (
    GUESTS_PER_MESSAGE,
    ActorNotHostedReply,
    GuestListPage,
    HostActorAssignments,
    PrimaryOrReplicaConfig,
    primary_or_replica_name,
    registry_epoch_from_version,
)
from raylite.protocol.query import Query
from raylite.protocol.system import PrimaryConfig, primary_actor_name
from raylite.runtime.platform import log, machine
from raylite.runtime.platform.machine import boottime
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection, HandlerResult
from raylite.runtime.stream.group import LocalActorConnectionContext
from raylite.runtime.stream.handshake import new_process_id

MAX_CONCURRENT_PRIORITY_STARTS: Final = 64
"""The most guests that a host opens at a time for waiting clients."""
MAX_CONCURRENT_BACKGROUND_STARTS: Final = 2
"""The most guests that a host opens at a time while no client waits for them.

These are replicas, and primaries whose last writes cold storage may lack.
"""
OPEN_WAIT_SECONDS: Final = 3.0
"""Time that a client's request waits for its primary to start. The client then looks it up again, and retries."""
_CONFIRMATION_RETRY_SECONDS: Final = 0.25
_UPLOAD_PROOF_SECONDS: Final = 2 * limits.COLD_FLUSH_TIMEOUT_SECONDS
"""Time for which the proof from the first round of a final upload serves its second round, which must be short."""
MAX_START_SLOT_HOLD_SECONDS: Final = 2.0
"""Time after which a guest that is still opening no longer counts toward the limit on concurrent opens.

Otherwise a guest that cannot open, for example without a quorum, would delay the others.
"""
MAX_REMEMBERED_CLOSED_GUESTS: Final = 4096
"""The number of closed guests whose assignment versions are kept, so that a delayed message cannot open them again."""
RESTART_BACKOFF: Final = Backoff(0.05, 10.0)
"""The delay before a host asks to restart a guest that has failed."""
RESTART_BACKOFF_RESET_SECONDS: Final = 60.0
"""Run time after which a guest's earlier failures no longer lengthen its restart delay."""


class HostedActorSupervisor:
    """Starts and stops the guests of one host actor: the primaries and replicas that run inside it.

    Call all methods on the event loop. At most one guest of each name is open at a time, because SQLite
    shares the locks of a file within a process.

    Attributes:
        activity: Samples the running guests.
        unopened: The primaries that have not started since their assignment, by name, the oldest first.
        assignment_check: Lets the registry confirm one of them before it starts.
        upload_check: Opens those of them that may need an upload.
        sleep: Decides which primaries sleep, and keeps their records.
        rejects_queries_until: The `boottime` until which a primary that starts or resumes is drained.
        pending_assignments_request_id: The number of the open request to the registry for all assignments, or 0.
        guest_names_stuck_stopping: The guests that cannot stop, because a thread still uses their files.
        stopped_guest_count: The number of guests that have stopped.
        primary_count: The number of assigned guests that are primaries.
    """

    def __init__(self, host: ActorService, hosting: SharedProcessResources) -> None:
        self._host_actor = host
        self._process_context = hosting
        self._trigger_report = hosting.assignment_check.report_now
        self._assigned_guests: dict[str, HostedActor] = {}
        self._stopping_guests: dict[str, HostedActor] = {}
        self._closed_versions: OrderedDict[str, int] = OrderedDict()
        self._ignore_through_version = 0
        self._priority_queue: dict[HostedActor, None] = {}
        self._background_queue: dict[HostedActor, None] = {}
        self._opening_guests: set[HostedActor] = set()
        self._restart_requests: dict[HostedActor, int] = {}
        self._restart_errors: dict[str, str] = {}
        self._stop_tasks: set[asyncio.Task[None]] = set()
        self._request_count = self.pending_assignments_request_id = 1
        self.guest_names_stuck_stopping: dict[str, None] = {}
        self.stopped_guest_count = self.primary_count = 0
        self.activity = GuestActivitySampler()
        self.sleep = SleepScheduler(
            host.spawn, self.activity, self._resume_named, host.settings.config.upload_seconds
        )
        self.rejects_queries_until = 0.0
        self.unopened: dict[str, HostedActor] = {}
        self.upload_check = UploadCheck(host, self.unopened.values(), self._open_later)
        self.assignment_check = hosting.assignment_check
        self._expected_page = (0, 0)

    def __len__(self) -> int:
        return len(self._assigned_guests)

    @property
    def problem_messages(self) -> list[str]:
        """The last error of one of the guests that keep failing and await their restart."""
        errors = self._restart_errors
        more = f" and {len(errors) - 1:,} more" if len(errors) > 1 else ""
        return [f"{name}{more} failed again after a restart: {errors[name]}" for name in islice(errors, 1)]

    def running_guests(self) -> Iterator[PrimaryOrReplica]:
        """Yield each `Primary` and `Replica` that is running in this host actor."""
        for guest in [*self.sleep.running]:
            if guest.state is HostedActorState.RUNNING and guest.primary_or_replica is not None:
                yield guest.primary_or_replica

    def find_connections(self, name: str) -> LocalActorConnectionContext | None:
        """Return the connections of the named guest. Connecting neither opens a primary nor resumes it."""
        guest = self._assigned_guests.get(name)
        if guest is not None and guest.state < HostedActorState.RUNNING:
            self._accept_connections(guest)
        return None if guest is None else guest.connections

    def _accept_connections(self, guest: HostedActor) -> None:
        if guest.connections is None:
            identity = dataclasses.replace(
                self._host_actor.identity, actor_name=guest.name, process_id=new_process_id()
            )
            guest.connections = LocalActorConnectionContext(
                identity, partial(self._handle_request, guest), partial(self._on_guest_ended, guest)
            )

    # Requests and calls

    def _handle_request(
        self, guest: HostedActor, connection: Connection, payload: WireMessage
    ) -> HandlerResult:
        if guest.state < HostedActorState.RUNNING and guest.quiesce_timer is None:
            return self._handle_request_when_started(guest, connection, payload)
        if guest.state is HostedActorState.ASLEEP:
            if self.sleep.has_room or guest.quiesce_timer:
                self._resume(guest)
            elif not (_only_reads(payload) and self.sleep.resume_for_reads(guest)):
                return self._handle_request_in_turn(guest, connection, payload)
        elif guest in self.sleep.read_only and not _only_reads(payload):
            return self._handle_request_in_turn(guest, connection, payload)
        if guest.state is not HostedActorState.RUNNING or guest.primary_or_replica is None:
            raise NotPrimary(guest.config.database, 0)
        self.sleep.running.move_to_end(guest)
        return guest.primary_or_replica.handle_request(connection, payload)

    async def _handle_request_when_started(
        self, guest: HostedActor, connection: Connection, payload: WireMessage
    ) -> WireMessage | None:
        await self._wait_until_started(guest, OPEN_WAIT_SECONDS)
        if guest.state < HostedActorState.RUNNING:
            raise NotPrimary(guest.config.database, 0)
        return await self._handle_request_in_turn(guest, connection, payload)

    async def _handle_request_in_turn(
        self, guest: HostedActor, connection: Connection, payload: WireMessage
    ) -> WireMessage | None:
        if guest.state is HostedActorState.ASLEEP or guest in self.sleep.read_only:
            try:
                await self.sleep.wait_for_room(guest)
            except Overloaded:
                if not (_only_reads(payload) and self.sleep.resume_for_reads(guest)):
                    raise
        reply = self._handle_request(guest, connection, payload)
        return await reply if isinstance(reply, Awaitable) else reply

    async def call(self, name: str, method: str, *arguments: object) -> object:
        """Call a method of the named guest, or return `ActorNotHostedReply`. The guest does not sleep meanwhile.

        Waits up to `ACTOR_CALL_TIMEOUT_SECONDS` if it is assigned here but has not started yet.
        """
        guest = self.unopened.get(name)
        if guest and (answer := await self._call_unopened(guest, method, *arguments)) is not NotImplemented:
            return answer
        if (guest := self._assigned_guests.get(name)) is not None:
            await self._wait_until_started(guest, limits.ACTOR_CALL_TIMEOUT_SECONDS)
        if (guest := self._assigned_guests.get(name)) is None:
            return ActorNotHostedReply()
        sleeper = self._find_sleeper(name) if method in SleeperCalls.METHODS else None
        if sleeper and (answer := getattr(sleeper, method)(*arguments)) is not NotImplemented:
            return answer
        guest.call_count += 1
        try:
            is_query = method == "ask"
            lacks_room = guest.state is HostedActorState.ASLEEP and not self.sleep.has_room
            if is_query and (lacks_room or guest in self.sleep.read_only):
                await self.sleep.wait_for_room(guest)
            self._resume(guest)
            if guest.state is not HostedActorState.RUNNING:
                return ActorNotHostedReply()
            if is_query:
                self.sleep.running.move_to_end(guest)
            service = guest.primary_or_replica
            answer = await getattr(service, method)(*arguments)
            if method == "set_limits" and isinstance(service, Primary):  # its predecessor lacks them
                await service.wait_for_takeover(limits.ACTOR_CALL_TIMEOUT_SECONDS)
            return answer
        finally:
            guest.call_count -= 1

    def _find_sleeper(self, name: str) -> SleeperCalls | None:
        """Return what answers for the named primary, if it sleeps."""
        guest = self._assigned_guests.get(name)
        if guest is None or guest.state is not HostedActorState.ASLEEP:
            return None
        return SleeperCalls(guest, self.sleep.sleepers[name], self._on_guest_ended)

    async def _call_unopened(self, guest: HostedActor, method: str, *arguments: object) -> object:
        """Answer a call that needs no open database, or return `NotImplemented`.

        These are the calls that reach every database: limits, backups, hibernation and the final upload. Each
        answer speaks for the database, so an earlier primary that still runs is fenced first.
        """
        config = guest.config
        assert isinstance(config, PrimaryConfig), "a replica starts with its assignment"
        match method, arguments:
            case "set_limits", (config.database_id, VersionedLimits() as new):
                guest.config = _newest_config(config, msgspec.structs.replace(config, limits=new))
                if await self._fence_predecessors([guest]):
                    return None
            case "flush_to_cold_storage", () if await self._prove_uploaded([guest]):
                return None
            case "upload_commit_position", (config.database_id,) if self._host_actor.settings.cold:
                fenced = await self._fence_predecessors([guest])
                return (await read_uploaded_positions(self._host_actor, fenced)).get(guest, NotImplemented)
            case "quiesce", (config.database_id, float() | int() as idle_seconds, _):
                is_proven = not idle_seconds and _has_recent_proof(guest)
                if (
                    boottime() - guest.assigned_at >= idle_seconds
                    and (is_proven or await self._prove_uploaded([guest]))
                    and self._quiesce_unopened(guest, rejects_requests=bool(idle_seconds))
                ):
                    return config.members
                if idle_seconds:  # a hibernation can wait
                    return None
        return NotImplemented

    async def find_uploaded(self, names: Mapping[str, str], quiesces: bool) -> list[str]:
        """Return the ids of those of the databases, named by id, that sleep here, or are unopened and uploaded.

        With `quiesces`, their primaries never run again. That round must be short, so it uses only earlier proofs.
        """
        guests = [
            guest
            for database_id, name in names.items()
            if (guest := self._assigned_guests.get(primary_actor_name(name)))
            and guest.config.database_id == database_id
        ]
        unopened = [one for one in guests if one.state is HostedActorState.UNOPENED]
        proven = {*filter(_has_recent_proof, unopened)} if quiesces else await self._prove_uploaded(unopened)
        found = []
        for guest in guests:
            if guest.state is HostedActorState.ASLEEP:
                if quiesces:
                    guest.quiesce(self._on_guest_ended, rejects_requests=False)
            elif guest not in proven or (
                quiesces and not self._quiesce_unopened(guest, rejects_requests=False)
            ):
                continue
            found.append(guest.config.database_id)
        return found

    def _quiesce_unopened(self, guest: HostedActor, *, rejects_requests: bool) -> bool:
        if guest.state is not HostedActorState.UNOPENED or not self._is_dormant(guest):
            return False
        self._accept_connections(guest)
        guest.quiesce(self._on_guest_ended, rejects_requests=rejects_requests)
        return True

    async def _fence_predecessors(self, guests: Sequence[HostedActor]) -> list[HostedActor]:
        fenced = await fence_predecessors(self._host_actor, guests, self.assignment_check)
        return [one for one in guests if one in fenced]

    async def _prove_uploaded(self, guests: Sequence[HostedActor]) -> set[HostedActor]:
        """Return those whose earlier primaries cannot write, and whose writes cold storage has, if it is on."""
        proven = await self._fence_predecessors(guests)
        if self._host_actor.settings.cold:
            proven = [*await read_uploaded_positions(self._host_actor, proven)]
        for guest in proven:
            guest.uploaded_at = boottime()
        return {*proven}

    async def repair_sleeper(self, name: str) -> None:
        """Have a primary that went to sleep while a follower was away send it what it lacks, if there is room."""
        guest = self._assigned_guests.get(name)
        if guest is not None and guest.state is HostedActorState.ASLEEP and self.sleep.has_room:
            with contextlib.suppress(Error):  # the next check of the follower tries again
                await self.call(name, "repair_followers", guest.config.database_id)

    def _resume_named(self, name: str) -> None:
        if (guest := self._assigned_guests.get(name)) is not None:
            self._resume(guest)

    def _resume(self, guest: HostedActor) -> None:
        """Resume a sleeper in its epoch. If its directory has been used, it ends like a fenced primary."""
        if guest.state is not HostedActorState.ASLEEP or guest.quiesce_timer is not None:
            return
        directory = self.sleep.sleepers[guest.name].lock_directory()
        if directory is None:
            self._on_guest_ended(guest, None)
            return
        self._run_guest(guest, (self.sleep.sleepers.take(guest.name), directory))

    # Assignments

    async def apply_assignments(self, change: HostActorAssignments) -> None:
        """Start and stop hosted primaries and replicas as the registry says, and wait for the stops to finish.

        Raises `Unreachable` if one does not stop within `STUCK_SECONDS`.
        """
        if change.version > self._ignore_through_version:
            self._unassign_guests(change.actors_to_close, change.version)
            self._assign_guests(change.actors_to_open, change)
        else:  # the change may be missing here if only its record was dropped
            self._request_all_assignments()
        for name in change.actors_to_close:
            if (guest := self._stopping_guests.get(name)) is not None:
                try:
                    await asyncio.wait_for(guest.stopped_event.wait(), limits.STUCK_SECONDS)
                except TimeoutError:
                    raise Unreachable(name, "a statement of the database cannot be stopped") from None

    def apply_list(self, page: GuestListPage) -> None:
        """Assign the guests on a page of the complete list, and after the last page stop all others.

        Raises `Unreachable` if the list is outdated or a page is missing, so that the registry starts over.
        """
        is_next = not page.number or (page.version, page.number) == self._expected_page
        if page.version <= self._ignore_through_version or not is_next:
            raise Unreachable(self._host_actor.name, "its list of guests is outdated or incomplete")
        self._expected_page = page.version, page.number + 1
        self._assign_guests(page.guests, page)
        if page.is_last:  # each listed guest has the list's version now
            stale = [
                name for name, one in self._assigned_guests.items() if one.assignment_version < page.version
            ]
            self._unassign_gradually(stale, page.version)
            self._ignore_through_version = max(self._ignore_through_version, page.version)
            if page.full_list_request_id == self.pending_assignments_request_id:
                self.pending_assignments_request_id = 0

    async def release_dormant_guests(self, version: int, names: Sequence[str]) -> list[str]:
        """Stop those of the named primaries that are asleep, or unopened and uploaded, and return their names.

        The file of any other unopened primary may hold writes that the followers have lost.
        """
        unopened = [self.unopened[name] for name in names if name in self.unopened]
        uploaded = await read_uploaded_positions(self._host_actor, unopened)
        released = [
            name
            for name in names
            if (guest := self._assigned_guests.get(name))
            and version > max(guest.assignment_version, self._ignore_through_version)
            and self._is_dormant(guest)
            and (guest.state is HostedActorState.ASLEEP or guest in uploaded)
        ]
        self._unassign_guests(released, version)
        return released

    def _is_dormant(self, guest: HostedActor) -> bool:
        return (
            guest.state in (HostedActorState.UNOPENED, HostedActorState.ASLEEP)
            and not guest.is_in_use
            and guest not in self._opening_guests
            and guest not in self._priority_queue
        )

    def _assign_guests(
        self, configs: Iterable[PrimaryOrReplicaConfig], message: HostActorAssignments | GuestListPage
    ) -> None:
        for config in configs:
            if self._is_newer_assignment(name := primary_or_replica_name(config), message.version):
                self._assign_guest(name, config, message)
        self._start_waiting_guests()

    def _unassign_guests(self, names: Iterable[str], version: int) -> None:
        for name in names:
            if self._is_newer_assignment(name, version):
                self._unassign_guest(name, version)

    def _unassign_gradually(self, names: Sequence[str], version: int) -> None:
        """A host that returns after a failover has lost all its guests, and must keep renewing its lease."""
        self._unassign_guests(names[:GUESTS_PER_MESSAGE], version)
        if rest := names[GUESTS_PER_MESSAGE:]:
            asyncio.get_running_loop().call_soon(self._unassign_gradually, rest, version)

    def _is_newer_assignment(self, name: str, version: int) -> bool:
        guest = self._assigned_guests.get(name)
        return version > (self._closed_versions.get(name, 0) if guest is None else guest.assignment_version)

    def _unassign_guest(self, name: str, version: int) -> None:
        if (guest := self._assigned_guests.pop(name, None)) is not None:
            self.primary_count -= isinstance(guest.config, PrimaryConfig)
            self._stop_guest(guest)
        self._closed_versions[name] = version
        self._closed_versions.move_to_end(name)
        if len(self._closed_versions) > MAX_REMEMBERED_CLOSED_GUESTS:
            self._ignore_through_version = max(
                self._ignore_through_version, self._closed_versions.popitem(last=False)[1]
            )

    def _assign_guest(
        self, name: str, config: PrimaryOrReplicaConfig, change: HostActorAssignments | GuestListPage
    ) -> None:
        known = self._assigned_guests.get(name)
        is_awaited = isinstance(change, HostActorAssignments) and change.is_awaited
        failures = 0
        if known is not None and known.config.database_id == config.database_id:
            if not self._needs_restart(known, change):
                known.assignment_version = change.version
                if known.state < HostedActorState.RUNNING:
                    known.config = _newest_config(known.config, config)
                    if is_awaited:
                        self._open_now(known)
                return
            failures = known.consecutive_failures
            is_awaited = is_awaited or bool(known.started_at)  # it may have failed with work to do
        if known is not None:
            self._stop_guest(known)
        else:
            self.primary_count += isinstance(config, PrimaryConfig)
        self._closed_versions.pop(name, None)
        guest = self._assigned_guests[name] = HostedActor(config, change.version, failures)
        if is_awaited:
            self._priority_queue[guest] = None
        elif isinstance(config, PrimaryConfig):
            guest.state = HostedActorState.UNOPENED
            self.unopened[name] = guest
            self.upload_check.run_soon()
        else:
            self._background_queue[guest] = None

    def _needs_restart(self, guest: HostedActor, change: HostActorAssignments | GuestListPage) -> bool:
        # A primary stops serving for its hibernation. Only a message about this very guest revokes that, or a new
        # registry, because the one that began the hibernation can no longer commit it.
        is_quiesced = guest.is_fenced and guest.state < HostedActorState.STOPPING
        if is_quiesced and registry_epoch_from_version(change.version) > registry_epoch_from_version(
            guest.assignment_version
        ):
            return True
        # Only a list that was read after the guest ended says that it still belongs here.
        if isinstance(change, GuestListPage):
            return 0 < self._restart_requests.get(guest, 0) <= change.full_list_request_id
        return guest in self._restart_requests or (guest.is_fenced and guest.state < HostedActorState.STOPPED)

    def _request_all_assignments(self) -> int:
        self._request_count = self.pending_assignments_request_id = self._request_count + 1
        self._trigger_report()
        return self.pending_assignments_request_id

    # Starting

    async def _wait_until_started(self, guest: HostedActor, seconds: float) -> None:
        until = boottime() + seconds
        while guest.state < HostedActorState.RUNNING and guest.quiesce_timer is None and boottime() < until:
            self._open_now(guest)
            if guest.state < HostedActorState.RUNNING:
                await guest.wait_for_start(_CONFIRMATION_RETRY_SECONDS)

    def _open_now(self, guest: HostedActor) -> None:
        if guest not in self._opening_guests:
            self._background_queue.pop(guest, None)
            self._priority_queue[guest] = None
            self._start_waiting_guests()

    def _open_later(self, guest: HostedActor) -> None:
        if guest.state is HostedActorState.UNOPENED and self._is_dormant(guest):
            self._background_queue[guest] = None
            self._start_waiting_guests()

    def _start_waiting_guests(self) -> None:
        for queue, limit in (
            (self._priority_queue, MAX_CONCURRENT_PRIORITY_STARTS),
            (self._background_queue, MAX_CONCURRENT_BACKGROUND_STARTS),
        ):
            while len(self._opening_guests) < limit:
                guest = next((one for one in queue if one.name not in self._stopping_guests), None)
                if guest is None:
                    break
                del queue[guest]
                self._start_guest(guest)

    def _start_guest(self, guest: HostedActor) -> None:
        if guest.quiesce_timer is not None:
            return
        self._opening_guests.add(guest)
        if guest.state is HostedActorState.UNOPENED:
            self._host_actor.spawn(self._confirm_and_start(guest))
        else:
            guest.started_at = boottime()
            self._host_actor.spawn(self._wait_until_guest_is_open(guest, self._run_guest(guest)))

    async def _confirm_and_start(self, guest: HostedActor) -> None:
        """This host may have missed the primary's move, and a takeover would then fence the rightful primary."""
        config = await self.assignment_check.confirm(guest.name)
        self._opening_guests.discard(guest)
        if (
            guest.state is HostedActorState.UNOPENED
            and config
            and config.database_id == guest.config.database_id
        ):
            del self.unopened[guest.name]
            guest.state, guest.config = (
                HostedActorState.WAITING_TO_START,
                _newest_config(guest.config, config),
            )
            self._start_guest(guest)
        self._start_waiting_guests()

    def _run_guest(
        self, guest: HostedActor, resumed: tuple[SleepRecord, DatabaseDirectory] | None = None
    ) -> PrimaryOrReplica:
        handler = partial(self._handle_request, guest)
        service = guest.start(self._host_actor, self._process_context, self._on_guest_ended, handler, resumed)
        if isinstance(guest.config, PrimaryConfig) and self.rejects_queries_until:
            assert isinstance(service, Primary), "it has a primary's configuration"
            service.reject_queries_until(self.rejects_queries_until)
        self.activity.add(service)
        self.sleep.add(guest, is_used=resumed is None)
        return service

    async def _wait_until_guest_is_open(self, guest: HostedActor, service: PrimaryOrReplica) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(MAX_START_SLOT_HOLD_SECONDS):
                await service.wait_until_started()
        self._opening_guests.discard(guest)
        self._start_waiting_guests()

    # Stopping

    def _on_guest_ended(self, guest: HostedActor, error: BaseException | None) -> None:
        """Stop a hosted primary or replica that crashed or exited, and later ask the registry to restart it.

        Ignores a late call from an earlier instance with the same name.
        """
        if guest.state >= HostedActorState.STOPPING:
            return
        if error is not None:
            log.log_guest_failure(guest.name, error)
        self._stop_guest(guest)
        if boottime() - guest.started_at > RESTART_BACKOFF_RESET_SECONDS:
            guest.consecutive_failures = 0
        delay = RESTART_BACKOFF.delay_seconds(guest.consecutive_failures, machine.current_machine.random())
        if error is not None and guest.consecutive_failures:  # the first restart often helps
            self._restart_errors[guest.name] = machine.describe_exception(error)
        guest.consecutive_failures += 1
        self._host_actor.spawn(self._request_restart(guest, delay))

    async def _request_restart(self, guest: HostedActor, delay: float) -> None:
        await guest.stopped_event.wait()
        await asyncio.sleep(delay)
        self._restart_errors.pop(guest.name, None)
        if self._assigned_guests.get(guest.name) is guest:
            self._restart_requests[guest] = self._request_all_assignments()

    def _stop_guest(self, guest: HostedActor) -> None:
        for queue in (self._priority_queue, self._background_queue, self._restart_requests):
            queue.pop(guest, None)
        if guest.state >= HostedActorState.STOPPING:
            return
        if guest.state is HostedActorState.UNOPENED:
            del self.unopened[guest.name]
        elif guest.state is HostedActorState.RUNNING:
            assert guest.primary_or_replica is not None, "the guest has started"
            self.activity.remove(guest.primary_or_replica)
            self.sleep.remove(guest)
            self._stopping_guests[guest.name] = guest
        elif guest.state is HostedActorState.ASLEEP:
            assert self._process_context.host_links is not None, "a host has links"
            self.sleep.sleepers.take(guest.name).release_lease(self._process_context.host_links)
            self.sleep.stop_waiting(guest)
            self.activity.remove_position(guest.name)
        try:
            guest.fence()
        except Exception as error:  # noqa: BLE001 - a service that may still respond must not outlive this call
            self._host_actor.environment.crash_and_restart_actor(error)
        task = asyncio.get_running_loop().create_task(self._finish_stopping_guest(guest))
        self._stop_tasks.add(task)
        task.add_done_callback(self._stop_tasks.discard)

    async def _finish_stopping_guest(self, guest: HostedActor) -> None:
        overdue = asyncio.get_running_loop().call_later(
            limits.STUCK_SECONDS, self._report_guest_stuck_stopping, guest
        )
        if not (guest.primary_or_replica and guest.primary_or_replica.has_opened):
            overdue.cancel()  # it has run no statement, and a new host would wait for cold storage too
        try:
            await guest.stop()
        except Error:  # a thread still uses the files, so the directory stays locked
            self._report_guest_stuck_stopping(guest)
        except Exception as error:  # noqa: BLE001 - a bug has left the files in an unknown state
            self._host_actor.environment.crash_and_restart_actor(error)
        else:
            self.stopped_guest_count += 1
            if self._stopping_guests.get(guest.name) is guest:
                del self._stopping_guests[guest.name]
                self.guest_names_stuck_stopping.pop(guest.name, None)
            self._start_waiting_guests()
        finally:
            overdue.cancel()

    def _report_guest_stuck_stopping(self, guest: HostedActor) -> None:
        self.guest_names_stuck_stopping[guest.name] = None
        self._trigger_report()

    def fence(self) -> None:
        """Make every hosted primary and replica stop serving at once, and ignore the registry's later assignments."""
        self._ignore_through_version = 1 << 62
        for name in [*self._assigned_guests]:
            self._stop_guest(self._assigned_guests.pop(name))

    async def stop(self) -> None:
        """Stop every hosted primary and replica.

        One whose SQL statement cannot be interrupted keeps the lock on its directory.
        """
        self.fence()
        if self._stop_tasks:
            await asyncio.wait(self._stop_tasks, timeout=limits.DATABASE_CLOSE_TIMEOUT_SECONDS)


def _has_recent_proof(guest: HostedActor) -> bool:
    return boottime() - guest.uploaded_at < _UPLOAD_PROOF_SECONDS


def _only_reads(payload: WireMessage) -> bool:
    """Return whether a request neither writes nor keeps its primary awake for long."""
    if type(payload) is Query:
        return payload.kind.is_read and payload.watch is None
    return isinstance(payload, CursorRequest)


def _newest_config(known: PrimaryOrReplicaConfig, new: PrimaryOrReplicaConfig) -> PrimaryOrReplicaConfig:
    """Return `new`, but keep limits that have overtaken it."""
    if (
        isinstance(known, PrimaryConfig)
        and isinstance(new, PrimaryConfig)
        and known.limits.version > new.limits.version
    ):
        return msgspec.structs.replace(new, limits=known.limits)
    return new
