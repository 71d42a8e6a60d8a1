"""Defects that once were are put back, one at a time: a system must break then, and is well without them."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import re
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import pytest
from tests.simulation.system import (
    test_calls,
    test_cold_storage,
    test_erasure_races,
    test_feed,
    test_followers,
    test_hibernation,
    test_reads,
    test_storage,
    test_transactions,
    test_writes,
)
from tests.simulation.system.checker import CheckFailed, checker
from tests.unit.actors.writer import test_file as primary_file
from tests.unit.actors.writer.test_file import Copy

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
from raylite.protocol.errors import Error, Overloaded, Unreachable
from raylite.protocol.query import Mode
from raylite.protocol.quorum import Members
from raylite.protocol.replication import messages as m
from raylite.protocol.sql import hints
from raylite.runtime.platform.machine import boottime, wall_us

pytestmark = pytest.mark.slow


class Patch:
    """Replaces parts of raylite. A replacement that crashes leaves its traceback in a file, even in a child process."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, crash_log: Path) -> None:
        self._monkeypatch, self._crash_log = monkeypatch, crash_log

    def setattr(self, target: object, name: str, value: Any) -> None:
        async def awaited(*args: Any, **kwargs: Any) -> Any:
            with self._logging_crashes():
                return await value(*args, **kwargs)

        if isinstance(value, property):
            watched = property(self._logging_crashes()(value.fget))
        elif inspect.iscoroutinefunction(value):
            watched = awaited
        else:
            watched = self._logging_crashes()(value) if inspect.isfunction(value) else value
        self._monkeypatch.setattr(target, name, watched)

    @contextlib.contextmanager
    def _logging_crashes(self):
        try:
            yield
        except Exception as error:
            if not isinstance(error, Error):
                self._crash_log.write_text(traceback.format_exc())
            raise


class Defect(msgspec.Struct, frozen=True):
    """what: was wrong; put_back: makes it so again; breaks: the scenario whose `checker` must report it then."""

    what: str
    put_back: Callable[[Patch], None]
    breaks: Callable[[], None]
    checker: str


def _founded_anew(patch: Patch) -> None:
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


def _forgets_proposals(patch: Patch) -> None:
    def replayed(self: PrimaryStateMachine) -> Any:
        if self.phase is PrimaryPhase.REPLAYING:
            self.phase = PrimaryPhase.OPEN
        return []

    patch.setattr(PrimaryStateMachine, "on_replay_finished", replayed)


def _leaves_sleepers(patch: Patch) -> None:
    async def step(_: FollowerLogAudit) -> bool:
        return True

    patch.setattr(FollowerLogAudit, "audit_next_page", step)


def _keeps_damaged_copies(patch: Patch) -> None:
    patch.setattr(Primary, "_handle_corruption", _nothing)


def _refuses_own_work(patch: Patch) -> None:
    """A few places are free while clients that were refused wait to ask again."""
    propose = Primary._append_membership_change_entry  # pyright: ignore[reportPrivateUsage]

    async def refused(self: Primary, writer: Writer, file: PrimaryDatabaseFile, members: Members) -> None:
        if len(writer._queue) >= limits.WAITING_QUERIES - 16:  # pyright: ignore[reportPrivateUsage]
            raise Overloaded("primary", limits.WAITING_QUERIES)
        await propose(self, writer, file, members)

    patch.setattr(Primary, "_append_membership_change_entry", refused)


def _dates_by_its_clock(patch: Patch) -> None:
    def time_us(_: Primary) -> int:
        return wall_us()

    patch.setattr(Primary, "_log_timestamp_us", time_us)


def _drops_sqlites_locks(patch: Patch) -> None:
    """Closing any descriptor of a file ends all locks that the process has on it."""
    snapshot = PrimaryDatabaseFile.snapshot

    def opened_and_closed(self: PrimaryDatabaseFile) -> Any:
        os.close(os.open(self._generation.database_path, os.O_RDONLY))  # pyright: ignore[reportPrivateUsage]
        return snapshot(self)

    patch.setattr(PrimaryDatabaseFile, "snapshot", opened_and_closed)


def _opens_the_file_once_more() -> None:
    """Two processes have the file open, so this one is no simulation."""
    with TemporaryDirectory() as folder, contextlib.closing(Copy(Path(folder) / "primary")) as copy:
        copy.write("CREATE TABLE t (a)")
        with checker("uncommitted pages stay in the WAL"):
            primary_file.test_after_a_snapshot_nobody_else_copies_what_is_not_committed_into_the_file(
                copy, Path(folder)
            )


def _holds_snapshots_for_long(patch: Patch) -> None:
    """While one is held the WAL cannot start anew, and its bound is the usual one."""
    verify = ArchiveManager.compare_snapshot_with_archive

    async def flushed_first(self: ArchiveManager, snapshot: Any, goal: Any) -> Any:
        await self.upload_log_through(goal)
        return await verify(self, snapshot, goal)

    patch.setattr(ArchiveManager, "compare_snapshot_with_archive", flushed_first)
    patch.setattr(PrimaryDatabaseFile, "wal_limit_bytes", property(lambda _: limits.WAL_PAUSE_BYTES))


def _needs_cold_storage(patch: Patch) -> None:
    patch.setattr(replica_copy, "Error", Unreachable)  # all that it is ready for


def _waits_for_all_followers(patch: Patch) -> None:
    async def found(self: LogBootstrapper, entry: Any) -> None:
        base = log_start_after_fork_or_recovery(entry, entry.members)
        for one in entry.members.current:
            message = m.BootstrapLogRequest(entry.database_id, one.incarnation, entry.members, base)
            await self._create_log_on_follower(one, message)  # pyright: ignore[reportPrivateUsage]

    patch.setattr(LogBootstrapper, "bootstrap", found)


def _goes_on_after_a_lost_commit(patch: Patch) -> None:
    patch.setattr(PrimaryDatabaseFile, "has_commit_missing_from_log", False)


def _lets_others_in(patch: Patch) -> None:
    submit = Writer.submit

    def overtake(self: Writer, request: WriteJob) -> None:
        if self.open_transaction is None:
            submit(self, request)
        else:
            self._priority_queue.push(request)  # pyright: ignore[reportPrivateUsage]
            self._start_queued_jobs()  # pyright: ignore[reportPrivateUsage]

    patch.setattr(Writer, "submit", overtake)


def _keeps_what_was_left(patch: Patch) -> None:
    patch.setattr(TransactionManager, "_on_client_disconnected", _nothing)


def _forgets_commits(patch: Patch) -> None:
    notes = PrimaryDatabaseFile._encode_query_outcomes  # pyright: ignore[reportPrivateUsage]

    def noted(self: PrimaryDatabaseFile, executions: Any) -> bytes:
        if any(query.mode is Mode.COMMIT for query in self._running_queries):  # pyright: ignore[reportPrivateUsage]
            return b""
        return notes(self, executions)

    patch.setattr(PrimaryDatabaseFile, "_encode_query_outcomes", noted)


def _replicates_stuck_writes(patch: Patch) -> None:
    patch.setattr(LogChunkHandoffQueue, "close", _nothing)


def _does_not_cancel_lost_writes(patch: Patch) -> None:
    def settle(self: PrimaryDatabaseFile, _query: Any) -> Any:
        return self.build_unexecuted_query_result()

    patch.setattr(PrimaryDatabaseFile, "resolve_in_doubt_write", settle)


def _never_pauses_writes(patch: Patch) -> None:
    def refusal(_: Checkpointer) -> None:
        return None

    patch.setattr(Checkpointer, "wal_limit_error", refusal)


def _never_pauses_reads(patch: Patch) -> None:
    patch.setattr(QueryDispatcher, "needs_wal_restart", _nothing)


def _has_no_short_read_connection(patch: Patch) -> None:
    create = ReadPool.__init__

    def without_lane(self: ReadPool, *args: Any, **kwargs: Any) -> None:
        create(self, *args, **kwargs)
        self._free_short_connections.clear()  # pyright: ignore[reportPrivateUsage]

    patch.setattr(ReadPool, "__init__", without_lane)


def _counts_on_the_loop(patch: Patch) -> None:
    patch.setattr(hints, "_COUNT_CALL_PATTERN", re.compile(r"(?!)"))


def _records_rolled_back_changes(patch: Patch) -> None:
    patch.setattr(ChangeFeedRecorder, "after_rollback", _nothing)


def _nothing(*_: Any) -> Any:
    return ()


def _records_calls_only_at_first(patch: Patch) -> None:
    run, add, groups = FunctionCallGroup.run, QueryRecording.add, list[Any]()

    def add_while_open(self: QueryRecording, *step: Any) -> None:
        if boottime() < groups[-1]._accepts_calls_until:
            add(self, *step)

    patch.setattr(FunctionCallGroup, "run", lambda self: groups.append(self) or run(self))
    patch.setattr(QueryRecording, "add", add_while_open)


def _replays_discarded_recordings(patch: Patch) -> None:
    replay = QueryRecording.replay
    patch.setattr(
        QueryRecording, "replay", lambda self, file: self._queries_and_results is None or replay(self, file)
    )


def _deletes_segments_for_listed_ones(patch: Patch) -> None:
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


def _erases_an_archive_twice_at_once(patch: Patch) -> None:
    _deletes_segments_for_listed_ones(patch)
    patch.setattr(ColdStorageRemover, "lock_archive", lambda *_: asyncio.Lock())


DEFECTS: list[Defect] = [
    Defect(
        "a follower that is told late who the members are forgets what it holds",
        _founded_anew,
        test_followers.test_follower_that_missed_log_creation_keeps_acknowledged_writes,
        "writes resume",
    ),
    Defect(
        "a primary forgets the end of a change of members that it finds half done",
        _forgets_proposals,
        test_followers.test_interrupted_membership_change_finishes_and_allows_the_next,
        "the change ends",
    ),
    Defect(
        "nobody looks after the followers of databases that are asleep",
        _leaves_sleepers,
        test_hibernation.test_hibernating_database_survives_three_successive_disk_losses,
        "the database wakes",
    ),
    Defect(
        "a damaged copy stays",
        _keeps_damaged_copies,
        partial(test_storage.test_corrupt_file_is_rebuilt, 4096),
        "the file is rebuilt",
    ),
    Defect(
        "a change of members is refused because clients wait",
        _refuses_own_work,
        test_followers.test_membership_change_succeeds_while_write_queue_is_full,
        "the primary survives the change",
    ),
    Defect(
        "entries are dated by a clock that steps",
        _dates_by_its_clock,
        test_cold_storage.test_wrong_primary_clock_does_not_change_timestamps,
        "timestamps",
    ),
    Defect(
        "a snapshot drops the locks that SQLite has on the primary's file",
        _drops_sqlites_locks,
        _opens_the_file_once_more,
        "uncommitted pages stay in the WAL",
    ),
    Defect(
        "a snapshot is held while cold storage is waited for",
        _holds_snapshots_for_long,
        test_cold_storage.test_queries_continue_during_verification,
        "writes are not paused",
    ),
    Defect(
        "a replica cannot start while cold storage refuses access",
        _needs_cold_storage,
        test_cold_storage.test_replica_starts_while_cold_storage_denies_access,
        "a replica serves",
    ),
    Defect(
        "a follower that hangs is waited for whenever a database wakes",
        _waits_for_all_followers,
        test_hibernation.test_hung_follower_does_not_delay_waking,
        "time to wake",
    ),
    Defect(
        "a primary goes on after a commit that it could not read back",
        _goes_on_after_a_lost_commit,
        test_storage.test_unreadable_commit_restarts_the_primary,
        "the primary restarts",
    ),
    Defect(
        "others write while a transaction is open",
        _lets_others_in,
        test_transactions.test_open_transaction_allows_reads_and_queues_writes_in_order,
        "one writer",
    ),
    Defect(
        "a transaction stays open though its caller has gone",
        _keeps_what_was_left,
        test_transactions.test_transaction_ends_when_its_client_dies,
        "the writer is released",
    ),
    Defect(
        "nobody knows a transaction's COMMIT again",
        _forgets_commits,
        partial(
            test_transactions.test_interrupted_commit_applies_at_most_once,
            dies=False,
        ),
        "reported outcome",
    ),
    Defect(
        "a statement that was reported as stuck is replicated",
        _replicates_stuck_writes,
        partial(test_writes.test_statement_reported_as_stuck_is_never_applied, 1),
        "refused writes are absent",
    ),
    Defect(
        "a write with an unknown outcome can apply after the next read",
        _does_not_cancel_lost_writes,
        test_writes.test_late_write_is_rejected_after_a_read_that_did_not_see_it,
        "the late write is absent",
    ),
    Defect(
        "writes continue while the WAL is too large",
        _never_pauses_writes,
        partial(test_storage.test_wal_of_busy_database_is_bounded, stuck=True),
        "writes pause",
    ),
    Defect(
        "slow reads keep a large WAL from restarting",
        _never_pauses_reads,
        test_reads.test_slow_read_waits_while_the_wal_is_large,
        "slow reads pause",
    ),
    Defect(
        "slow reads block fast reads",
        _has_no_short_read_connection,
        test_reads.test_slow_reads_block_neither_fast_reads_nor_writes,
        "fast queries finish",
    ),
    Defect(
        "a table is counted on the event loop",
        _counts_on_the_loop,
        test_reads.test_only_fast_reads_without_count_run_on_the_event_loop,
        "thread of a read",
    ),
    Defect(
        "the change feed has the changes of a statement that was rolled back",
        _records_rolled_back_changes,
        test_feed.test_consumer_rebuilds_the_tables_over_a_failover,
        "the feed rebuilds the tables",
    ),
    Defect(
        "the statements of a late call are missing when its group is replayed",
        _records_calls_only_at_first,
        test_calls.test_random_calls_that_roll_each_other_back_lose_no_write,
        "acknowledged calls are stored",
    ),
    Defect(
        "a call that was too large to record counts as replayed",
        _replays_discarded_recordings,
        test_calls.test_call_that_is_too_large_to_record_runs_again_after_a_rollback_by_the_next_call,
        "the call runs again",
    ),
    Defect(
        "two erasures each delete the segment that the other one keeps",
        _erases_an_archive_twice_at_once,
        partial(test_erasure_races.test_concurrent_erasures_spare_a_fork_while_the_bucket_reorders, 60),
        "the fork survives",
    ),
    Defect(
        "only a lock protects a fork from the erasure of a former registry",
        _deletes_segments_for_listed_ones,
        test_erasure_races.test_former_registry_beside_the_new_one_spares_a_fork,
        "the fork survives",
    ),
]


@pytest.mark.parametrize("defect", DEFECTS, ids=lambda one: one.what)
def test_it_is_noticed_that(defect: Defect, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Without the defect the same scenario is a test of its own."""
    crash_log = tmp_path / "crash"
    defect.put_back(Patch(monkeypatch, crash_log))
    with pytest.raises(CheckFailed) as failed:
        defect.breaks()
    assert not crash_log.exists(), f"the mutant crashed: {crash_log.read_text()}"
    assert failed.value.name == defect.checker, f"another checker failed: {failed.value}"


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"checker": "timestamps"}, "another checker failed"),
        (
            {
                "put_back": lambda patch: patch.setattr(
                    TransactionManager, "_on_client_disconnected", lambda self, *_: self.renamed
                )
            },
            "no attribute 'renamed'",
        ),
    ],
    ids=["another checker", "a crash with the same symptom"],
)
def test_other_failures_do_not_count_as_detection(change, reason, monkeypatch, tmp_path):
    (defect,) = (one for one in DEFECTS if one.put_back is _keeps_what_was_left)
    with pytest.raises(AssertionError, match=reason):
        test_it_is_noticed_that(msgspec.structs.replace(defect, **change), monkeypatch, tmp_path)
