"""The replica actor, which applies the primary's log and serves reads. See docs/internals/architecture.md."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Collection, Coroutine
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path

import msgspec

from raylite.actors.cold import pools
from raylite.actors.cold.catch_up import open_archive
from raylite.actors.cold.past import TimeTravelFileCache
from raylite.actors.core import replica as core
from raylite.actors.core.history import LogHistory
from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS
from raylite.actors.features.files.transfers import ExportRequestHandler, SnapshotWithLogPosition
from raylite.actors.features.live.watchers import LongPollServer
from raylite.actors.features.usage.meter import UsageMeter
from raylite.actors.hosting import SharedProcessResources
from raylite.actors.process import GuestService
from raylite.actors.read_transactions import ReadTransactions
from raylite.actors.replica.database import ReplicaDatabase, VisibleLogPositionTracker
from raylite.actors.replica.reads import PendingReads
from raylite.actors.replica.subscription import LogSubscription
from raylite.actors.scheduler.cursors import Cursor, CursorManager
from raylite.actors.scheduler.job import wait_until
from raylite.actors.scheduler.past_read import run_time_travel_query
from raylite.actors.scheduler.read_pool import PinnedRead, ReadResultWithLogPosition
from raylite.actors.scheduler.request import ScheduledRequest
from raylite.actors.scheduler.workers import DatabaseWorkerThreads
from raylite.actors.service.idle_timer import IdleTimer
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.spool import ImportExportTempFolder
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.cursor import CursorRequest
from raylite.protocol.errors import (
    BookmarkError,
    Corrupt,
    Error,
    ForeignDirectory,
    NoReply,
    StorageFull,
    Unreachable,
)
from raylite.protocol.features.transfer import CloseTransferRequest, ReadExportPartRequest, StartExportRequest
from raylite.protocol.jurisdictions import id_suffix_of
from raylite.protocol.query import Answer, Failure, LongPollOptions, Mode, Query
from raylite.protocol.read_counts import InProcessReadCounts
from raylite.protocol.replication import messages as m
from raylite.protocol.status import ActorStatus, DatabaseFileCheck
from raylite.protocol.system import ReplicaConfig, Settings, primary_actor_name, replica_actor_name
from raylite.runtime.platform import operations, threads
from raylite.runtime.platform.machine import boottime, wall_seconds
from raylite.runtime.platform.retry import retry
from raylite.runtime.platform.shutdown import RunOnceShutdown
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.ports.cluster import ActorEnvironment
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection


class Replica(GuestService):
    """A read replica of one database in one region. `_subscription` is set once its database file is open."""

    def __init__(
        self,
        config: ReplicaConfig,
        settings: Settings,
        environment: ActorEnvironment,
        hosting: SharedProcessResources | None = None,
    ) -> None:
        self.config = config
        self.process_context = hosting or SharedProcessResources.for_dedicated_actor(
            config.database, settings.config, environment.crash_and_restart_actor
        )
        super().__init__(
            replica_actor_name(config.database, config.region),
            config.region,
            settings,
            environment,
            host=self.process_context.host,
        )
        self.query_responder.usage_recorder = UsageMeter(
            self.process_context.usage_outbox, config.database_id, config.region, "replica"
        )
        self.query_responder.may_log_sql = not id_suffix_of(config.database_id)
        self._pending_reads = PendingReads(self.crash_after_short_delay)
        workers = self._workers = DatabaseWorkerThreads(
            config.database, environment.crash_and_restart_actor, self.process_context.sql_resources
        )
        self._database = ReplicaDatabase(
            config.database_id, config.database, settings, workers, self._pending_reads
        )
        self._visible_position = VisibleLogPositionTracker(empty_log_bookmark(config.database_id))
        self._subscription: LogSubscription | None = None
        self._exports: ExportRequestHandler | None = None
        self._cursors: CursorManager | None = None
        self._time_travel: ReplicaTimeTravelReader | None = None
        self.live_query_server: LongPollServer | None = None
        self.idle_timer = IdleTimer()
        self._rejects_transactions_until = 0.0
        self._open_finished = asyncio.Event()
        self._idempotent_shutdown = RunOnceShutdown()
        self.spawn(self._open_database_and_subscribe())

    async def wait_until_started(self) -> None:
        """Wait, for a limited time, until a hosted replica's database file has opened or failed to open.

        A host actor uses this to pace the starts of its replicas. A dedicated replica returns at once.
        """
        if self.runs_in_host_actor:
            await wait_for_event(self._open_finished, limits.ACTOR_START_TIMEOUT_SECONDS)

    async def _open_database_and_subscribe(self) -> None:
        config = self.config
        certain = await self._database.open(
            self.data_subdirectory(config.directory),
            self._check_primary_has_position,
            self._request_copy if self.runs_in_host_actor else None,
        )
        self._visible_position.position = certain
        log = core.ReplicaLog(config.database_id, certain)
        if self.settings.cold:
            self._time_travel = ReplicaTimeTravelReader(
                self.settings, config.database_id, self.data_subdirectory("past")
            )
        self._exports = ExportRequestHandler(
            self.name,
            await threads.run_in_thread(ImportExportTempFolder, self._database.temp_file_directory),
            self._take_export_snapshot,
        )
        self._cursors = CursorManager(
            config.database,
            self._database.temp_file_directory,
            self.settings.config,
            self.query_responder,
            self._rebuild_corrupt_file,
        )
        self.idle_timer.is_busy_callbacks += (self._exports.has_open_exports, self._cursors.has_open_cursors)
        if not self.is_fenced:
            self._pending_reads.transactions = ReadTransactions(
                self._database.read_pool,
                self._workers,
                self.idle_timer,
                self.settings.config,
                lambda: self._database.blocked_wal_bytes,
                self._pending_reads.fail_request,
                self.name,
                self._restart_wal,
            )
            self._subscription = LogSubscription(
                self, config.database, log, self._database, self._visible_position, self.idle_timer
            )
        self._open_finished.set()

    async def _request_copy(self, position: Bookmark) -> m.DatabaseCopyReply | None:
        """Ask the primary once for a small database. Without it, the replica uses cold storage."""
        request = m.DatabaseCopyRequest(self.config.database_id, position)
        with suppress(Error, TimeoutError):
            async with asyncio.timeout(limits.ARCHIVED_LOG_VALIDATION_WAIT_SECONDS):
                reply = await self.request_over_new_connection(
                    primary_actor_name(self.config.database), request
                )
                return reply if isinstance(reply, m.DatabaseCopyReply) else None
        return None

    async def _check_primary_has_position(self, position: Bookmark) -> Bookmark | None:
        """Ask the primary whether its log has `position`, up to which the file was restored from cold storage.

        Return None if it does, or else the position at which the primary's log starts. Without a response,
        trust cold storage and return None, so that a partitioned region can still read.
        """
        request = m.ReadChunksRequest(self.config.database_id, "", position, 0)
        ask = partial(self.request_over_new_connection, primary_actor_name(self.config.database), request)
        with suppress(TimeoutError):
            async with asyncio.timeout(limits.ARCHIVED_LOG_VALIDATION_WAIT_SECONDS):
                reply = await retry(ask, {Error: inf}, limits.ACTOR_LOOKUP_RETRY_SECONDS)
                return reply.log_base_position if isinstance(reply, m.PositionNotFound) else None
        return None

    # Requests

    def handle_request(
        self, connection: Connection | None, payload: WireMessage
    ) -> WireMessage | Awaitable[WireMessage | None] | None:
        """Handle a client's request.

        The primary's log arrives separately, on the connection that the replica dialled.
        """
        self._raise_if_not_running()
        self.idle_timer.reset()
        if isinstance(payload, Query) and payload.database == self.config.database_id:
            if payload.watch is not None:
                return self._submit_live_query(payload, payload.watch)
            if self.runs_in_host_actor and not self._database.can_serve_reads:
                raise Unreachable(self.name, "the replica is still starting")
            if payload.replica:
                return self._run_in_transaction(payload)
            return self._start_local_read_if_ready(payload) or self._serve_after_wait_or_forward(payload)
        if isinstance(payload, CursorRequest) and self._cursors is not None:
            return self._cursors.handle_request(payload)
        if (
            isinstance(payload, StartExportRequest | ReadExportPartRequest | CloseTransferRequest)
            and self._exports is not None
        ):
            return self._exports.handle_request(payload)
        raise Unreachable(self.name, "the replica is still starting, or serves a different database")

    def _submit_live_query(self, query: Query, watch: LongPollOptions) -> Awaitable[Answer | Failure]:
        if self.live_query_server is None:
            self.live_query_server = LongPollServer(
                self,
                self.process_context.live_query_cpu_budget,
                self._get_log_position_and_history,
                self.idle_timer,
                primary=False,
            )
            self._visible_position.on_position_advanced = self.live_query_server.on_commit
        return self.live_query_server.submit(query, watch)

    def _get_log_position_and_history(self) -> tuple[Bookmark, LogHistory]:
        """Return the newest log position that readers see, and the log's history, which live queries need.

        Raises if the replica has not yet caught up with its primary.
        """
        if self._subscription is None or not self._database.can_serve_reads:
            raise Unreachable(self.name, "the replica has not caught up with the primary yet")
        return self._visible_position.position, self._subscription.replica_log_state.log_history

    def _raise_if_not_running(self) -> None:
        if self.is_fenced:
            raise Unreachable(self.name, "the replica has stopped")

    def _start_local_read_if_ready(
        self, query: Query, waited: float = 0.0
    ) -> Answer | Failure | Coroutine[object, object, WireMessage | None] | None:
        """Start a read if the replica can serve it now, and return its response or an awaitable. Otherwise return None.

        `waited` is the time in seconds since the query arrived.
        """
        self._raise_if_not_running()
        subscription = self._subscription
        if (
            subscription is None
            or not self._database.can_serve_reads
            or query.primary
            or query.at
            or query.transaction
        ):
            return None
        if query.bookmark:
            bookmark = Bookmark.parse(query.bookmark)
            history = subscription.replica_log_state.log_history
            history.check_same_database(bookmark)
            if not self._visible_position.has_reached_bookmark(bookmark):
                return None
            history.check_bookmark(bookmark)
        seconds = min(query.seconds, self.settings.config.max_query_seconds)
        arrived = boottime() - waited
        found = self._database.read_pool.try_read_on_event_loop(query, seconds - waited)
        if found is not None and not (found[0].needs_writer or isinstance(found[0].error, Corrupt)):
            return self.query_responder.build_response(query, *found, arrived)
        return self._run_read_and_build_response(ScheduledRequest(query, arrived, seconds), found)

    async def _run_read_and_build_response(
        self, request: ScheduledRequest, found: ReadResultWithLogPosition | None
    ) -> WireMessage | None:
        """Return the response to a read, running it in the read pool unless `found` already holds its result.

        A query that the replica cannot serve is forwarded to the primary.
        """
        query = request.query
        request.cursor = self._prepare_cursor(request.query)
        try:
            with self.idle_timer.mark_busy_during_query(query):
                execution, position = found or await self._pending_reads.run_read_in_pool(
                    self._database.read_pool, request
                )
            self._raise_if_not_running()
            if isinstance(execution.error, Corrupt):
                return await self._forward_query_and_rebuild_file(query, request.deadline, execution.error)
            if execution.needs_writer:
                return await self._forward_to_primary(query, request.deadline)
        except Error as failed:
            return self.query_responder.build_failure_response(failed)
        return self.query_responder.build_response(query, execution, position, request.arrived_at)

    async def _serve_after_wait_or_forward(self, query: Query) -> WireMessage | None:
        """Return the response to a query that the replica cannot serve at once.

        A time-travel query runs on a restored file. Another read waits until the replica reaches the query's
        bookmark. If that is not possible, or the query asks for the primary, it is forwarded there.
        """
        with self.idle_timer.mark_busy_during_query(query):
            began = boottime()
            deadline = began + min(query.seconds, self.settings.config.max_query_seconds)
            if query.at and self._time_travel is not None and not query.primary:
                found = await self._time_travel.read(query, deadline, self._prepare_cursor(query))
                if found is not None:
                    return self.query_responder.build_response(query, *found, deadline - query.seconds)
            if not (query.at or query.primary) and await self._wait_for_bookmark(query.bookmark):
                answer = self._start_local_read_if_ready(query, boottime() - began)
                if answer is not None:
                    return answer if isinstance(answer, Answer | Failure) else await answer
            try:
                return await self._forward_to_primary(query, deadline)
            except Error as failed:
                return self.query_responder.build_failure_response(failed)

    async def _run_in_transaction(self, query: Query) -> Answer | Failure:
        """Respond to a query of a read-only transaction. It is never forwarded: the client tries the next actor."""
        transactions = self._pending_reads.transactions
        if query.mode is Mode.ROLLBACK:
            if transactions:
                transactions.roll_back(query)
            return Answer([], "", self.name, self.region, False, False)
        request = PinnedRead(query, boottime(), min(query.seconds, self.settings.config.max_query_seconds))
        with self.idle_timer.mark_busy_during_query(query):
            if not (transactions and (query.step or await self._wait_for_bookmark(query.bookmark))):
                raise Unreachable(self.name, "the replica has not caught up with the session")
            self._raise_if_not_running()
            if not query.step and boottime() < self._rejects_transactions_until:
                raise Unreachable(self.name, "the replica is about to move")
            request.cursor = self._prepare_cursor(query)
            try:
                execution, position = await self._pending_reads.run_read_in_pool(
                    self._database.read_pool, request
                )
            except Error as failed:
                return self.query_responder.build_failure_response(failed)
        if isinstance(execution.error, Corrupt):
            self._rebuild_corrupt_file(execution.error)
            raise Unreachable(self.name, "the replica is rebuilding its corrupt file")
        return self.query_responder.build_response(query, execution, position, request.arrived_at)

    async def drain_transactions(self, seconds: float) -> None:
        """Wait up to `seconds` for the open transactions, before a move. For a while, new ones begin elsewhere."""
        self._rejects_transactions_until = boottime() + seconds + limits.RESTART_AFTER_QUIESCE_SECONDS
        if transactions := self._pending_reads.transactions:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await wait_until(lambda: not transactions.has_snapshots)

    def _restart_wal(self) -> None:
        if self._database.is_checkpoint_due and not self.is_fenced:
            self.spawn(self._database.checkpoint(force=True))

    async def _forward_query_and_rebuild_file(
        self, query: Query, deadline: float, error: Corrupt
    ) -> WireMessage | None:
        """Forward a query that found the file corrupt to the primary, and return the primary's response.

        Unless the primary reports corruption too, the replica restarts with an empty database.
        """
        answer = await self._forward_to_primary(query, deadline)
        if not self.is_fenced and not (
            isinstance(answer, Failure) and answer.error_class_name == Corrupt.__name__
        ):
            self._database.mark_file_unusable()
            self.environment.crash_and_restart_actor(error)
        return answer

    def _prepare_cursor(self, query: Query) -> Cursor | None:
        return self._cursors.create_cursor_if_batched(query) if self._cursors else None

    def _rebuild_corrupt_file(self, error: Corrupt) -> None:
        """Restart the replica with an empty database, after a cursor's or transaction's query, which stays here."""
        if not self.is_fenced:
            self._database.mark_file_unusable()
            self.crash_after_short_delay(error)

    async def _take_export_snapshot(self, request: StartExportRequest) -> SnapshotWithLogPosition:
        """Return a read snapshot for an export, with the position of the last log entry that it includes.

        First wait for the replica to reach `request.min_bookmark`. Raise `Unreachable` if that takes too long.
        """
        if request.database_id != self.config.database_id or not await self._wait_for_bookmark(
            request.min_bookmark
        ):
            raise Unreachable(
                self.name, f"the replica has not caught up with {request.min_bookmark or 'the primary'} yet"
            )
        self._raise_if_not_running()
        return SnapshotWithLogPosition(*await self._database.take_snapshot())

    async def _wait_for_bookmark(self, bookmark_text: str) -> bool:
        """Wait briefly until readers see the log up to a client's bookmark, and return whether they do.

        Raise `BookmarkError` if the bookmark is not a position in this database's log.
        """
        if self._subscription is None:
            return False
        if not bookmark_text:
            return self._database.can_serve_reads
        bookmark = Bookmark.parse(bookmark_text)
        history = self._subscription.replica_log_state.log_history
        history.check_same_database(bookmark)
        if not await self._visible_position.wait_for_bookmark(
            bookmark, lambda: self._database.can_serve_reads
        ):
            return False
        history.check_bookmark(bookmark)
        return True

    async def _forward_to_primary(self, query: Query, deadline: float) -> WireMessage | None:
        connection = self._subscription.primary_link.connection if self._subscription else None
        if connection is None:
            raise Unreachable(
                primary_actor_name(self.config.database),
                f"this primary is not connected to {self.name}, so that replica cannot forward the query",
            )
        remaining = max(0.0, deadline - boottime())
        is_read = query.kind.is_read
        # The grace lets the primary's own timeout error arrive first.
        forwarded = msgspec.structs.replace(query, seconds=remaining)
        reply = asyncio.create_task(
            connection.request(forwarded, remaining + limits.CLIENT_WAIT_PAST_TIMEOUT_SECONDS / 2)
        )
        try:
            if is_read and not (await asyncio.wait([reply], timeout=limits.RETRY_DELAY_SECONDS))[0]:
                await connection.ping(
                    limits.PEER_UNRESPONSIVE_SECONDS
                )  # the client may reach a silent primary
            return await reply
        except NoReply as error:
            if is_read:
                raise Unreachable(self.name, f"a forwarded read got no response: {error.summary}") from error
            raise
        finally:
            reply.cancel()

    # Lifecycle and status

    @property
    def position(self) -> Bookmark | None:
        """The newest entry that readers see, or None while the replica cannot serve reads."""
        return self._visible_position.position if self._database.can_serve_reads else None

    @property
    def has_opened(self) -> bool:
        """Whether the database has been open for queries."""
        return self._subscription is not None

    @property
    def memory_bytes(self) -> int:
        """The estimated memory use of the replica's `LogHistory`, in bytes.

        Unlike a primary, a replica keeps no log entries in memory, and idempotency keys only until a checkpoint.
        """
        return self._subscription.replica_log_state.log_history.memory_bytes if self._subscription else 0

    def fence(self) -> None:
        """Immediately stop serving reads and applying log entries. See `ActorService.fence`."""
        self._database.is_closing = True
        self._database.stop_reads()
        if transactions := self._pending_reads.transactions:
            transactions.stop()
        if self._cursors is not None:
            self._cursors.stop()
        if self.live_query_server is not None:
            self.live_query_server.stop()
        self._open_finished.set()
        if self._subscription is not None:
            self._subscription.close()
        super().fence()

    async def stop(self) -> None:
        """Fence the replica, close its database and unlock its directory, in that order."""
        self.fence()
        await self._idempotent_shutdown.run(self._stop_and_close_database)

    async def _stop_and_close_database(self) -> None:
        await super().stop()
        if self._exports is not None:
            await self._exports.stop()
        if self._cursors is not None:
            await self._cursors.close()
        if transactions := self._pending_reads.transactions:
            await self._database.read_pool.close()
            await transactions.close()
        await self._database.close()
        await self.process_context.stop_unless_owned_by_host()

    async def check(self) -> DatabaseFileCheck:
        """Check the whole database file for corruption. Raise `Unreachable` if it is not open yet."""
        return await self._database.check_integrity(self.name, self.region)

    async def record_client_side_reads(self, database_id: str, counts: InProcessReadCounts) -> None:
        """Add the reads that a client ran directly on the replica's file to the query statistics.

        Counts for an earlier database with the same name are ignored.
        """
        if database_id == self.config.database_id:
            self.query_responder.record_client_side_reads(counts)

    def queries_in_progress(self) -> Collection[tuple[Query, float]]:
        """Return the queries in progress, idle transactions and running cursors, each with its start time."""
        transactions = self._pending_reads.transactions
        return (
            *(transactions.idle_transactions if transactions else ()),
            *self.idle_timer.queries_in_progress.values(),
            *(self._cursors.running_queries if self._cursors else ()),
        )

    async def cancel_query(self, number: int) -> None:
        """Cancel the query with this number, or end the idle transaction that it began."""
        await super().cancel_query(number)
        if transactions := self._pending_reads.transactions:
            transactions.cancel_by_query_id(number)

    async def status(self) -> ActorStatus:
        subscription = self._subscription
        local = self._database
        link = subscription.primary_link if subscription else None
        connected = link is not None and link.connection is not None
        problems = self.listen_port_errors()
        if not connected:
            why = f": {link.last_error}" if link and link.last_error else ""
            problems += (f"no connection to the primary{why}",)
        if local.disk_full_error is not None:
            problems = (
                *problems,
                "the replica cannot apply writes because its disk is full: "
                f"{local.disk_full_error.summary}. Free space "
                "on that disk. The replica then resumes automatically",
            )
        lag_ms = self._visible_position.recent_lag_ms if connected and local.disk_full_error is None else None
        return ActorStatus(
            self.name, "replica", self.region, os.getpid(), "serving" if local.can_serve_reads else "catching up",
            subscription.replica_log_state.epoch if subscription else 0, str(self._visible_position.position),
            lag_ms, local.wal_bytes,
            problems=problems, idle_seconds=self.idle_timer.idle_seconds,
            work=self.query_responder.overall_query_statistics,
            under_way=len(self.queries_in_progress()), confirm_lag_ms=self._visible_position.lag_ms,
            progress=operations.describe(self.config.database_id),
        )  # fmt: skip


_RESTORE_ERRORS_FOR_PRIMARY_FALLBACK = (BookmarkError, Corrupt, ForeignDirectory, StorageFull, Unreachable)


class ReplicaTimeTravelReader:
    """Serves a replica's time-travel queries from files that it restores from cold storage on its own node.

    This spares the primary when many clients read one past state. Cold storage holds only committed entries,
    so a state that is found there under a bookmark is correct. If it is not found, the primary decides.
    Concurrent queries of one state share one restore. `directory` is the cache that all primaries and
    replicas on the node share.
    """

    def __init__(self, settings: Settings, database_id: str, directory: Path) -> None:
        self._settings = settings
        self._database_id = database_id
        self._restored_file_cache = TimeTravelFileCache(directory, RealFileSystem(), wall_seconds)
        self._restore_lock = asyncio.Lock()
        self._restore_tasks = dict[str, asyncio.Task[Path]]()

    async def read(
        self, query: Query, deadline: float, cursor: Cursor | None = None
    ) -> tuple[ExecutionResult, Bookmark] | None:
        """Run a query on the database as it was at the bookmark `query.at`. Return the result and that bookmark.

        Return None if this node cannot restore that state, or the query writes.
        """
        goal = Bookmark.parse(query.at)
        restore = self._restore_tasks.get(query.at)
        if restore is None:
            if len(self._restore_tasks) >= limits.MAX_CONCURRENT_SLOW_READS:
                return None
            restore = self._restore_tasks[query.at] = asyncio.get_running_loop().create_task(
                self._restore_file_at_bookmark(goal)
            )
            restore.add_done_callback(partial(self._on_restore_finished, query.at))
        try:
            async with asyncio.timeout(deadline - boottime()):
                path = await asyncio.shield(restore)  # a retry of the query can still use the file
        except (TimeoutError, *_RESTORE_ERRORS_FOR_PRIMARY_FALLBACK):
            return None
        try:
            execution = await asyncio.to_thread(
                lambda: run_time_travel_query(
                    path,
                    query,
                    deadline - boottime(),
                    self._settings.config,
                    READ_CONNECTION_EXTENSIONS,
                    cursor,
                )
            )
        except Unreachable:  # the file was evicted from the cache
            return None
        return None if execution.needs_writer else (execution, goal)

    async def _restore_file_at_bookmark(self, goal: Bookmark) -> Path:
        async with self._restore_lock:
            return await asyncio.get_running_loop().run_in_executor(
                pools.create_archive_read_executor(), self._get_or_restore_file, goal
            )

    def _on_restore_finished(self, at: str, restore: asyncio.Task[Path]) -> None:
        del self._restore_tasks[at]
        if not restore.cancelled():
            restore.exception()  # retrieve the error, because all waiters may have left

    def _get_or_restore_file(self, goal: Bookmark) -> Path:
        settings = self._settings
        return self._restored_file_cache.get_or_restore_file(open_archive(settings, self._database_id), goal)
