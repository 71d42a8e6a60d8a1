"""The primary's database file. Each commit on its write connection becomes a log entry.

One thread at a time may use the file, except where a method says otherwise.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Generator, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from raylite.actors.core.entry_writer import LogEntryWriter, NewlyWrittenChunk
from raylite.actors.core.idempotency import IdempotencyKeys, encode_idempotency_records
from raylite.actors.scheduler.cursors import Cursor
from raylite.actors.scheduler.memory import MemoryBudget
from raylite.actors.sqlite.connection import STATEMENT_CACHE_SIZE
from raylite.actors.sqlite.engine import Engine, EngineExtensionFactories
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.snapshot import OpenSnapshots, Snapshot, check_file_integrity_and_digest
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.storage.page_set import PageSet
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.actors.writer.idempotency import decode_write_outcome, encode_write_outcome, must_store_outcome
from raylite.actors.writer.result_expiry import without_rows
from raylite.actors.writer.wal_reader import WalReader
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.database_limits import DatabaseLimits
from raylite.protocol.errors import BookmarkError, Error, KeyForgotten, StatementError, Unreachable
from raylite.protocol.query import Query
from raylite.protocol.quorum import Members
from raylite.protocol.status import DatabaseFileCheck
from raylite.runtime.platform import machine, operations
from raylite.runtime.platform.machine import boottime

if TYPE_CHECKING:
    from raylite.actors.writer.page_restore import PageRestorer

_MIN_COMMIT_POLL_INTERVAL_SECONDS: Final = 0.0002
_MAX_COMMIT_POLL_INTERVAL_SECONDS: Final = 0.02
"""The longest pause while a read waits for a commit to become a log entry, which usually takes less than 1 ms."""


class JobResult(msgspec.Struct, frozen=True):
    """The result of a write job or a read, with the log position that must be committed before the response.

    Attributes:
        newest_seen_log_position: The newest log entry that the job may have seen.
        created_log_entry: Whether the job, or an earlier attempt with the same idempotency key, created a log entry.
    """

    execution_result: ExecutionResult
    newest_seen_log_position: Bookmark
    created_log_entry: bool


class ClosedFile(msgspec.Struct, frozen=True, gc=False):
    """What a sleeping primary remembers of its file, whose WAL is empty. See `IdempotencyKeys.expiry_mark`."""

    size_bytes: int = 0
    change_counters: tuple[int, int, int] = (0, 0, 0)
    key_expiry_mark: tuple[float, int] = (-math.inf, 0)


class PrimaryDatabaseFile:
    """The open database file of a primary. Its content always matches the newest log entry.

    The main file holds only committed pages, so no checkpoint runs while an entry in the WAL waits for its quorum.

    Attributes:
        memory_budget: The memory budget of the process.
        is_open: Whether `engine` has its connection. A closed engine still has the last size and counters.
        read_only_error: The error for writes while the database is read-only, or None.
    """

    def __init__(
        self,
        generation: DatabaseFileGeneration,
        writer: LogEntryWriter,
        deliver: Callable[[Sequence[NewlyWrittenChunk]], None],
        config: Config = DEFAULT_CONFIG,
        *,
        extensions: EngineExtensionFactories,
        cached_statements: int = STATEMENT_CACHE_SIZE,
        closed: ClosedFile | None = None,
    ) -> None:
        """Open the file, unless `closed` describes it.

        `deliver` gets every new log chunk in order, even if the write's client no longer waits.
        """
        self.database_path = generation.database_path
        self._generation = generation
        self._entry_writer = writer
        self._on_new_chunks = deliver
        self._retry_seconds = config.max_query_seconds
        self._running_queries: Sequence[Query] = ()
        self._outcomes_to_store: Sequence[ExecutionResult] = ()
        self._open_snapshots = OpenSnapshots()
        self._page_restorer: PageRestorer | None = None
        self.memory_budget = MemoryBudget()
        self._wal_path = Path(f"{self.database_path}-wal")
        self._open_engine = partial(
            Engine.open_writer,
            str(self.database_path),
            self._create_log_entry_for_commit,
            config,
            extensions,
            statements=cached_statements,
        )
        self._database_fd = -1
        self._wal_reader = WalReader(self._wal_path)
        self._limits: DatabaseLimits | None = None
        self.read_only_error: Error | None = None
        self._closed = closed or ClosedFile()
        self._engine: Engine | None = None
        self.is_open = closed is None
        if self.is_open:
            try:
                self._engine = self.connect()
            except Error:
                os.close(self._database_fd)
                raise

    @property
    def engine(self) -> Engine:
        """The engine of the write connection. After a sleep, only the writer's jobs can rely on it."""
        assert self._engine is not None, "the writer opens the file before its first job"
        return self._engine

    @property
    def has_engine(self) -> bool:
        return self._engine is not None

    @property
    def size_bytes(self) -> int:
        """The size of the database after the last commit. Any thread may read it."""
        return self._engine.last_known_database_bytes if self._engine else self._closed.size_bytes

    @property
    def change_counters(self) -> tuple[int, int, int]:
        """See `Engine.last_rowid_and_change_counts`. Any thread may read them."""
        return self._engine.last_rowid_and_change_counts if self._engine else self._closed.change_counters

    @property
    def is_committing(self) -> bool:
        """Whether SQLite has a commit that is not a log entry yet."""
        commits = self._engine.commit_notifier if self._engine else None
        return commits is not None and commits.finished_commit_count < commits.started_commit_count

    @property
    def is_checkpointed(self) -> bool:
        """Whether the main file, its record and the saved idempotency keys have every entry, and the WAL is empty.

        An empty WAL is not enough, because an entry without pages can carry a key.
        """
        return self._generation.applied_position == self.newest_entry_position and (
            not self.is_open or self.is_wal_empty
        )

    @cached_property
    def _idempotency_keys(self) -> IdempotencyKeys:
        keys = self._generation.idempotency_keys
        keys.expiry_mark = self._closed.key_expiry_mark
        return keys

    def describe_closed(self) -> ClosedFile:
        """Return the argument `closed` for a later instance."""
        if self._engine is None:
            return self._closed
        return ClosedFile(self.size_bytes, self.change_counters, self._idempotency_keys.expiry_mark)

    def set_limits(self, values: DatabaseLimits, read_only_error: Error | None) -> None:
        """Enforce these limits from the next statement. Call this on the event loop."""
        self._limits, self.read_only_error = values, read_only_error
        if self._engine is not None:
            self._engine.limits = values
            self._engine.query_tracer.read_only_error = read_only_error

    def connect(self) -> Engine:
        """Open a write connection, for `resume`."""
        _ = self._idempotency_keys  # they are read here, off the event loop
        # Closing any descriptor of a file drops all locks that this process has on it, SQLite's too: this one stays
        # open for as long as SQLite's.
        self._database_fd = os.open(self.database_path, os.O_RDONLY | os.O_CLOEXEC)
        return self.memory_budget.open_connection(self._open_engine)

    def resume(self, engine: Engine) -> None:
        """Continue after `close` with a new connection. Call this on the event loop, which sets the limits."""
        engine.set_change_counters(self.change_counters)
        self._engine = engine
        if self._limits is not None:
            self.set_limits(self._limits, self.read_only_error)
        self._wal_reader = WalReader(self._wal_path)
        self.is_open = True

    def run_query(
        self, query: Query, seconds: float, refusal: Error | None = None, cursor: Cursor | None = None
    ) -> JobResult:
        """Run a query on the write connection within `seconds`. Each commit becomes a log entry for replication.

        If `refusal` is set, the query may only read, and a write fails with that error.

        A retry whose idempotency key is known does not run, and gets the stored result or error. If the key may
        have been evicted, the query does not run either, and fails with `KeyForgotten`.
        """
        before = self._entry_writer.last_chunk_position
        stored = self.find_result_by_idempotency_key(query)
        if stored is not None:
            return stored
        self._running_queries = (query,)
        if cursor is None:
            execution = self.memory_budget.execute(self.engine, query, seconds, refusal)
        else:
            execution = cursor.execute_and_spool_batches(
                partial(self.memory_budget.execute, self.engine, query, seconds, refusal, math.inf)
            )
        if (
            query.repeated
            and must_store_outcome(execution)
            and self._entry_writer.last_chunk_position == before
        ):
            # The retry changed nothing, but an earlier attempt may still be in flight, and must not run later.
            self.append_query_outcome_to_log(query, execution)
        self._running_queries = ()
        return self.build_job_result(execution, before)

    def resolve_in_doubt_write(self, query: Query) -> JobResult:
        """Return the stored result or error of a write whose response was lost, found by its idempotency key.

        If the write has not run, an error is logged under its key and returned, so that a delayed attempt can
        never run. SQLite is not used.
        """
        before = self._entry_writer.last_chunk_position
        stored = self.find_result_by_idempotency_key(query)
        if stored is not None:
            return stored
        abandoned = ExecutionResult(
            [], False, StatementError("the write was abandoned after its response was lost")
        )
        self.append_query_outcome_to_log(query, abandoned)
        return self.build_job_result(abandoned, before)

    def build_unexecuted_query_result(self, error: Error | None = None) -> JobResult:
        """Return the `JobResult` of a query that is not run. `error` says why."""
        return self.build_job_result(
            ExecutionResult([], False, error), self._entry_writer.last_chunk_position
        )

    def commit_group(self, queries: Sequence[Query], seconds: float) -> list[JobResult]:
        """Run queries in one transaction, which becomes one log entry, and return the result of each query.

        A query whose idempotency key is known gets its stored result, and one whose key may have been evicted
        gets `KeyForgotten`. Such a query does not run, and does not affect the others.

        Raises `GroupCommitRolledBack` if a query fails. None of the queries has then taken effect.
        """
        before = self._entry_writer.last_chunk_position
        stored = list(map(self.find_result_by_idempotency_key, queries))
        self._running_queries = [query for query, one in zip(queries, stored, strict=True) if one is None]
        try:
            with self.memory_budget.track_query_memory(self.engine):
                executions = (
                    self.engine.execute_group_commit(self._running_queries, seconds)
                    if self._running_queries
                    else []
                )
        finally:
            self._running_queries = ()
        position = self._entry_writer.last_chunk_position
        new_results = iter([JobResult(one, position, one.wrote and position != before) for one in executions])
        return [one or next(new_results) for one in stored]

    def run_query_in_open_transaction(self, query: Query, refusal: Error | None = None) -> ExecutionResult:
        """Run one query inside a transaction that the calling job controls. Its idempotency key is ignored."""
        return self.memory_budget.execute(self.engine, query, query.seconds, refusal)

    @contextlib.contextmanager
    def store_query_outcomes_on_commit(
        self, queries: Sequence[Query], outcomes: Sequence[ExecutionResult]
    ) -> Generator[None]:
        """Return a context in which a commit also logs each query's result or error under its idempotency key."""
        self._running_queries = queries
        self._outcomes_to_store = outcomes
        try:
            yield
        finally:
            self._running_queries = self._outcomes_to_store = ()

    def append_query_outcome_to_log(self, query: Query, outcome: ExecutionResult) -> None:
        """Append a log entry that changes no page, and stores `outcome` under the query's idempotency key.

        Any other attempt at the query then gets this result or error instead of running.
        """
        with self.store_query_outcomes_on_commit((query,), (outcome,)):
            self._on_new_chunks(
                [self._entry_writer.create_empty_entry(self._encode_query_outcomes([outcome]))]
            )

    def build_job_result(self, execution: ExecutionResult, before: Bookmark) -> JobResult:
        """Combine a query's result with the log position that must be committed before the client gets it.

        `before` was the newest log entry when the query began.
        """
        position = self._entry_writer.last_chunk_position
        return JobResult(execution, position, position != before)

    @property
    def newest_entry_position(self) -> Bookmark:
        """The newest log entry, which may not be committed yet."""
        return self._entry_writer.last_chunk_position

    def run_on_write_connection(self, write: Callable[[Engine], ExecutionResult]) -> JobResult:
        """Call `write` with the write connection's `Engine`, within the memory budget, and return its result."""
        before = self._entry_writer.last_chunk_position
        with self.memory_budget.track_query_memory(self.engine):
            return self.build_job_result(write(self.engine), before)

    def restore_pages(self, source: Path, pages: PageSet, snapshot: Snapshot) -> tuple[Bookmark, JobResult]:
        """Return the database to a past state, as one log entry with only the pages that differ.

        The past state is the open `snapshot`, with `pages` taken from the file `source`. Return the log
        position before the new entry, and a `JobResult` with the position after it.
        """
        from raylite.actors.writer.page_restore import PageRestorer  # noqa: PLC0415 - it imports NumPy

        before = self._entry_writer.last_chunk_position
        self._page_restorer = self._page_restorer or PageRestorer(self.database_path, self._database_fd)
        with operations.track(self._generation.file_metadata.database_id, "restoring", len(pages)) as advance:
            self.engine.commit_directly_to_wal(
                partial(self._page_restorer.commit, source, pages, snapshot.wal_position, advance)
            )
        position = self._entry_writer.last_chunk_position
        return before, JobResult(ExecutionResult([], wrote=True), position, position != before)

    def snapshot(self) -> tuple[Snapshot, JobResult]:
        """Return a snapshot of the database, and a `JobResult` with the log position at which it was taken."""
        committed_page_one = self._wal_reader.committed_page_one() or os.pread(
            self._database_fd, PAGE_SIZE, 0
        )
        result = JobResult(ExecutionResult([], False), self._entry_writer.last_chunk_position, False)
        snapshot = Snapshot(self.database_path, committed_page_one, lambda: self._wal_reader.used_wal_bytes)
        snapshot.wal_position = self._wal_reader.position
        return self._open_snapshots.add(snapshot), result

    def read_checkpointed_page(self, number: int) -> bytes:
        """Return a page of the main file, or less past its end. The WAL can have a newer version."""
        return os.pread(self._database_fd, PAGE_SIZE, (number - 1) * PAGE_SIZE)

    def wait_for_max_visible_position(self, deadline: float) -> Bookmark:
        """Wait until any commit in progress has become a log entry, and return the newest entry's position.

        A read connection can see a commit before it is in the log. After this wait, the position covers all
        that earlier reads have seen. Do not call this on the writer's thread.

        Raises `Unreachable` if the wait lasts beyond `deadline`.
        """
        if self._engine is None:
            return self._entry_writer.last_entry_position
        commits = self._engine.commit_notifier
        begun = commits.started_commit_count
        pause = _MIN_COMMIT_POLL_INTERVAL_SECONDS
        while commits.finished_commit_count < begun:
            if boottime() > deadline:
                raise Unreachable(
                    "the primary", "the read timed out waiting for a concurrent write to be added to the log"
                )
            machine.current_machine.sleep(pause)
            pause = min(2 * pause, _MAX_COMMIT_POLL_INTERVAL_SECONDS)
        return self._entry_writer.last_entry_position

    @property
    def wal_bytes(self) -> int:
        """The size of the used part of the WAL, as of the last commit or checkpoint. Any thread may read it."""
        return self._wal_reader.used_wal_bytes

    @property
    def wal_limit_bytes(self) -> int:
        """The WAL size at which writes pause. It is larger while an open snapshot keeps the WAL from restarting."""
        return limits.WAL_SNAPSHOT_BYTES if self._open_snapshots.has_open_snapshot else limits.WAL_PAUSE_BYTES

    @property
    def has_commit_missing_from_log(self) -> bool:
        """Whether SQLite committed a transaction that did not become a log entry. No write may follow it."""
        return self.engine.has_undelivered_commit

    def append_membership_change_to_log(self, members: Members) -> None:
        """Create a log entry that changes the database's set of followers, and pass it on for replication."""
        self._on_new_chunks([self._entry_writer.create_membership_entry(members)])

    def checkpoint(self, committed: Bookmark) -> int:
        """Checkpoint the WAL, unless it has log entries after `committed`, the position that a quorum has stored.

        Return the bytes of the WAL that are still in use, which is 0 after a complete checkpoint.
        """
        if committed.digest != self._entry_writer.last_chunk_position.digest:
            return self._wal_reader.used_wal_bytes
        self._generation.set_replay_target_position(committed)
        frames, copied = self.engine.checkpoint_passive()
        if frames != copied:
            return self._wal_reader.used_wal_bytes
        self._generation.set_applied_position(committed, self._idempotency_keys)
        self._wal_reader.reset_used_wal_bytes()
        return self._wal_reader.used_wal_bytes

    def empty_wal(self, committed: Bookmark) -> None:
        """Checkpoint the WAL and truncate it, unless it has entries after `committed` or a reader uses it."""
        if not self.checkpoint(committed):
            self.engine.truncate_wal()

    def remove_old_data(self, committed: Bookmark, sequence: int) -> int:
        """Do what `empty_wal` does, and drop the rows from the stored results of the entries up to `sequence`.

        Return the bytes of the WAL that are still in use.
        """
        self._idempotency_keys.replace_results_through(sequence, without_rows)
        self.empty_wal(committed)
        return self.wal_bytes

    @property
    def has_old_data(self) -> bool:
        """Whether the WAL has frames, or the stored result of a write has rows. Any thread may read it."""
        if self.is_open and not self.is_wal_empty:
            return True
        keys = self._idempotency_keys.copy()
        return keys.replace_results_through(self.newest_entry_position.sequence, without_rows)

    @property
    def is_wal_empty(self) -> bool:
        """Whether the WAL has no frames at all, not even checkpointed or abandoned ones."""
        return not (self.wal_bytes or self._wal_path.stat().st_size)

    @property
    def has_open_snapshot(self) -> bool:
        return self._open_snapshots.has_connections

    def check_integrity(self, actor: str, region: str) -> DatabaseFileCheck:
        return check_file_integrity_and_digest(
            self.engine, actor, region, self._entry_writer.last_chunk_position
        )

    def release_memory(self) -> None:
        """Free the caches and descriptors that an idle database does not need."""
        self.engine.release_memory()
        self._wal_reader.release_memory()

    def close(self) -> None:
        """Close the file and its snapshots, without a checkpoint."""
        self.is_open = False
        self._open_snapshots.close()
        self._wal_reader.close()
        if self._engine is not None:
            self._engine.close()
        if self._page_restorer is not None:
            self._page_restorer.close()
            self._page_restorer = None
        pages = self._database_fd
        self._database_fd = -1
        if pages >= 0:
            os.close(pages)

    def find_result_by_idempotency_key(self, query: Query) -> JobResult | None:
        """Return the stored result for the query's idempotency key, or None if the query must run.

        If the key may have been forgotten, the result has the error `KeyForgotten`.
        """
        if not query.key:
            return None
        tail = self._entry_writer.last_chunk_position
        stored = self._idempotency_keys.find_write_result(query.key)
        sequence = 0
        if stored is not None:
            return JobResult(decode_write_outcome(stored), tail, True)
        with contextlib.suppress(BookmarkError):
            since = Bookmark.parse(query.since)
            sequence = since.sequence if since.history == tail.history else 0
        if self._idempotency_keys.may_have_evicted_keys_since(sequence):
            return self.build_job_result(
                ExecutionResult([], False, KeyForgotten(f"the database with id {query.database}")), tail
            )
        return None

    def _encode_query_outcomes(self, executions: Sequence[ExecutionResult]) -> bytes:
        """Store the running queries' results under their idempotency keys, and return them encoded for the log.

        They go into the next log entry. The log entries of a multi-statement script carry no results.
        """
        notes = [
            query.key + encode_write_outcome(execution)
            for query, execution in zip(self._running_queries, executions, strict=bool(executions))
            if query.key and (execution.wrote or query.repeated)
        ]
        sequence = self._entry_writer.last_chunk_position.sequence
        self._idempotency_keys.expire(boottime(), sequence, self._retry_seconds)
        self._idempotency_keys.add_write_results(sequence + 1, notes)
        return encode_idempotency_records(notes)

    def _create_log_entry_for_commit(self, frames: int, executions: Sequence[ExecutionResult]) -> None:
        commit = self._wal_reader.read_commit(frames)
        pages = commit.page_and_frame_numbers
        notes = self._encode_query_outcomes(self._outcomes_to_store or executions)
        chunks: list[NewlyWrittenChunk] = []
        chunk_bytes = 0
        for one in self._entry_writer.create_write_entry(
            commit.page_size, commit.database_page_count, pages, self._wal_reader.read_page, notes
        ):
            chunks.append(one)
            chunk_bytes += one.size_bytes
            if chunk_bytes >= limits.MAX_APPEND_MESSAGE_BYTES:
                self._on_new_chunks(chunks)
                chunks = []
                chunk_bytes = 0
        self._on_new_chunks(chunks)
