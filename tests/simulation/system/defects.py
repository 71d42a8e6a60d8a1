"""Past defects, as functions that put them back.

The module with the scenario that detects a defect lists it in a `mutation_test`.
"""

from __future__ import annotations

import asyncio
import os
import re
from typing import Any

import msgspec
from tests.simulation.system.mutation import Patch

from raylite.actors.cold import erasure
from raylite.actors.core.leader import MembershipChange
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_effects import StoreInitialMembers
from raylite.actors.core.log_index import LogIndex
from raylite.actors.core.primary import PrimaryPhase, PrimaryStateMachine
from raylite.actors.core.takeover import PrimaryTakeover
from raylite.actors.features.calls.group import FunctionCallGroup
from raylite.actors.features.calls.recording import QueryRecording
from raylite.actors.features.feed.recorder import ChangeFeedRecorder
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.primary.dispatcher import QueryDispatcher
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.followers.bootstrap import LogBootstrapper, log_start_after_fork_or_recovery
from raylite.actors.registry.lifecycle.removal import ColdStorageRemover
from raylite.actors.registry.repair.audit import FollowerLogAudit
from raylite.actors.replica import database as replica_copy
from raylite.actors.scheduler.read_pool import ReadPool
from raylite.actors.writer.checkpointer import Checkpointer
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.actors.writer.handoff import LogChunkHandoffQueue
from raylite.actors.writer.jobs import WriteJob
from raylite.actors.writer.transactions import TransactionManager
from raylite.actors.writer.writer import Writer
from raylite.protocol import limits
from raylite.protocol.errors import Overloaded, Unreachable
from raylite.protocol.query import Mode
from raylite.protocol.quorum import Members
from raylite.protocol.replication import messages as m
from raylite.protocol.sql import hints
from raylite.runtime.platform.machine import boottime, wall_us


def founded_anew(patch: Patch) -> None:
    """With it go what keeps a follower from being told late, and an empty log from being believed."""

    def found(self: StoredLog, members: Any, base: Any) -> Any:
        if self.log_index.members is not None:
            return []
        if base is not None:
            return self.reset_to_start_after_entry(base)
        self.log_index = LogIndex(self.log_index.base_position, members)
        return [StoreInitialMembers(members)]

    adopt = PrimaryTakeover._try_adopt_log  # pyright: ignore[reportPrivateUsage]

    def adopted(self: PrimaryTakeover, now: float) -> Any:
        for member, one in self.epoch_promises_by_member.items():
            known = min(one.commit_position, one.tail, key=lambda place: place.sequence)
            self.epoch_promises_by_member[member] = msgspec.structs.replace(one, commit_position=known)
        return adopt(self, now)

    patch.setattr(StoredLog, "bootstrap", found)
    patch.setattr(MembershipChange, "propose_current_members", _nothing)
    patch.setattr(PrimaryTakeover, "_try_adopt_log", adopted)


def forgets_proposals(patch: Patch) -> None:
    def replayed(self: PrimaryStateMachine) -> Any:
        if self.phase is PrimaryPhase.REPLAYING:
            self.phase = PrimaryPhase.OPEN
        return []

    patch.setattr(PrimaryStateMachine, "on_replay_finished", replayed)


def leaves_sleepers(patch: Patch) -> None:
    async def step(_: FollowerLogAudit) -> bool:
        return True

    patch.setattr(FollowerLogAudit, "audit_next_page", step)


def keeps_damaged_copies(patch: Patch) -> None:
    patch.setattr(Primary, "_handle_corruption", _nothing)


def refuses_own_work(patch: Patch) -> None:
    """A few places are free while clients that were refused wait to ask again."""
    propose = Primary._append_membership_change_entry  # pyright: ignore[reportPrivateUsage]

    async def refused(self: Primary, writer: Writer, file: PrimaryDatabaseFile, members: Members) -> None:
        if len(writer._queue) >= limits.WAITING_QUERIES - 16:  # pyright: ignore[reportPrivateUsage]
            raise Overloaded("primary", limits.WAITING_QUERIES)
        await propose(self, writer, file, members)

    patch.setattr(Primary, "_append_membership_change_entry", refused)


def dates_by_its_clock(patch: Patch) -> None:
    def time_us(_: Primary) -> int:
        return wall_us()

    patch.setattr(Primary, "_log_timestamp_us", time_us)


def drops_sqlites_locks(patch: Patch) -> None:
    """Closing any descriptor of a file ends all locks that the process has on it."""
    snapshot = PrimaryDatabaseFile.snapshot

    def opened_and_closed(self: PrimaryDatabaseFile) -> Any:
        os.close(os.open(self._generation.database_path, os.O_RDONLY))  # pyright: ignore[reportPrivateUsage]
        return snapshot(self)

    patch.setattr(PrimaryDatabaseFile, "snapshot", opened_and_closed)


def holds_snapshots_for_long(patch: Patch) -> None:
    """While one is held the WAL cannot start anew, and its bound is the usual one."""
    verify = ArchiveManager.compare_snapshot_with_archive

    async def flushed_first(self: ArchiveManager, snapshot: Any, goal: Any) -> Any:
        await self.upload_log_through(goal)
        return await verify(self, snapshot, goal)

    patch.setattr(ArchiveManager, "compare_snapshot_with_archive", flushed_first)
    patch.setattr(PrimaryDatabaseFile, "wal_limit_bytes", property(lambda _: limits.WAL_PAUSE_BYTES))


def needs_cold_storage(patch: Patch) -> None:
    patch.setattr(replica_copy, "Error", Unreachable)  # all that it is ready for


def waits_for_all_followers(patch: Patch) -> None:
    async def found(self: LogBootstrapper, entry: Any) -> None:
        base = log_start_after_fork_or_recovery(entry, entry.members)
        for one in entry.members.current:
            message = m.BootstrapLogRequest(entry.database_id, one.incarnation, entry.members, base)
            await self._create_log_on_follower(one, message)  # pyright: ignore[reportPrivateUsage]

    patch.setattr(LogBootstrapper, "bootstrap", found)


def goes_on_after_a_lost_commit(patch: Patch) -> None:
    patch.setattr(PrimaryDatabaseFile, "has_commit_missing_from_log", False)


def lets_others_in(patch: Patch) -> None:
    submit = Writer.submit

    def overtake(self: Writer, request: WriteJob) -> None:
        if self.open_transaction is None:
            submit(self, request)
        else:
            self._priority_queue.push(request)  # pyright: ignore[reportPrivateUsage]
            self._start_queued_jobs()  # pyright: ignore[reportPrivateUsage]

    patch.setattr(Writer, "submit", overtake)


def keeps_what_was_left(patch: Patch) -> None:
    patch.setattr(TransactionManager, "_on_client_disconnected", _nothing)


def forgets_commits(patch: Patch) -> None:
    notes = PrimaryDatabaseFile._encode_query_outcomes  # pyright: ignore[reportPrivateUsage]

    def noted(self: PrimaryDatabaseFile, executions: Any) -> bytes:
        if any(query.mode is Mode.COMMIT for query in self._running_queries):  # pyright: ignore[reportPrivateUsage]
            return b""
        return notes(self, executions)

    patch.setattr(PrimaryDatabaseFile, "_encode_query_outcomes", noted)


def replicates_stuck_writes(patch: Patch) -> None:
    patch.setattr(LogChunkHandoffQueue, "close", _nothing)


def does_not_cancel_lost_writes(patch: Patch) -> None:
    def settle(self: PrimaryDatabaseFile, _query: Any) -> Any:
        return self.build_unexecuted_query_result()

    patch.setattr(PrimaryDatabaseFile, "resolve_in_doubt_write", settle)


def never_pauses_writes(patch: Patch) -> None:
    def refusal(_: Checkpointer) -> None:
        return None

    patch.setattr(Checkpointer, "wal_limit_error", refusal)


def never_pauses_reads(patch: Patch) -> None:
    patch.setattr(QueryDispatcher, "needs_wal_restart", _nothing)


def has_no_short_read_connection(patch: Patch) -> None:
    create = ReadPool.__init__

    def without_lane(self: ReadPool, *args: Any, **kwargs: Any) -> None:
        create(self, *args, **kwargs)
        self._free_short_connections.clear()  # pyright: ignore[reportPrivateUsage]

    patch.setattr(ReadPool, "__init__", without_lane)


def counts_on_the_loop(patch: Patch) -> None:
    patch.setattr(hints, "_COUNT_CALL_PATTERN", re.compile(r"(?!)"))


def records_rolled_back_changes(patch: Patch) -> None:
    patch.setattr(ChangeFeedRecorder, "after_rollback", _nothing)


def _nothing(*_: Any) -> Any:
    return ()


def records_calls_only_at_first(patch: Patch) -> None:
    run, add, groups = FunctionCallGroup.run, QueryRecording.add, list[Any]()

    def add_while_open(self: QueryRecording, *step: Any) -> None:
        if boottime() < groups[-1]._accepts_calls_until:
            add(self, *step)

    patch.setattr(FunctionCallGroup, "run", lambda self: groups.append(self) or run(self))
    patch.setattr(QueryRecording, "add", add_while_open)


def replays_discarded_recordings(patch: Patch) -> None:
    replay = QueryRecording.replay
    patch.setattr(
        QueryRecording, "replay", lambda self, file: self._queries_and_results is None or replay(self, file)
    )


def deletes_segments_for_listed_ones(patch: Patch) -> None:
    def trim(archive: Any) -> None:
        tails = erasure._read_inherited_tails(archive)
        ranges = [one for tail in tails for one in archive.find_inherited_ranges(tail)]
        kept = set()
        for segment in dict.fromkeys(one.segment for one in ranges):
            after = min(one.after_position for one in ranges if one.segment == segment)
            last = max(one.last_position for one in ranges if one.segment == segment)
            chunks = [*archive.segment_reader.read_log_chunks(segment, after, last)]
            is_whole = (after, last) == (segment.after_position, segment.last_position)
            kept.add(segment if is_whole else archive.upload_segment(after, chunks))
        listed = [name for name, _ in archive.list_segments()]
        if not kept <= {*listed}:
            raise Unreachable("the bucket", "a segment that was to be kept is gone")
        for name in listed:
            if name not in kept:
                archive.store.delete(str(name))

    patch.setattr(erasure, "_trim_log", trim)


def erases_an_archive_twice_at_once(patch: Patch) -> None:
    deletes_segments_for_listed_ones(patch)
    patch.setattr(ColdStorageRemover, "lock_archive", lambda *_: asyncio.Lock())
