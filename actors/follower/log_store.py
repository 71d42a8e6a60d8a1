"""The logs of all databases in one follower's journal, with group commit.

`FollowerLog` decides what a request changes, and the change is written immediately. The journal is fsynced once per
iteration of the event loop. Replies are sent after that fsync.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, KeysView, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, repeat
from typing import cast

import msgspec

from raylite.actors.core import follower as core
from raylite.actors.core.history import LogHistory
from raylite.actors.core.host_lease import GrantedHostLease, HostLeaseGrantor
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_effects import (
    JournalWriteEffect,
    StoreChunk,
    StoreCommitPosition,
    StoreDatabaseDeleted,
    StoreLogBase,
    StoreLogDiscarded,
)
from raylite.actors.core.log_index import LogIndex
from raylite.actors.follower.checkpoint import JournalCheckpointBuilder
from raylite.actors.follower.journal import MAX_WRITE_BYTES_ON_FULL_DISK, Journal
from raylite.actors.follower.pins import NeededSegmentTracker
from raylite.actors.follower.read_queue import MAX_RUNNING_READS, ReadQueue
from raylite.actors.follower.records import (
    ENCODED_LOG_POSITION_BYTES,
    RECORD_HEADER_BYTES,
    JournalRecord,
    StoreFollowerJoined,
)
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import Corrupt, Error, Overloaded, StorageFailed, StorageFull
from raylite.protocol.query import error_to_failure
from raylite.protocol.replication import messages as m
from raylite.runtime.platform import threads
from raylite.runtime.platform.machine import boottime, token_hex, wall_us
from raylite.runtime.platform.tasks import SpawnTaskCallback
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection, DeferredReply, WriteBatcher

FatalDiskErrorCallback = Callable[[BaseException], None]
"""A function that ends the process after a disk failure, so that recovery can find out which writes were stored."""
_REPLY_EFFECT_TYPES = (core.SendReply, core.ReadChunksAtJournalOffsets)
_READ_SLICE_SECONDS = 0.25
"""Time after which a read replies with the chunks that it has, so that a slow disk causes no timeouts."""
_MAX_NON_CHUNK_RECORDS_PER_REQUEST = 4
"""The maximum number of records that a request writes in addition to its chunks."""


class LogStore:
    """The logs of all databases on one follower. It handles their replication messages and writes them to one journal.

    Space is reserved before a log sees a request, so the in-memory state never gets ahead of the journal.
    `_deferred_promises` lists the databases with a deferred promise, so that a tick skips all others.
    `_deleted_databases` lists deleted databases.

    Most logs are idle, so periodic work never scans `_logs`. It uses `_pins`, `_checkpoint_builder` and three subsets:
    `_indexed_logs` has every log with chunks in memory, `_heartbeat_logs` every log that expects heartbeats, and
    `_corrupt_logs` every discarded log.

    Attributes:
        disk_full_error: The latest out-of-space error, or None once there is space again.
        diverged_commits_by_database: The commit positions of the logs that `drop_obsolete_log` has kept, by database.
    """

    def __init__(
        self,
        journal: Journal,
        spawn: SpawnTaskCallback,
        crash: FatalDiskErrorCallback,
        write_batcher: WriteBatcher,
        *,
        lease_seconds: float = DEFAULT_CONFIG.lease_seconds,
    ) -> None:
        """Start with the logs that the journal recovered from disk, all of which are durable."""
        self.disk_full_error: Error | None = None
        self.journal = journal
        self._on_fatal_error = crash
        self._batcher = write_batcher
        self._fatal_error: Error | None = None
        self._leader_lease_seconds = lease_seconds
        self._host_leases = HostLeaseGrantor(int(token_hex(7), 16), lease_seconds)
        self._logs = {
            database: core.FollowerLog(
                database,
                found.incarnation,
                found.stored_log,
                promised=found.promised_epoch,
                discarded=found.is_discarded_as_corrupt,
                recovered=True,
                started=boottime(),
                lease_seconds=lease_seconds,
            )
            for database, found in journal.recovered_logs.items()
            if (found.incarnation or found.is_discarded_as_corrupt) and not found.is_database_deleted
        }
        self._deleted_databases = {
            one: None for one, found in journal.recovered_logs.items() if found.is_database_deleted
        }
        journal.recovered_logs.clear()
        self._indexed_logs = {
            name: log for name, log in self._logs.items() if log.log_index.chunk_journal_locations
        }
        self._corrupt_logs = {name: log for name, log in self._logs.items() if log.is_discarded_as_corrupt}
        self._heartbeat_logs: dict[str, core.FollowerLog] = {}
        self._pins = NeededSegmentTracker()
        self._checkpoint_builder = JournalCheckpointBuilder()
        for log in self._logs.values():
            self._on_log_changed(log)
        for database in self._deleted_databases:
            self._checkpoint_builder.mark_database_deleted(database)
        # Build it now. Later, encoding all entries would delay requests.
        self._checkpoint_builder.build(journal.oldest_segment_number)
        self.diverged_commits_by_database: dict[str, Bookmark] = {}
        self._deferred_promises: set[str] = set()
        self._pending_replies: list[tuple[DeferredReply[WireMessage], WireMessage]] = []
        self._loop = asyncio.get_running_loop()
        self._is_commit_scheduled = self._has_written_since_tick = False
        self._segment_at_last_tick = journal.newest_segment_number
        self._may_delete_segments = True
        self._next_deletion_at = self._next_preallocation_at = 0.0
        self._reads = ReadQueue(spawn)
        self._tick_needed = asyncio.Event()

    @property
    def has_disk_space(self) -> bool:
        """Whether the journal can grow. False if the latest attempt to allocate a segment found the disk full."""
        return self.journal.has_disk_space

    @property
    def database_log_count(self) -> int:
        """The number of databases that have a log on this follower."""
        return len(self._logs)

    @property
    def corrupt_database_ids(self) -> list[str]:
        """The ids of the databases whose logs were discarded as corrupt."""
        return [*self._corrupt_logs]

    @property
    def deleted_database_ids(self) -> KeysView[str]:
        """The ids of the databases whose deletion the journal records."""
        return self._deleted_databases.keys()

    def databases_with_silent_primary(self, now: float, seconds: float) -> list[str]:
        """Return the ids of the databases whose primary's lease expired at least `seconds` ago."""
        self._heartbeat_logs = {
            name: log for name, log in self._heartbeat_logs.items() if log.expects_heartbeats
        }
        return [
            name
            for name, log in self._heartbeat_logs.items()
            if log.seconds_since_lease_expired(now) >= seconds
        ]

    def leaderless_databases(self, now: float, seconds: float) -> list[str]:
        """Return the ids of databases without a leader for `seconds`, whose logs may be obsolete.

        First come those whose log was discarded as corrupt. Then come those whose log keeps old segments of the
        shared journal from being deleted, oldest segment first. Logs known to have diverged are left out.
        """
        return [
            database
            for database in chain(
                sorted(self._corrupt_logs),
                self._pins.databases_needing_older_segments(self.journal.newest_segment_number),
            )
            if self.is_leaderless(database, now, seconds)
            and database not in self.diverged_commits_by_database
        ]

    def drop_obsolete_log(self, database: str, history: LogHistory | None = None) -> None:
        """Replace the log of a database that has moved to other followers with an empty log that has a new id.

        `history` describes the database's log in cold storage. If it lacks committed entries of this log, the
        log is kept instead, and listed in `diverged_commits_by_database`.
        """
        log = self._logs[database]
        if history is not None and log.has_diverged_from(history):
            self.diverged_commits_by_database[database] = log.commit_position
            return
        self.journal.reserve_space(MAX_WRITE_BYTES_ON_FULL_DISK)
        self._create_empty_log(database, token_hex(8))

    def find_missing_logs(self, payload: m.FindMissingLogsRequest) -> m.FindMissingLogsReply:
        """Return a reply that lists the requested databases whose logs this follower lacks. Does no I/O.

        A log also counts as missing if it is corrupt, or if its id (incarnation) or commit position differs
        from the one in the request.
        """
        positions = chain(payload.expected_commit_positions, repeat(None))
        lacking = (
            name
            for (name, incarnation), committed in zip(payload.expected_incarnations, positions, strict=False)
            if (log := self._logs.get(name)) is None
            or log.is_discarded_as_corrupt
            or log.incarnation != incarnation
            or committed not in (None, log.commit_position)
        )
        return m.FindMissingLogsReply("", tuple(lacking), self.has_disk_space)

    def list_uncompacted_logs(self) -> m.ListUncompactedLogsReply:
        """Return a reply that lists the logs that hold a chunk. Its cost does not depend on the other logs."""
        return m.ListUncompactedLogsReply("", tuple(self._pins.databases_with_chunks))

    def is_leaderless(self, database: str, now: float, seconds: float) -> bool:
        """Return whether the database has a log here that has had no leader for `seconds`."""
        log = self._logs.get(database)
        return log is not None and log.leaderless_seconds(now) >= seconds

    def receive(
        self, payload: m.FollowerRequest, caller: Connection | None = None
    ) -> WireMessage | DeferredReply[WireMessage]:
        """Handle a replication message. The reply is sent after the next fsync.

        Raises `StorageFailed` if an I/O error has made the journal unusable.
        """
        if self._fatal_error is not None:
            raise self._fatal_error
        log = self._logs.get(payload.database_id)
        reply: DeferredReply[WireMessage] = DeferredReply(loop=self._loop)
        if log is None and (payload.database_id in self._deleted_databases or not _adds_database(payload)):
            # The deletion may not be fsynced yet.
            self._queue_reply_until_fsync(reply, self._reply_for_missing_log(payload))
            return reply
        try:
            self.journal.reserve_space(
                _max_journal_bytes_for_request(payload, log),
                for_compaction=isinstance(payload, m.CompactLogRequest),
            )
            if log is None and isinstance(payload, m.DeleteDatabaseLogRequest):
                self._create_empty_log(payload.database_id, token_hex(8))
                log = self._logs[payload.database_id]
            if log is None and not self.journal.has_disk_space:
                return error_to_failure(
                    self.disk_full_error
                    or StorageFull(
                        "the follower's disk",
                        "there is no space for another segment file of the follower's journal",
                    )
                )
            if log is None or (
                isinstance(payload, m.CreateLogRequest) and log.must_recreate_log_for_join(payload)
            ):
                reserved = payload.reserved_incarnation if isinstance(payload, m.CreateLogRequest) else ""
                self._queue_reply_until_fsync(
                    reply, self._create_empty_log(payload.database_id, reserved or token_hex(8))
                )
            else:
                log.has_disk_space = self.journal.has_disk_space
                log.wall_clock_us = wall_us()
                self._apply_effects(log, log.receive(payload, reply, boottime()), caller)
                if isinstance(payload, m.AppendRequest) and not payload.omits_periodic_heartbeats:
                    self._heartbeat_logs[log.database_id] = log
                elif isinstance(payload, m.EpochPromiseRequest) and log.has_promise_awaiting_lease_expiry:
                    self._deferred_promises.add(log.database_id)
                    self._tick_needed.set()
        except StorageFull as error:
            self.disk_full_error = error
            return core.disk_full_reply(payload) or error_to_failure(error)
        except StorageFailed as error:
            self._crash_follower(error)
            raise
        return reply

    def receive_group(self, group: m.AppendGroupRequest) -> DeferredReply[WireMessage]:
        """Handle a host's message with one write to the journal. The reply is sent after the next fsync.

        Raises `StorageFailed` if an I/O error has made the journal unusable.
        """
        if self._fatal_error is not None:
            raise self._fatal_error
        now = boottime()
        lease = self._host_leases.renew(group.host_id, now)
        try:
            with self.journal.combine_writes():
                clock_us = wall_us()
                replies = [self._append_from_group(one, lease, now, clock_us) for one in group.appends]
                if group.commit_positions:
                    self._learn_commits(group.commit_positions)
        except StorageFailed as error:
            self._crash_follower(error)
            raise
        reply: DeferredReply[WireMessage] = DeferredReply(loop=self._loop)
        self._queue_reply_until_fsync(reply, m.AppendGroupReply("", lease.generation, replies))
        return reply

    def _learn_commits(self, positions: Mapping[str, Bookmark]) -> None:
        records = [
            JournalRecord(database, change)
            for database, position in positions.items()
            if (log := self._logs.get(database))
            for change in log.learn_commit(position)
        ]
        with suppress(StorageFull):  # an older commit position is still correct
            self.journal.write(records)

    def _append_from_group(
        self, message: m.AppendRequest, lease: GrantedHostLease, now: float, clock_us: int
    ) -> m.FollowerReply | None:
        log = self._logs.get(message.database_id)
        if log is None:
            return self._reply_for_missing_log(message)
        try:
            self.journal.reserve_space(_max_journal_bytes_for_request(message, log))
            log.has_disk_space = self.journal.has_disk_space
            log.wall_clock_us = clock_us
            *changes, reply = log.receive_append(message, None, now, lease)
            if changes:
                self._write_changes(log, changes)  # type: ignore[arg-type]  # only the last is a reply
        except StorageFull as error:
            self.disk_full_error = error
            return core.disk_full_reply(message)
        except Corrupt:  # the append is malformed, and has changed nothing
            return None
        assert type(reply) is core.SendReply, "the last effect is the reply"
        return reply.message

    def _reply_for_missing_log(self, payload: m.FollowerRequest) -> m.FollowerReply:
        if isinstance(payload, m.DeleteDatabaseLogRequest):
            return m.DeleteDatabaseLogReply(payload.database_id)
        is_deleted = payload.database_id in self._deleted_databases
        return m.NoSuchLog(
            payload.database_id, getattr(payload, "message_number", 0), is_database_deleted=is_deleted
        )

    def tick(self, now: float) -> None:
        """Answer the promise requests that waited for an old lease to expire, and maintain the journal's segments.

        Raises `StorageFailed` if an I/O error makes the journal unusable.
        """
        if self._fatal_error is not None:
            return
        for database in sorted(self._deferred_promises):
            log = self._logs[database]
            with suppress(StorageFull):  # the request stays deferred
                self.journal.reserve_space(MAX_WRITE_BYTES_ON_FULL_DISK)
                log.wall_clock_us = wall_us()
                self._apply_effects(log, log.tick(now))
            if not log.has_promise_awaiting_lease_expiry:
                self._deferred_promises.discard(database)
        if not self._has_written_since_tick:
            self.journal.write_sync_mark()
        self._has_written_since_tick = False
        if self.journal.newest_segment_number > self._segment_at_last_tick:
            self._segment_at_last_tick = self.journal.newest_segment_number
            for log in self._indexed_logs.values():
                log.stored_log.evict_index_before_segment(
                    self._segment_at_last_tick - limits.JOURNAL_SEGMENTS_INDEXED_IN_MEMORY + 1
                )
            self._indexed_logs = {
                name: log for name, log in self._indexed_logs.items() if log.log_index.chunk_journal_locations
            }
        if self.journal.has_disk_space or now >= self._next_preallocation_at:
            self.journal.preallocate_segment_if_needed()
            self._next_preallocation_at = now + limits.JOURNAL_SPACE_CHECK_SECONDS
            self.disk_full_error = None if self.journal.has_disk_space else self.disk_full_error
        if self._may_delete_segments and now >= self._next_deletion_at:
            self._may_delete_segments = False
            self._next_deletion_at = now + limits.JOURNAL_CLEANUP_INTERVAL_SECONDS
            self._delete_unneeded_segments()

    def retire_newest_segment(self) -> None:
        """Let a later `tick` delete the journal's newest segment once no log needs it, however little it holds.

        Raises `StorageFailed` if an I/O error makes the journal unusable.
        """
        if self._fatal_error is None:
            self.journal.retire_newest_segment()
            self._may_delete_segments = True

    async def wait_until_tick_is_needed(self) -> None:
        """Wait for a write or a deferred promise, but at most until the journal's periodic maintenance is due."""
        journal = self.journal
        if self._deferred_promises or journal.needs_sync_mark or journal.has_unsynced_records:
            return
        self._tick_needed.clear()
        timer = self._loop.call_later(limits.JOURNAL_CLEANUP_INTERVAL_SECONDS, self._tick_needed.set)
        try:
            await self._tick_needed.wait()
        finally:
            timer.cancel()

    def _delete_unneeded_segments(self) -> None:
        first = self._pins.oldest_needed_segment(self.journal.newest_segment_number)
        if first > self.journal.oldest_segment_number:
            if self.journal.has_unsynced_records:
                self.journal.sync()  # the checkpoint must not be ahead of the durable segments
            try:
                self.journal.delete_segments(self._checkpoint_builder.build(first))
            except StorageFull:
                self._may_delete_segments = True  # retry later, with a new checkpoint

    def _on_log_changed(self, log: core.FollowerLog) -> None:
        self._pins.set_oldest_needed_segment(log.database_id, log.stored_log.oldest_journal_segment_number)
        self._checkpoint_builder.mark_log_changed(log)

    def close(self) -> None:
        """Fsync the pending writes, send their replies and close the journal."""
        self._fsync_and_send_replies()
        self.journal.close()

    def _create_empty_log(self, database: str, incarnation: str) -> m.CreateLogReply:
        """Create an empty log for the database under a new incarnation id. It replaces any earlier log."""
        self.diverged_commits_by_database.pop(database, None)
        if (replaced := self._logs.get(database)) is not None:
            replaced.epoch_promise_and_lease.revoke_host_lease()
        (location,) = self.journal.write([JournalRecord(database, StoreFollowerJoined(incarnation))])
        self._remove_log_from_tracking_sets(database)
        held = StoredLog(LogIndex(empty_log_bookmark(database), None), join_segment=location.segment_number)
        self._logs[database] = core.FollowerLog(
            database, incarnation, held, started=boottime(), lease_seconds=self._leader_lease_seconds
        )
        self._on_log_changed(self._logs[database])
        self._may_delete_segments = True
        return m.CreateLogReply(database, incarnation)

    def _apply_effects(
        self, log: core.FollowerLog, effects: Sequence[core.Effect], caller: Connection | None = None
    ) -> None:
        """Write a request's changes to the journal, and queue its replies until those changes are durable."""
        if changes := [one for one in effects if not isinstance(one, _REPLY_EFFECT_TYPES)]:
            self._write_changes(log, changes)
        for effect in effects:  # a failed write has raised above, so it sends no reply
            if isinstance(effect, core.SendReply):
                self._queue_reply_until_fsync(
                    cast("DeferredReply[WireMessage]", effect.reply_to), effect.message
                )
            elif isinstance(effect, core.ReadChunksAtJournalOffsets):
                self._queue_read(log, effect, caller)

    def _write_changes(self, log: core.FollowerLog, changes: Sequence[JournalWriteEffect]) -> None:
        records = [JournalRecord(log.database_id, one) for one in changes]
        self._has_written_since_tick = True
        try:
            locations = self.journal.write(records)
        except StorageFull as error:
            if any(not isinstance(record.change, StoreCommitPosition) for record in records):
                # This is a bug: too little was reserved, and memory is ahead of the journal.
                self._crash_follower(error)
                raise
            return  # an older commit position is still correct
        for number, change in enumerate(changes):
            if type(change) is StoreChunk:
                log.stored_log.log_index.chunk_journal_locations.append(locations[number])
                self._indexed_logs[log.database_id] = log
            elif isinstance(change, StoreLogBase):
                log.stored_log.segment_recording_log_start = locations[number].segment_number
                self._may_delete_segments = True
            elif isinstance(change, (StoreDatabaseDeleted, StoreLogDiscarded)):
                self._may_delete_segments = True
                self._on_log_deleted_or_corrupt(log)
        if not log.is_database_deleted:
            self._on_log_changed(log)

    def _on_log_deleted_or_corrupt(self, log: core.FollowerLog) -> None:
        """Replace the log of a deleted database with a tombstone, or list a discarded log as corrupt."""
        if not log.is_database_deleted:
            self._corrupt_logs[log.database_id] = log
        else:
            self._remove_log_from_tracking_sets(log.database_id)
            del self._logs[log.database_id]
            self.diverged_commits_by_database.pop(log.database_id, None)
            self._deferred_promises.discard(log.database_id)
            self._deleted_databases[log.database_id] = None
            self._checkpoint_builder.mark_database_deleted(log.database_id)

    def _remove_log_from_tracking_sets(self, database: str) -> None:
        self._pins.set_oldest_needed_segment(database, None)
        for subset in (self._indexed_logs, self._heartbeat_logs, self._corrupt_logs):
            subset.pop(database, None)

    def _crash_follower(self, error: Error) -> None:
        """Crash the follower after a fatal error.

        Under `raylite.local()` the process survives and this returns, but nothing may be acknowledged after it.
        """
        self._fatal_error = error
        self._on_fatal_error(error)

    def _queue_reply_until_fsync(self, reply: DeferredReply[WireMessage], message: WireMessage) -> None:
        """Queue a reply, to be sent after the journal's fsync at the end of this iteration of the event loop."""
        self._pending_replies.append((reply, message))
        if not self._is_commit_scheduled:
            self._is_commit_scheduled = True
            self._loop.call_soon(self._fsync_and_send_replies)

    def _fsync_and_send_replies(self) -> None:
        """Fsync the journal and send the queued replies. If the fsync fails, crash without replying."""
        replies = self._pending_replies
        self._pending_replies = []
        self._is_commit_scheduled = False
        if self._fatal_error is not None:
            return
        try:
            if self.journal.has_unsynced_records:
                self.journal.sync()
                self._tick_needed.set()  # for the sync mark
        except StorageFailed as error:
            self._crash_follower(error)
            return
        for reply, message in replies:
            reply.resolve(message)
        self._batcher.flush()

    # Reading

    def _queue_read(
        self, log: core.FollowerLog, effect: core.ReadChunksAtJournalOffsets, caller: Connection | None
    ) -> None:
        def reject() -> None:
            error = Overloaded("the follower's disk is busy with other reads of the log", MAX_RUNNING_READS)
            cast("DeferredReply[WireMessage]", effect.reply_to).resolve(error_to_failure(error))

        if effect.chunk_journal_locations:
            self._reads.submit(
                effect.priority, caller, partial(self._read_chunks_and_reply, log, effect), reject
            )
        else:
            self._reply_to_read(log, effect, [])

    async def _read_chunks_and_reply(
        self, log: core.FollowerLog, effect: core.ReadChunksAtJournalOffsets
    ) -> None:
        try:
            chunks = await threads.run_in_thread(
                self.journal.read_chunks, effect.chunk_journal_locations, _READ_SLICE_SECONDS
            )
        except Corrupt as error:
            is_held = (
                effect.after_position == log.base_position
                or effect.after_position.sequence > log.base_position.sequence
            )
            if is_held and self._logs.get(log.database_id) is log and not log.is_discarded_as_corrupt:
                self._crash_follower(error)
                return
            chunks = None  # the range was compacted since the request arrived
        self._reply_to_read(log, effect, chunks)

    def _reply_to_read(
        self, log: core.FollowerLog, effect: core.ReadChunksAtJournalOffsets, chunks: list[bytes] | None
    ) -> None:
        answer = (
            log.position_not_found_reply(effect.after_position)
            if chunks is None
            else m.ReadChunksReply(
                log.database_id,
                effect.after_position,
                chunks,
                effect.last_entry_position,
                effect.commit_position,
            )
        )
        self._queue_reply_until_fsync(cast("DeferredReply[WireMessage]", effect.reply_to), answer)


def _adds_database(payload: m.FollowerRequest) -> bool:
    """Return whether the journal must record this request even if it has no log of the database.

    An erasure is recorded, so that no late message brings the database's entries to this follower afterwards.
    """
    if isinstance(payload, m.DeleteDatabaseLogRequest):
        return payload.erase
    return isinstance(payload, m.CreateLogRequest) and not payload.reserved_incarnation


def _max_journal_bytes_for_request(payload: m.FollowerRequest, log: core.FollowerLog | None) -> int:
    """Return an upper bound on the journal bytes to reserve for a replication request.

    It is 0 for a request that only updates the commit position, as that record is skipped on a full disk.
    """
    record = RECORD_HEADER_BYTES + len(payload.database_id.encode()) + ENCODED_LOG_POSITION_BYTES
    if type(payload) is m.AppendRequest and (payload.chunks or (log and payload.epoch > log.promised_epoch)):
        chunks = payload.chunks
        return record * (_MAX_NON_CHUNK_RECORDS_PER_REQUEST + len(chunks)) + sum(map(len, chunks))
    match payload:
        case m.AppendRequest() | m.LogStatusRequest() | m.ReadChunksRequest():
            return 0
        case m.BootstrapLogRequest() | m.ResetLogBaseRequest():
            return record * _MAX_NON_CHUNK_RECORDS_PER_REQUEST + len(msgspec.msgpack.encode(payload))
        case m.CompactLogRequest() if log:
            return record * _MAX_NON_CHUNK_RECORDS_PER_REQUEST + 2 * len(
                msgspec.msgpack.encode((log.log_index.members, log.log_index.epoch_table))
            )
        case _:
            return record * _MAX_NON_CHUNK_RECORDS_PER_REQUEST
