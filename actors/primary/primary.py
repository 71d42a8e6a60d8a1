"""The primary of one database. It assembles the query path, the features, replication and cold storage.

See docs/internals/architecture.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from raylite.actors.cold.access import describe_error_for_status
from raylite.actors.cold.upload_schedule import UploadState
from raylite.actors.core.entry_writer import LogEntryWriter, NewlyWrittenChunk
from raylite.actors.core.history import LogHistory
from raylite.actors.core.leader import Leader
from raylite.actors.core.on_demand import OnDemandHeartbeatLeader
from raylite.actors.core.primary import PrimaryPhase
from raylite.actors.core.takeover import LogChosenAtTakeover
from raylite.actors.features.calls.jobs import FunctionCallJobFactory
from raylite.actors.features.calls.run import FunctionCallContext
from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS, WRITE_CONNECTION_EXTENSIONS
from raylite.actors.features.files.imports import PrimaryImportExportHandler
from raylite.actors.features.live.watchers import LongPollServer
from raylite.actors.features.usage.meter import UsageMeter
from raylite.actors.features.vectors.indexing import VectorIndexScheduler
from raylite.actors.hosting import SharedProcessResources
from raylite.actors.primary.adoption_check import AdoptionCheck
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.primary.committed_log import CommittedLog
from raylite.actors.primary.database_copy import copy_database
from raylite.actors.primary.dispatcher import QueryDispatcher
from raylite.actors.primary.hibernation import (
    QuiescedPrimaryRestartTimer,
    checkpoint_before_hibernation,
    upload_log_and_check_quiescent,
)
from raylite.actors.primary.members import FollowerRejoiner, FollowerReplacer, RaftMembershipDiscovery
from raylite.actors.primary.opening import StartupRequestGate
from raylite.actors.primary.replica_file import recover_own_or_replica_file
from raylite.actors.primary.replicator import Replicator
from raylite.actors.primary.resolution import LogConflictResolver
from raylite.actors.primary.restore_check import PeriodicRestoreCheck
from raylite.actors.primary.sleep import SleepRecord, file_version
from raylite.actors.primary.startup import (
    create_primary_state_machine,
    lock_directory,
    read_recorded_epoch,
    recover_and_open_database_file,
)
from raylite.actors.primary.status import primary_status, primary_trouble
from raylite.actors.primary.time_travel import TimeTravel
from raylite.actors.process import GuestService
from raylite.actors.scheduler.cursors import CursorManager
from raylite.actors.scheduler.workers import DatabaseWorkerThreads
from raylite.actors.service.idle_timer import IdleTimer
from raylite.actors.storage.directory import DatabaseDirectory, DatabaseFileMetadata
from raylite.actors.storage.fork_clones import ForkClones
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.storage.read_failures import (
    READ_FAILURE_SECONDS,
    has_recent_read_failure,
    record_read_failure,
)
from raylite.actors.storage.spool import ImportExportTempFolder
from raylite.actors.writer.checkpointer import OldDataDue
from raylite.actors.writer.file import ClosedFile, PrimaryDatabaseFile
from raylite.actors.writer.handoff import LogChunkHandoffQueue
from raylite.actors.writer.queries import QueryJob
from raylite.actors.writer.writer import Writer
from raylite.policies.placement.location import check_regions_allowed
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.catalogue import Fork
from raylite.protocol.cursor import CursorRequest
from raylite.protocol.database_limits import VersionedLimits, check_not_protected, read_only_error
from raylite.protocol.errors import Error, NoQuorum, NotPrimary, Unreachable
from raylite.protocol.features.calls import Call
from raylite.protocol.features.transfer import TransferRequest
from raylite.protocol.features.undo import CommitPage, Difference, Undone
from raylite.protocol.health import Trouble
from raylite.protocol.hosting import ProcessReport
from raylite.protocol.jurisdictions import id_suffix_of, with_id_suffix
from raylite.protocol.query import Answer, Failure, LongPollOptions, Query, SpeculativeQuery
from raylite.protocol.quorum import Members
from raylite.protocol.replication import messages as m
from raylite.protocol.status import ActorStatus, DatabaseFileCheck, Restored, TimeSpan, Verified
from raylite.protocol.system import REGISTRY_DATABASE_NAME, PrimaryConfig, Settings, primary_actor_name
from raylite.protocol.unreadable import Unreadable
from raylite.runtime.platform import log, operations
from raylite.runtime.platform.machine import boottime, token_hex, wall_seconds, wall_us
from raylite.runtime.platform.shutdown import RunOnceShutdown
from raylite.runtime.ports.cluster import ActorEnvironment
from raylite.runtime.ports.registry import GetLimits, RegistryPort
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection
from raylite.runtime.stream.group import LocalActorConnectionContext

_REBUILD_DELAY_SECONDS: Final = 10.0
"""Time that the registry gets to move a primary off a disk that fails reads, before the next rebuild on that disk."""
_SLEEP_PREPARATION_SECONDS: Final = 10.0
"""Time for the upload, the checkpoint and the followers' last replies before a sleep."""
_FOLLOWER_REPAIR_SECONDS: Final = 30.0
"""Time that `repair_followers` waits for the repair, which continues afterwards."""
_CONFIRMATION_RETRY_SECONDS: Final = 0.5
_SETTLE_POLL_SECONDS: Final = 0.02
_LIVE_QUERY_PAUSE_SECONDS: Final = 2.0
"""Idle time after which a live query or a feed's consumer is no longer expected to poll again."""


class Primary(GuestService):
    """The leader of one database: it runs the writes in SQLite, and replicates them to followers and replicas.

    An instance serves one epoch (Raft term), from its start until it is fenced, is stopped or sleeps. `resumed` has the
    result of `sleep` and the directory, locked again. The instance then continues that epoch, and is open at once.
    """

    def __init__(
        self,
        config: PrimaryConfig,
        settings: Settings,
        environment: ActorEnvironment,
        hosting: SharedProcessResources | None = None,
        resumed: tuple[SleepRecord, DatabaseDirectory] | None = None,
    ) -> None:
        self.config = config
        self.process_context = hosting or SharedProcessResources.for_dedicated_actor(
            config.database, settings.config, environment.crash_and_restart_actor
        )
        super().__init__(
            self._actor_name(),
            config.region,
            settings,
            environment,
            primary=True,
            host=self.process_context.host,
        )
        self.resumed_from = resumed[0] if resumed else None
        self._usage_meter = (
            self.resumed_from.usage_meter
            if self.resumed_from
            else UsageMeter(self.process_context.usage_outbox, config.database_id, config.region, "primary")
        )
        self.query_responder.usage_recorder = self._usage_meter
        self.query_responder.may_log_sql = not id_suffix_of(config.database_id)
        self._outbox = LogChunkHandoffQueue(self._replicate_log_chunks)
        self._workers = DatabaseWorkerThreads(
            config.database, environment.crash_and_restart_actor, self.process_context.sql_resources
        )
        self._directory: DatabaseDirectory | None = None
        self.replicator: Replicator | None = None
        self._entry_writer: LogEntryWriter | None = None
        self._file: PrimaryDatabaseFile | None = None
        self._archive: ArchiveManager | None = None
        self._archive_timer: asyncio.TimerHandle | None = None
        self._dispatcher: QueryDispatcher | None = None
        self._accepts_queries = False
        self._transfers: PrimaryImportExportHandler | None = None
        self._calls: FunctionCallJobFactory | None = None
        self._cursors: CursorManager | None = None
        self._index_scheduler: VectorIndexScheduler | None = None
        self._follower_replacer: FollowerReplacer | None = None
        self._restore_check: PeriodicRestoreCheck | None = None
        self._adoption_check: AdoptionCheck | None = None
        self._has_adopted_file = self._has_membership_tasks = self._has_slept = False
        self._awake_until = 0.0
        self._follower_rejoiner: FollowerRejoiner | None = None
        self.live_query_server: LongPollServer | None = None
        self.idle_timer = IdleTimer()
        self._opened_at = 0.0
        self._corruption_message = ""
        self._was_file_rebuilt = False
        self._read_failed_at = -math.inf
        self._restart_timer = QuiescedPrimaryRestartTimer(self)
        self._run_once_shutdown = RunOnceShutdown()
        self._generation: DatabaseFileGeneration | None = None
        self._startup_gate = StartupRequestGate(config.database, config.database_id, self._current_epoch)
        self.time_travel = TimeTravel(
            config.database,
            config.database_id,
            self._startup_gate,
            cold=bool(settings.cold),
            archive=lambda: self.archive_manager,
            fork_clones=ForkClones(self.data_subdirectory("")),
            size_bytes=self._database_bytes,
        )
        self._limits = config.limits
        self._limits_fetched = asyncio.Event()
        self._limits_problem = ""
        self._recorded_epoch = 0
        self._may_open = asyncio.Event()
        if resumed is None:
            self.spawn(self._start())
        else:
            self._resume(*resumed)
        if hosting is None:
            self.spawn(self.process_context.successor_watch.run(settings))

    def _replacement_error(self) -> Error | None:
        return self.process_context.successor_watch.error

    def _actor_name(self) -> str:
        return primary_actor_name(self.config.database)

    # Requests

    def handle_request(
        self, connection: Connection | None, payload: WireMessage
    ) -> WireMessage | Awaitable[WireMessage | None] | None:
        """Handle a request from a client or replica. Raises `NotPrimary` if the request has another database id."""
        match payload:
            case _ if isinstance(payload, Query):  # a class pattern is slower
                if payload.watch is not None:
                    return self._submit_live_query(payload, payload.watch)
                is_usual = payload.database == self.config.database_id and not payload.at
                if self._dispatcher and self._accepts_queries and is_usual:
                    try:
                        response = self._dispatcher.submit(payload, caller=connection)
                    except (NoQuorum, NotPrimary):
                        assert self.replicator is not None, "the dispatcher is created after the replicator"
                        self.replicator.refresh_follower_states()
                        raise
                    return response.result() if response.done() else response
                return self._run_query_when_database_open(payload, connection)
            case m.ReplicaSubscribeRequest(database_id=self.config.database_id) if (
                connection is not None and self.replicator is not None
            ):
                self.replicator.start_replica_stream(connection, payload)
                return None
            case m.ReadChunksRequest(database_id=self.config.database_id):
                return self._check_replica_position_in_log(payload.after_position)
            case m.DatabaseCopyRequest(database_id=self.config.database_id):
                return self._copy_database(payload)
            case _ if isinstance(payload, CursorRequest):
                if self._cursors is None:
                    raise NotPrimary(self.config.database, self._current_epoch())
                self.idle_timer.reset()
                return self._cursors.handle_request(payload)
            case _ if isinstance(payload, TransferRequest) and self._transfers is not None:
                self.idle_timer.reset()
                return self._transfers.handle_request(payload, connection)
            case _:
                raise NotPrimary(self.config.database, self._current_epoch())

    def _submit_live_query(self, query: Query, watch: LongPollOptions) -> Awaitable[Answer | Failure]:
        if query.database != self.config.database_id:
            raise NotPrimary(self.config.database, self._current_epoch())
        self.idle_timer.reset()
        if self.live_query_server is None:
            self.live_query_server = LongPollServer(
                self,
                self.process_context.live_query_cpu_budget,
                self._get_commit_position_and_history,
                self.idle_timer,
                primary=True,
            )
        return self.live_query_server.submit(query, watch)

    def _get_commit_position_and_history(self) -> tuple[Bookmark, LogHistory]:
        """Return the commit index and the log's history for live queries, or raise if the primary is not open."""
        position = self.position
        history = self.replicator.state_machine.log_history if self.replicator else None
        if not self._accepts_queries or position is None or history is None:
            raise self._startup_gate.database_open_error or NotPrimary(
                self.config.database, self._current_epoch()
            )
        return position, history

    async def wait_until_started(self) -> None:
        """Wait until the database is open or an attempt to open it has failed.

        Return after `ACTOR_START_TIMEOUT_SECONDS` at the latest.
        """
        await self._startup_gate.wait_until_primary_is_open()

    async def wait_for_takeover(self, seconds: float) -> None:
        """Return once no earlier primary can serve. Raise `Unreachable` after `seconds`."""
        until = boottime() + seconds
        while self._leader_state() is None:
            if self.is_fenced or boottime() >= until:
                raise Unreachable(self.name, "it has not taken over, so an earlier primary may still serve")
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)

    async def check(self) -> DatabaseFileCheck:
        """Check the database file's integrity on the writer's thread. Raises `NotPrimary` until the file is open."""
        if self._file is None or self._dispatcher is None:
            raise NotPrimary(self.config.database, 0)
        return await self._dispatcher.writer.run_maintenance(
            partial(self._file.check_integrity, self.name, self.region)
        )

    def queries_in_progress(self) -> Collection[tuple[Query, float]]:
        """Return the queries in progress, idle transactions and running cursors, each with its start time."""
        in_flight = self._dispatcher.queries_in_flight if self._dispatcher else ()
        return (
            *self.idle_timer.queries_in_progress.values(),
            *in_flight,
            *(self._cursors.running_queries if self._cursors else ()),
        )

    async def cancel_query(self, number: int) -> None:
        """Cancel the query with this number, or roll back the idle transaction that it began."""
        await super().cancel_query(number)
        if self._dispatcher is not None:
            self._dispatcher.cancel(number)

    async def status(self) -> ActorStatus:
        uploads = self._archive.upload_state() if self._archive else None
        verified_seconds = self._restore_check.seconds_since_last_check if self._restore_check else None
        if self._archive is None and (record := self.resumed_from) and record.restore_check:
            uploads = UploadState(str(record.log.position), 0, "")
            if (verified_at := record.restore_check.verified_at) is not None:
                verified_seconds = max(0.0, wall_seconds() - verified_at)
        full = (
            self._dispatcher.checkpointer.disk_full_error
            if self._dispatcher
            else self._startup_gate.database_open_error
        )
        found = primary_status(
            self.name,
            self.region,
            self.replicator.state_machine if self.replicator else None,
            self._file.wal_bytes if self._file else 0,
            uploads,
            verified_seconds,
            [
                *self.listen_port_errors(),
                describe_error_for_status(full) if full else "",
                self._corruption_message,
                self._limits_problem,
                self._read_problem()
                and f"{self._read_problem()}. The log is intact. Repair or replace that disk",
                self._follower_replacer.problem_message if self._follower_replacer else "",
                self._restore_check.problem_message if self._restore_check else "",
                self._adoption_check.problem_message if self._adoption_check else "",
            ],
            self.idle_timer.idle_seconds,
            self.query_responder.overall_query_statistics,
        )
        return msgspec.structs.replace(
            found,
            database_bytes=self._database_bytes(),
            under_way=len(self.queries_in_progress()),
            progress=operations.describe(self.config.database_id),
        )

    async def trouble(self) -> Trouble | None:
        """Return why this primary cannot serve, or None if it can, or has stopped on purpose."""
        if self.is_fenced:
            return None
        return primary_trouble(
            self.replicator.state_machine if self.replicator else None,
            self._startup_gate.database_open_error,
            self._file.engine.last_disk_failure if self._file and self._file.has_engine else (0.0, ""),
            self._read_problem(),
        )

    def _read_problem(self) -> str:
        if boottime() - self._read_failed_at >= READ_FAILURE_SECONDS:
            return ""
        return f"the disk of {self.data_subdirectory('')} keeps failing reads"

    async def report(self, seconds: float, kept: Collection[str] = ()) -> ProcessReport:
        await self.process_context.assignment_check.wait_until_report_is_due(seconds)
        report = await super().report(0.0)
        trouble = await self.trouble()
        phase = self.replicator.state_machine.phase if self.replicator else None
        return msgspec.structs.replace(
            report,
            longest_idle_actors_and_seconds=((self.name, self.idle_timer.idle_seconds),),
            troubles={self.name: trouble} if trouble else {},
            has_stopped=report.has_stopped or phase is PrimaryPhase.OVER,
            primaries_to_confirm=dict(self.process_context.assignment_check.questions),
        )

    async def is_checking_adopted_file(self) -> bool:
        """Return whether a move to another node would abandon an `AdoptionCheck` or its finding."""
        return self._adoption_check is not None and not self._adoption_check.is_over

    async def _get_past_file(self, goal: Bookmark) -> Path:
        """Return the file of a past state for an export. The client's query at that bookmark has usually cached it."""
        if self.archive_manager is None:
            raise NotPrimary(self.config.database, self._current_epoch())
        return await self.archive_manager.get_time_travel_database_file(goal)

    def _database_bytes(self) -> int:
        return self._file.size_bytes if self._file else 0

    async def _run_query_when_database_open(
        self, query: Query, caller: Connection | None = None
    ) -> Answer | Failure:
        """Respond to a time-travel query, or to a query that arrived before the primary was open."""
        began = boottime()
        with self.idle_timer.mark_busy_during_query(query):
            await self._startup_gate.wait_until_primary_is_open(
                min(query.seconds, limits.PRIMARY_OPEN_WAIT_SECONDS)
            )
            if query.at:
                if (leader := self._leader_state()) and self.replicator and not leader.holds_lease(began):
                    self.replicator.refresh_follower_states()
                execution, goal = await self.time_travel.query_past_state(
                    query, self._cursors.create_cursor_if_batched(query) if self._cursors else None
                )
                return self.query_responder.build_response(query, execution, goal, began)
        if self._startup_gate.database_open_error is not None:
            return self.query_responder.build_failure_response(self._startup_gate.database_open_error)
        return await self._startup_gate.submit(query, boottime() - began, caller)

    async def _check_replica_position_in_log(
        self, position: Bookmark
    ) -> m.ReadChunksReply | m.PositionNotFound | None:
        """Check a starting replica's position. Return None if the log contains it.

        Otherwise return the followers' response to a read from that position.
        """
        if self.replicator is None or not await self.replicator.has_lease():
            raise NotPrimary(self.config.database, self._current_epoch())
        return (
            None
            if await CommittedLog(self.replicator).contains_position(position)
            else await self.replicator.read_log_from_followers(position, 0)
        )

    async def _copy_database(self, request: m.DatabaseCopyRequest) -> m.DatabaseCopyReply | None:
        await self._startup_gate.wait_until_primary_is_open(limits.PRIMARY_OPEN_WAIT_SECONDS)
        if not (self._dispatcher and self.replicator and self._generation):
            raise NotPrimary(self.config.database, self._current_epoch())
        if self._database_bytes() > limits.DATABASE_COPY_BYTES or await self.is_checking_adopted_file():
            return None
        return await copy_database(
            request, self._startup_gate, self.replicator, self._dispatcher.writer, self._generation
        )

    def registry_client(self) -> RegistryPort:
        """Return the client through which this primary calls the registry.

        The primary of the registry's own database overrides this, because it runs inside the registry.
        """
        return self.environment.actor_client.registry

    # Limits

    async def set_limits(self, database_id: str, new: VersionedLimits) -> None:
        """Enforce these limits from the next statement, unless they are older than the current ones."""
        self.time_travel.require_matching_database_id(database_id)
        if new.version > self._limits.version:
            self._limits = new
            self._enforce_limits()

    def _enforce_limits(self) -> None:
        if self._file is not None and self._dispatcher is not None:
            current = self._limits.values
            self._file.set_limits(
                current, read_only_error(self.config.database) if current.read_only else None
            )
            if self._index_scheduler is not None:
                self._index_scheduler.restart()

    async def _fetch_limits(self) -> None:
        """Get the current limits from the registry, because a dedicated actor restarts with its first arguments.

        The database opens after the first attempt, so that a failover does not depend on the registry.
        """
        seconds = limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        database_id = self.config.database_id
        while True:
            registry = self.environment.actor_client.registry
            try:
                await self.set_limits(database_id, await registry.perform(GetLimits(database_id), seconds))
                self._limits_problem = ""
                return
            except Error as error:
                self._limits_problem = f"could not fetch the limits, so older ones may apply: {error.summary}"
                seconds = limits.ACTOR_CALL_TIMEOUT_SECONDS  # nothing waits now, and the registry may be late
            finally:
                self._limits_fetched.set()
            await asyncio.sleep(limits.LIVENESS_CHECK_TIMEOUT_SECONDS)

    # Inspection and repair, for the registry and for operators

    async def replace_follower(self, follower: str, other: str = "") -> str:
        """Replace a follower, and return the name of the new one. See `FollowerReplacer.replace`."""
        await self._startup_gate.wait_until_primary_is_open()
        if self._follower_replacer is None:
            raise NotPrimary(self.config.database, 0)
        if other and self.config.allowed_regions:
            if follower not in self._follower_replacer.follower_names():
                return ""
            region = (await self.environment.actor_client.endpoint(other)).region
            check_regions_allowed(self.config.database, (region,), self.config.allowed_regions)
        self.start_membership_tasks()
        return await self._follower_replacer.replace(follower, other)

    async def repair_followers(self, database_id: str) -> None:
        """Contact the followers, send each what it lacks, and have them compact. Wait a while for that to end."""
        self.time_travel.require_matching_database_id(database_id)
        await self._startup_gate.wait_until_primary_is_open()
        leader = self._leader_state()
        if leader is None or self.replicator is None or not self._accepts_queries:
            raise self._startup_gate.database_open_error or NotPrimary(
                self.config.database, self._current_epoch()
            )
        self.replicator.resume_replication()
        await self._wait_for_followers(_FOLLOWER_REPAIR_SECONDS)
        if self.settings.cold and not self.is_fenced:
            position = leader.commit_position
            await self._upload_log_through(position)
            self._checkpoint_through(position)
            self.replicator.compact_follower_logs(position)

    async def _wait_for_followers(self, seconds: float) -> None:
        until = boottime() + seconds
        while self._has_work_for_followers() and not self.is_fenced and boottime() < until:  # noqa: ASYNC110
            await asyncio.sleep(_SETTLE_POLL_SECONDS)

    def _has_work_for_followers(self) -> bool:
        leader = self._leader_state()
        return isinstance(leader, OnDemandHeartbeatLeader) and (
            leader.has_work_for_followers(boottime())
            or (self._follower_rejoiner is not None and self._follower_rejoiner.can_repair(leader))
        )

    async def report_membership(self) -> None:
        """Have the registry record the current followers now, so that the next primary finds them at once."""
        if self._follower_replacer is None or (leader := self._leader_state()) is None:
            raise NotPrimary(self.config.database, 0)
        await self._follower_replacer.report_membership(leader)

    async def current_follower_names(self) -> tuple[str, ...]:
        """Return the names of the followers, or () if the primary has no lease or the membership is changing.

        Unlike `status`, this renews a hosted primary's lease if it has lapsed.
        """
        leader = self._leader_state()
        if (
            self.replicator is None
            or leader is None
            or not await self.replicator.has_lease()
            or leader.is_changing_members
        ):
            return ()
        return tuple(one.follower for one in leader.members.current)

    async def flush_to_cold_storage(self) -> None:
        """Return once cold storage holds every committed entry, or at once if cold storage is off.

        Raises `NotPrimary` if this primary does not open, and `Unreachable` if the upload fails or times out.
        """
        if not self.settings.cold:
            return
        await self._startup_gate.wait_until_primary_is_open()
        leader = self._leader_state()
        if leader is None or not self.has_opened:
            raise self._startup_gate.database_open_error or NotPrimary(
                self.config.database, self._current_epoch()
            )
        await self._upload_log_through(leader.commit_position)

    async def _upload_log_through(self, position: Bookmark) -> None:
        """An open primary without an `ArchiveManager` has committed nothing since it slept, or has no cold storage."""
        if self._archive is not None:
            await self._archive.upload_log_through(position)

    async def upload_commit_position(self, database_id: str) -> Bookmark:
        """Return a position in cold storage that covers every write that was acknowledged before this call.

        Unlike `flush_to_cold_storage`, this needs the lease: a deposed primary lacks its successor's writes.
        """
        self.time_travel.require_matching_database_id(database_id)
        await self._startup_gate.wait_until_primary_is_open()
        leader, is_archiving = self._leader_state(), self.settings.cold and self.has_opened
        if not (leader and is_archiving and self.replicator and await self.replicator.has_lease()):
            raise self._startup_gate.database_open_error or NotPrimary(
                self.config.database, self._current_epoch()
            )
        position = leader.commit_position
        await self._upload_log_through(position)
        return position

    async def expire_history(self, database_id: str) -> bool:
        """Run a retention sweep, and return whether it has ended. If not, call this again. Raises if it has failed."""
        self.time_travel.require_matching_database_id(database_id)
        async with self._startup_gate.repeatable_request():
            if self.archive_manager is None:
                raise self._startup_gate.database_open_error or NotPrimary(
                    self.config.database, self._current_epoch()
                )
            self.idle_timer.adjust_operations_in_progress(1)
            try:
                return await self.archive_manager.sweep(limits.ACTOR_CALL_TIMEOUT_SECONDS)
            finally:
                self.idle_timer.adjust_operations_in_progress(-1)

    async def resolve_follower_conflicts(self, others: Sequence[str]) -> list[str]:
        """Accept the loss of committed entries that this primary's log lacks, and reset conflicting followers.

        `others` names followers to check besides the members. Return messages that say what was done. See
        `LogConflictResolver`.
        """
        if self.replicator is None:
            raise NotPrimary(self.config.database, 0)
        resolution = LogConflictResolver(self, self.replicator)
        done = resolution.allow_takeover_with_data_loss()
        if done:
            await self._startup_gate.wait_until_primary_is_open()
        return [*done, *await resolution.reset_conflicting_followers(others)]

    async def resolve_cold_storage_conflict(self, take: bool) -> list[str]:
        """Report a conflicting history in cold storage or, with `take`, supersede it with this primary's history.

        Return messages for the operator. See `LogConflictResolver`.
        """
        if not self.settings.cold:
            return []
        if self.replicator is None or self.archive_manager is None:
            raise NotPrimary(self.config.database, self._current_epoch())
        resolution = LogConflictResolver(self, self.replicator)
        if not take:
            return await resolution.report_cold_storage_conflict(self.archive_manager)
        return await resolution.supersede_cold_storage_history(
            self.archive_manager, self.time_travel.take_current_snapshot
        )

    # Time travel. These methods raise `DatabaseNotFound` if the name now belongs to a database with another id.

    async def bookmark_at_time(self, database_id: str, time_us: int) -> str:
        """Return the bookmark of the database's state at a Unix time in microseconds."""
        return await self.time_travel.require_matching_database_id(database_id).bookmark_at_time(time_us)

    async def time_travel_span(self, database_id: str) -> TimeSpan:
        """Return the oldest and the newest state that time travel can read."""
        return await self.time_travel.require_matching_database_id(database_id).restorable_range()

    async def restore(self, database_id: str, bookmark: str, key: bytes = b"", since: str = "") -> Restored:
        """Restore the database to its state at a bookmark, as one new log entry. See `RestoreJob`."""
        self.time_travel.require_matching_database_id(database_id)
        await self._limits_fetched.wait()
        check_not_protected(self.config.database, self._limits, "restoring")
        restored = await self.time_travel.restore(bookmark, key, since)
        text = f"to bookmark {bookmark}. To undo that, restore to {restored.undo}"
        log.write_log_event(log.event_of(self.name, "restored", text))
        return restored

    async def list_commits(
        self, database_id: str, since: str, since_us: int, until: str, limit: int
    ) -> CommitPage:
        """Return the newest commits in a range of the history."""
        time_travel = self.time_travel.require_matching_database_id(database_id)
        return await time_travel.list_commits(since, since_us, until, limit)

    async def diff(self, database_id: str, start: str, end: str, rows: int) -> Difference:
        """Compare the states at two bookmarks."""
        return await self.time_travel.require_matching_database_id(database_id).diff(start, end, rows)

    async def undo(
        self,
        database_id: str,
        start: str,
        end: str,
        exclude: tuple[str, ...],
        rows: int,
        dry_run: bool,
        key: bytes,
        since: str,
    ) -> Undone:
        """Reverse the changes between two bookmarks, as one new log entry. See `TimeTravel.undo`."""
        self.time_travel.require_matching_database_id(database_id)
        await self._limits_fetched.wait()
        check_not_protected(self.config.database, self._limits, "undoing changes of")
        undone = await self.time_travel.undo(start, end, exclude, rows, dry_run, key, since)
        if undone.bookmark != undone.previous:
            text = f"the changes from bookmark {start} to {end}, at {undone.bookmark}"
            log.write_log_event(log.event_of(self.name, "undid", text))
        return undone

    async def fork(self, database_id: str, bookmark: str) -> tuple[str, Fork]:
        """Create a fork in cold storage, and return its id and its origin. See `TimeTravel.fork`.

        Each call chooses a new id, because a repeated fork of the current state may start at another entry.
        """
        fork_id = with_id_suffix(token_hex(16), id_suffix_of(database_id))
        return fork_id, await self.time_travel.require_matching_database_id(database_id).fork(
            fork_id, bookmark
        )

    async def verify_cold_storage_restore(self, database_id: str) -> Verified:
        """Compare the database with a restore from cold storage. This counts as the periodic restore check."""
        found = await self.time_travel.require_matching_database_id(database_id).verify_restore()
        if self._restore_check is not None:
            with contextlib.suppress(Error):  # if the result cannot be stored, the check is repeated soon
                await self._restore_check.record_result(found)
        earlier = self._adoption_check.acknowledge() if self._adoption_check else ()
        return msgspec.structs.replace(found, problems=(*found.problems, *earlier))

    # Lifecycle

    async def _start(self) -> None:
        config = self.config
        if self.runs_in_host_actor or config.database == REGISTRY_DATABASE_NAME:
            self._limits_fetched.set()
        else:
            self.spawn(self._fetch_limits())
        self._directory = await lock_directory(
            self.data_subdirectory(config.directory),
            max(config.directory_lock_wait_seconds, self.settings.config.lease_seconds),
            self._startup_gate.on_open_failed,
        )
        if self.is_fenced:  # a takeover would fence the rightful primary
            return
        self._was_file_rebuilt = self._directory.is_database_file_invalidated()
        if self._was_file_rebuilt and has_recent_read_failure(self.data_subdirectory("")):
            self._read_failed_at = boottime()
        self._create_transfers_and_cursors(self._directory)
        core = create_primary_state_machine(
            config, self._directory, self.settings, hosted=self.runs_in_host_actor
        )
        self._recorded_epoch = read_recorded_epoch(self._directory, config.database_id)
        if self.runs_in_host_actor:  # this saves a round trip
            core.takeover.propose_only_above_epoch(self._recorded_epoch)
        self.replicator = Replicator(self, self, core, self.process_context)
        self.spawn(
            RaftMembershipDiscovery(
                core.takeover, self.registry_client(), self.request_over_new_connection
            ).run()
        )

    def _create_transfers_and_cursors(self, directory: DatabaseDirectory) -> None:
        spool = ImportExportTempFolder(directory.temp_file_folder, clear=False)
        self._transfers = PrimaryImportExportHandler(
            self.name,
            self.region,
            spool,
            self._startup_gate,
            self._usage_meter.record_import,
            self._get_past_file,
        )
        self._cursors = CursorManager(
            self.config.database,
            spool.folder,
            self.settings.config,
            self.query_responder,
            self._startup_gate.report_corruption,
        )
        self.idle_timer.is_busy_callbacks += (
            self._transfers.has_open_transfers,
            self._cursors.has_open_cursors,
        )

    def begin_epoch(self, adopted: LogChosenAtTakeover) -> None:
        """Append the empty first log entry of the new epoch, once a quorum of followers has accepted this primary.

        `adopted` describes the follower log that this primary chose to continue.
        """
        self._entry_writer = LogEntryWriter(
            adopted.epoch, adopted.tail, adopted.tail_time_us, self._log_timestamp_us
        )
        self._replicate_log_chunks([self._entry_writer.create_empty_entry()])
        if self._needs_confirmation(adopted.epoch):
            self.spawn(self._confirm_assignment())
        else:
            self._may_open.set()

    def _needs_confirmation(self, epoch: int) -> bool:
        """Return whether a successor can have won an epoch between the local file's epoch and this one."""
        return epoch != self._recorded_epoch + 1

    async def _confirm_assignment(self) -> None:
        """Ask the registry until it confirms this primary, or stops it.

        The question follows the promises, so the primary of any later assignment must win a higher epoch.
        """
        while True:
            config = await self.process_context.assignment_check.confirm(self.name)
            if config and config.database_id == self.config.database_id:
                return self._may_open.set()
            await asyncio.sleep(_CONFIRMATION_RETRY_SECONDS)

    def _log_timestamp_us(self) -> int:
        """Return the timestamp for new log entries, in Unix microseconds.

        It is this machine's clock, unless a majority of followers contradict it. Their clocks are known only to within
        a round trip, which would date a write before it was sent, or after it was acknowledged.
        """
        leader = self.replicator.state_machine.leader if self.replicator else None
        clock_us = leader.monotonic_to_unix_offset_us if leader else None
        own_us = wall_us()
        quorum_us = own_us if clock_us is None else clock_us + int(boottime() * 1e6)
        return (
            own_us
            if abs(quorum_us - own_us) < limits.MAX_FOLLOWER_CLOCK_SKEW_SECONDS * 1e6 / 2
            else quorum_us
        )

    def start_log_replay(self, position: Bookmark) -> None:
        """In the background, replay the log into the database file up to `position`, and then open the file.

        `position` is this epoch's first entry, which is now committed with all entries before it.
        """
        self.spawn(self._open_database(position))

    async def _open_database(self, position: Bookmark) -> None:
        assert self._directory is not None, "the directory is claimed first"
        assert self._cursors is not None, "the cursors are created with the directory"
        assert self.replicator is not None, "the replicator asks for the replay"
        assert self._entry_writer is not None, "the first entry is made first"
        if self._read_problem():
            await asyncio.sleep(_REBUILD_DELAY_SECONDS)
        database_id = self.config.database_id
        read = partial(self.replicator.read_log_from_followers, committed=True)
        replay = partial(
            recover_own_or_replica_file,
            self.settings,
            read,
            self._directory,
            database_id,
            position,
            self._on_file_adopted,
            self._startup_gate.on_download_stalled,
            hosted=self.runs_in_host_actor,
        )
        generation, self._file = await recover_and_open_database_file(
            self.name,
            replay,
            partial(self._open_primary_file, self._entry_writer),
            self._workers,
            self._startup_gate.on_open_failed,
        )
        adopted = None
        if self._has_adopted_file and self.settings.cold:
            adopted, _ = await self._workers.run(self._file.snapshot)
        await self._limits_fetched.wait()
        await self._may_open.wait()
        if self.is_fenced:
            return
        if self.settings.cold:
            self._adoption_check = AdoptionCheck(
                self._start_archiving(),
                self._directory.path / "adopted",
                self._startup_gate.report_corruption,
            )
            if adopted or not self._adoption_check.is_over:
                self.spawn(self._adoption_check.run(adopted, position))
        self._accept_queries(generation, self._file, OldDataDue.from_now(self._file))
        text = (
            f"in {self.region}, epoch {position.epoch}, {self._database_bytes():,} bytes, bookmark {position}"
        )
        log.write_detail(log.event_of(self.name, "opened", text))
        self.start_membership_tasks()
        if not self.runs_in_host_actor:
            self.spawn(self.environment.ensure_idle_ray_worker(self.data_subdirectory("spare")))
        await self.on_database_opened()

    def _accept_queries(
        self, generation: DatabaseFileGeneration, file: PrimaryDatabaseFile, old_data_due: OldDataDue | None
    ) -> None:
        assert self._cursors is not None, "the cursors are created with the directory"
        assert self.replicator is not None, "the takeover is complete"
        self._generation = generation
        config = self.settings.config
        self._calls = FunctionCallJobFactory(
            FunctionCallContext(
                self.config.database,
                self.name,
                self.region,
                config,
                self.process_context.function_process_pool,
            )
        )
        indexing = self._index_scheduler = VectorIndexScheduler(
            self.config.database_id, file, self._startup_gate, self.spawn
        )
        self._dispatcher = QueryDispatcher(
            self,
            self.replicator,
            file,
            self._workers,
            self._outbox,
            self.idle_timer,
            self._archive_rejection_error,
            self._cursors,
            partial(self._handle_corruption, generation),
            old_data_due,
            reader_extensions=READ_CONNECTION_EXTENSIONS,
            job_factories={Query: QueryJob, SpeculativeQuery: QueryJob, Call: self._calls.create_job},
            after_write=indexing.start_if_needed,
        )
        self._enforce_limits()
        self._usage_meter.record_size(self._database_bytes())
        self._accepts_queries = True
        self._opened_at = boottime()
        registered = self.config.members if self.runs_in_host_actor else None
        self._follower_replacer = FollowerReplacer(
            self.replicator, self.registry_client(), self.request_over_new_connection, registered
        )
        self._follower_rejoiner = FollowerRejoiner(self.replicator)
        self.replicator.on_replay_finished()
        self._startup_gate.on_opened(self._dispatcher)

    @property
    def archive_manager(self) -> ArchiveManager | None:
        """The archive, or None without cold storage or until the primary is open. After a sleep, using it starts it."""
        if self._archive_timer is not None:
            self._start_archiving()
        return self._archive

    def _start_archiving(self) -> ArchiveManager:
        """Start to upload the log, to maintain the archive and to check restores."""
        assert self._directory is not None, "the directory is claimed first"
        assert self.replicator is not None, "the takeover is complete"
        self._cancel_archive_timer()
        record = self.resumed_from
        self._archive = archive = ArchiveManager(
            self.settings,
            self.config.database_id,
            CommittedLog(self.replicator),
            self._directory.path,
            self.data_subdirectory("past"),
            self._log_timestamp_us,
            defer=self.runs_in_host_actor,
            replacement_error=self._replacement_error,
            owns_store=self.process_context.successor_watch.owns_store,
            on_compaction=self._checkpoint_through,
            upload_slots=self.process_context.upload_slots,
            resumed=record.archive if record else None,
        )
        self.spawn(archive.run(self.time_travel.take_current_snapshot, self._startup_gate))
        self._restore_check = PeriodicRestoreCheck(
            self.time_travel.verify_restore,
            self._directory.path / "drill",
            wall_seconds,
            record.restore_check.due_at if record and record.restore_check else None,
        )
        self.spawn(self._restore_check.run())
        return archive

    def _cancel_archive_timer(self) -> None:
        if self._archive_timer is not None:
            self._archive_timer.cancel()
            self._archive_timer = None

    def _archive_rejection_error(self) -> Error | None:
        archive = self.archive_manager
        return archive.write_rejection_error if archive else None

    def _on_file_adopted(self) -> None:
        self._has_adopted_file = True

    def _checkpoint_through(self, compacted: Bookmark) -> None:
        """Keep the file within reach of the followers' logs, because the next primary here discards the WAL."""
        if self._dispatcher and self._generation and self._generation.applied_position < compacted:
            self._dispatcher.checkpointer.request()

    def start_membership_tasks(self) -> None:
        """Start the tasks that rejoin and replace followers, unless they run or the primary is not open yet."""
        if self._follower_rejoiner and self._follower_replacer and not self._has_membership_tasks:
            self._has_membership_tasks = True
            self.spawn(self._follower_rejoiner.run())
            self.spawn(self._follower_replacer.run())

    def _open_primary_file(
        self, writer: LogEntryWriter, generation: DatabaseFileGeneration, closed: ClosedFile | None = None
    ) -> PrimaryDatabaseFile:
        return PrimaryDatabaseFile(
            generation,
            writer,
            self._outbox.put,
            self.settings.config,
            cached_statements=self.process_context.sql_resources.statement_cache_size,
            extensions=WRITE_CONNECTION_EXTENSIONS,
            closed=closed,
        )

    def _handle_corruption(self, generation: DatabaseFileGeneration, error: Exception) -> None:
        """Discard the corrupt database file and restart the primary.

        If the file was just rebuilt, the disk keeps failing reads or the log itself is corrupt, so that is only
        reported. The primary still restarts if its file holds a commit that has no log entry.
        """
        if self._was_file_rebuilt and boottime() - self._opened_at < limits.DAMAGED_AGAIN_SECONDS:
            if isinstance(error, Unreadable):
                self._read_failed_at = boottime()
                record_read_failure(self.data_subdirectory(""))
            else:
                cause = error.summary if isinstance(error, Error) else str(error)
                self._corruption_message = (
                    f"the database is still corrupt after the primary rebuilt its file: {cause}. "
                    "Recover an earlier state with `raylite time-travel restore` or `raylite fork`. "
                    "For a remote system, add `--url`"
                )
            if self._dispatcher is None or not self._dispatcher.writer.has_commit_missing_from_log:
                return
        generation.invalidate()
        self.environment.crash_and_restart_actor(error)

    async def on_database_opened(self) -> None:
        """Called once queries can run. Subclasses can add their own work."""

    async def quiesce(self, database_id: str, idle_seconds: float, compacts: bool) -> Members | None:
        """Stop serving before a hibernation or deletion. If cold storage is on, upload every committed entry to it.

        The registry must then end the primary. If it does not, the primary restarts after a while.

        Args:
            database_id: The database's id.
            idle_seconds: Stop only if the database has been idle this long. With 0, for a deletion, stop even if it is
                in use.
            compacts: Have the followers compact their logs at once, because the next primary may not start for long.
                Otherwise they compact later, so that an actor that starts soon still finds the entries.

        Returns:
            The membership, or None if the primary continues to serve.

        Raises:
            DatabaseNotFound: This primary belongs to a database with another id.
        """
        self.time_travel.require_matching_database_id(database_id)
        leader = self._leader_state()
        if not idle_seconds:
            return (
                await self._stop_serving_and_upload_log(leader)
                if leader is not None and self._follower_replacer is not None
                else None
            )
        if leader is None or self.idle_timer.idle_seconds < idle_seconds:
            return None
        # The archive is not open yet, so it cannot upload the last writes.
        if self.settings.cold and not self.has_opened:
            return None
        if compacts and self.replicator is not None:
            await self.replicator.wait_for_followers_to_reconnect()
        if self._dispatcher is not None and self._file is not None:
            await checkpoint_before_hibernation(self._dispatcher.writer, self._file, leader.commit_position)
        if (
            self._follower_rejoiner is None
            or self._follower_rejoiner.can_repair(leader)
            or (self._adoption_check is not None and self._adoption_check.holds_snapshot)
            or not await upload_log_and_check_quiescent(leader, self._archive)
            or self.idle_timer.idle_seconds < idle_seconds
        ):
            return None
        if compacts and self.replicator is not None and self.settings.cold:
            self.replicator.compact_follower_logs(leader.commit_position)
        log.write_detail(log.event_of(self.name, "hibernating", f"at bookmark {leader.commit_position}"))
        self.fence()
        self._restart_timer.start()
        await self._run_once_shutdown.run(self._close)
        return leader.members

    async def _stop_serving_and_upload_log(self, leader: Leader) -> Members:
        """Stop serving, upload every acknowledged write to cold storage, and return the membership.

        Raises `Unreachable` if the upload fails or times out.
        """
        self._startup_gate.close()
        self._stop_queries()
        self._restart_timer.start()
        await self._upload_log_through(leader.commit_position)
        return leader.members

    # Sleep (docs/internals/hosts.md)

    async def stay_awake(self, seconds: float) -> None:
        """Do not sleep for this long, because a successor waits for the directory's lock."""
        self._awake_until = boottime() + seconds

    @property
    def is_needed_awake(self) -> bool:
        """Whether a client, a replica or a problem keeps this primary from sleeping, whatever it prepares."""
        now, leader = boottime(), self._leader_state()
        if not (self._accepts_queries and self._dispatcher and self._file and leader):
            return True
        return bool(
            self.idle_timer.idle_seconds
            <= (0.0 if self.live_query_server is None else _LIVE_QUERY_PAUSE_SECONDS)
            or self._dispatcher.is_in_use
            or self._file.has_open_snapshot
            or any(one.follower_member is None for one in leader.peers.values())
            or now < self._awake_until
            or (self._was_file_rebuilt and now - self._opened_at < limits.DAMAGED_AGAIN_SECONDS)
            or self._corruption_message
            or self._read_problem()
            or (self._adoption_check and not self._adoption_check.is_over)
            or (self._index_scheduler and not self._index_scheduler.is_idle)
            or (self._follower_replacer and not self._follower_replacer.is_idle)
        )

    async def prepare_for_sleep(self) -> None:
        """Upload and checkpoint the log, and wait for the followers' replies. The primary keeps serving.

        If a step fails, `sleep` refuses.
        """
        file, dispatcher = self._file, self._dispatcher
        with contextlib.suppress(Error, TimeoutError):
            async with asyncio.timeout(_SLEEP_PREPARATION_SECONDS):
                if self._archive is not None:
                    await self._archive.upload_for_sleep()
                await self._wait_for_followers(limits.PEER_UNRESPONSIVE_SECONDS)
                if file and dispatcher and self.position and not (self.is_fenced or file.is_checkpointed):
                    await dispatcher.writer.run_maintenance(partial(file.empty_wal, self.position))

    def sleep(self) -> SleepRecord | None:
        """Stop at once, and return the record from which one later instance may resume. Return None unless clean.

        The lease is not released, and the clients' connections stay open. This does not yield, so no request can
        arrive between the checks and the unlock.
        """
        if self.is_needed_awake or not self._is_clean():
            return None
        replicator, dispatcher, file = self.replicator, self._dispatcher, self._file
        assert replicator and dispatcher and file, "a clean primary is open"  # noqa: PT018
        assert self._directory and self._generation and self._entry_writer, "likewise"  # noqa: PT018
        archive, restore_check = None, None
        if self._archive is not None and self._restore_check is not None:
            archive, restore_check = self._archive.resume_point(), self._restore_check.times()
        elif self.resumed_from is not None:
            archive, restore_check = self.resumed_from.archive, self.resumed_from.restore_check
        if self.settings.cold and not (archive and restore_check):
            return None
        settled = replicator.state_machine.settled_log()
        try:
            version = file_version(self._generation.database_path)
            stamp = self._directory.write_stamp()
        except OSError:
            return None
        record = SleepRecord(
            msgspec.structs.replace(self.config, members=settled.members, limits=self._limits),
            settled,
            self._entry_writer.timestamps,
            str(self._generation.folder_path),
            stamp,
            version,
            file.describe_closed(),
            archive,
            restore_check,
            dispatcher.checkpointer.old_data_due_after_sleep(),
            boottime() - self.idle_timer.idle_seconds,
            self.query_responder.overall_query_statistics,
            self._usage_meter,
        )
        if record.due_at <= boottime():
            return None
        if self._archive is not None:
            replicator.compact_follower_logs(settled.position)
        self._has_slept = True
        self.use_connections(
            LocalActorConnectionContext(
                self.identity, self.handle_request, self.environment.crash_and_restart_actor
            )
        )
        self.fence()
        self._cancel_tasks()
        self._archive = None
        self._workers.reject_jobs()
        dispatcher.read_pool.close_file()
        if file.is_open:
            file.close()
        self._directory.unlock()
        return record

    def _is_clean(self) -> bool:
        """Return whether the followers and the files have the whole log, and no thread uses the files."""
        replicator, dispatcher, file = self.replicator, self._dispatcher, self._file
        return bool(
            replicator
            and dispatcher
            and file
            and self._workers.is_idle
            and dispatcher.writer.is_idle
            and dispatcher.checkpointer.is_idle
            and not replicator.needs_wal
            and replicator.state_machine.is_settled(boottime())
            and not self._has_work_for_followers()
            and file.newest_entry_position == self.position
            and file.is_checkpointed
        )

    def _resume(self, record: SleepRecord, directory: DatabaseDirectory) -> None:
        """Open in the record's epoch. SQLite, the archive and the connections to followers start on first use."""
        position = record.log.position
        self._directory = directory
        self._limits_fetched.set()
        self.idle_timer.set_idle_since(record.idle_since)
        self.query_responder.overall_query_statistics = msgspec.structs.replace(record.work)
        self._create_transfers_and_cursors(directory)
        core = create_primary_state_machine(self.config, directory, self.settings, hosted=True)
        core.resume(record.log, boottime())
        self.replicator = Replicator(self, self, core, self.process_context)
        self._entry_writer = LogEntryWriter(position.epoch, position, 0, self._log_timestamp_us)
        self._entry_writer.timestamps = record.timestamps
        metadata = DatabaseFileMetadata(self.config.database_id, directory.boot_id, position)
        generation = DatabaseFileGeneration(directory, Path(record.folder), metadata, "", is_new=False)
        self._file = self._open_primary_file(self._entry_writer, generation, record.file)
        if self.settings.cold:
            self._archive_timer = asyncio.get_running_loop().call_later(
                record.archive_due_at - boottime(), self._start_archiving
            )
        self._accept_queries(generation, self._file, record.old_data_due)

    async def read_compacted_entries(self, after: Bookmark, base: Bookmark) -> list[bytes]:
        if not self.settings.cold:
            return []
        if self.archive_manager is None:
            raise NotPrimary(self.config.database, self._current_epoch())
        return await self.archive_manager.read_compacted_entries(after, base)

    def propose_membership(self, members: Members) -> None:
        """Have the writer create a log entry that changes the membership, so that it is ordered with the writes."""
        assert self._file is not None, "the core proposes nothing before the file is open"
        assert self._dispatcher is not None, "the dispatcher is created with the file"
        self.spawn(self._append_membership_change_entry(self._dispatcher.writer, self._file, members))

    async def _append_membership_change_entry(
        self, writer: Writer, file: PrimaryDatabaseFile, members: Members
    ) -> None:
        with contextlib.suppress(Unreachable):  # the writer has closed; the next primary continues the change
            await writer.run_maintenance(partial(file.append_membership_change_to_log, members))

    def on_committed(self) -> None:
        """Notify the writer, the checkpointer, uploads and live queries that the commit index has advanced."""
        self.idle_timer.on_activity()
        if self.replicator is not None:
            self._outbox.update_backpressure(self.replicator.state_machine.leader)
        if self._dispatcher is not None:
            self._dispatcher.on_committed()
            self._usage_meter.record_size(self._database_bytes())
        if (archive := self.archive_manager) is not None:
            archive.on_committed()
        if self.live_query_server is not None:
            self.live_query_server.on_commit()

    def on_fenced(self, epoch: int) -> None:
        """Terminate this actor without a restart, because another primary has taken over."""
        self._startup_gate.close()
        log.write_detail(
            log.event_of(self.name, "replaced", f"another primary has taken over in epoch {epoch}")
        )
        self.environment.request_actor_exit()

    @property
    def position(self) -> Bookmark | None:
        """The position of the newest committed log entry, or None until this primary has taken over the log."""
        return self.replicator.state_machine.commit_position if self.replicator else None

    @property
    def has_opened(self) -> bool:
        """Whether the database has been open for queries."""
        return self._dispatcher is not None

    @property
    def memory_bytes(self) -> int:
        """The estimated memory use of the replication window, the log's history and the idempotency keys."""
        leader = self._leader_state()
        history = self.replicator.state_machine.log_history if self.replicator else None
        has_keys = self._file is not None and self._file.has_engine  # after a sleep, the writer loads them
        keys = self._generation.idempotency_keys.memory_bytes if self._generation and has_keys else 0
        return (
            keys
            + (leader.chunk_window.size_bytes if leader else 0)
            + (history.memory_bytes if history else 0)
        )

    async def drain_queries(self, seconds: float, force: bool = False) -> bool:
        """Reject new queries and wait for running queries, before the primary moves.

        See `QueryDispatcher.drain_queries`.
        """
        if is_drained := await self._startup_gate.drain_queries(seconds, force):
            log.write_detail(log.event_of(self.name, "moving", "ready for the next primary to take over"))
        return is_drained

    async def describe(self) -> dict[str, object]:
        return {"name": self.name, "primaries": [self.name]}

    async def drain(self, seconds: float, force: bool, hold_seconds: float) -> list[str]:
        until = boottime() + hold_seconds
        if not await self.drain_queries(seconds, force):
            return [self.name]
        self.reject_queries_until(until)
        return []

    def reject_queries_until(self, time: float) -> None:
        """Turn queries away until this `boottime`, as after a drain."""
        self._startup_gate.reject_queries_until(time)

    async def resume(self) -> None:
        self._startup_gate.reject_queries_until(0.0)

    def fence(self) -> None:
        """Stop serving and replicating at once. See `ActorService.fence`."""
        self._outbox.close()
        self._startup_gate.close()
        self._accepts_queries = False
        if self.replicator is not None:
            self.replicator.stop()
        self._stop_queries()
        if self._cursors is not None:
            self._cursors.stop()
        if self.live_query_server is not None:
            self.live_query_server.stop()
        self._cancel_archive_timer()
        if self._archive is not None:
            self._archive.fence()
        super().fence()

    def _stop_queries(self) -> None:
        self._accepts_queries = False
        if self._calls is not None:
            self._calls.stop()
        if self._dispatcher is not None:
            self._dispatcher.stop()

    async def stop(self) -> None:
        """Fence the primary, release its lease, close its file and unlock its directory, in that order."""
        self._restart_timer.close()
        self.fence()
        await self._run_once_shutdown.run(self._close)

    async def _close(self) -> None:
        if self._has_slept:  # the lease and the files belong to the record
            return
        if self.replicator is not None:
            await self.replicator.release_lease()
        await super().stop()
        if self._transfers is not None:
            await self._transfers.stop()
        if self._dispatcher is not None:
            await self._dispatcher.close()
        if self._cursors is not None:
            await self._cursors.close()
        file = self._file
        self._file = None
        if file is not None:
            await self._workers.run(file.close)
        await self._workers.stop()
        await self.process_context.stop_unless_owned_by_host()
        if self._directory is not None:
            self._directory.unlock()

    def _replicate_log_chunks(self, chunks: Sequence[NewlyWrittenChunk]) -> None:
        if self.replicator is None:
            return
        if chunks:
            dispatcher = self._dispatcher
            self.replicator.replicate(
                chunks, defer=dispatcher is not None and dispatcher.writer.is_next_job_speculative
            )
        self._outbox.update_backpressure(self.replicator.state_machine.leader)

    def _current_epoch(self) -> int:
        return self.replicator.state_machine.epoch if self.replicator else 0

    def _leader_state(self) -> Leader | None:
        return self.replicator.state_machine.leader if self.replicator else None
