"""The primary's database file. Each commit on its write connection becomes a log entry.

One thread at a time may use the file, except where a method says otherwise.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable, Generator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import apsw
import msgspec

from raylite.actors.core.entry_writer import EntryWriter, NewChunk
from raylite.actors.core.idempotency import encode_outcomes
from raylite.actors.platform import machine
from raylite.actors.platform.machine import boottime
from raylite.actors.scheduler.cursors import Cursor
from raylite.actors.scheduler.memory import MemoryBudget
from raylite.actors.sqlite.connection import STATEMENT_CACHE_SIZE
from raylite.actors.sqlite.engine import Engine, ExtensionFactories
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.snapshot import Snapshot, Snapshots, check_file
from raylite.actors.storage.generation import DatabaseGeneration
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.actors.writer.idempotency import decode_outcome, encode_outcome, is_final_outcome
from raylite.actors.writer.wal_reader import WalReader
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.config import DEFAULT_CONFIG, Config
from raylite.policies.errors import (
    BookmarkError,
    Error,
    KeyForgotten,
    StatementError,
    Unreachable,
)
from raylite.policies.query import Query
from raylite.policies.quorum import Members
from raylite.policies.status import FileCheck

_FIRST_COMMIT_POLL_SECONDS: Final = 0.0002
_MAX_COMMIT_POLL_SECONDS: Final = 0.02
"""The longest pause while a read waits for a commit to become a log entry, which usually takes less than 1 ms."""


class JobResult(msgspec.Struct, frozen=True):
    """The result of a write job or a read, with the log position that must be committed before the response.

    Attributes:
        position: The newest log entry that the job may have seen.
        wrote_entry: Whether the job, or an earlier attempt with the same idempotency key, created a log entry.
    """

    execution: Execution
    position: Bookmark
    wrote_entry: bool


class PrimaryFile:
    """The open database file of a primary. Its content always matches the newest log entry.

    The main file holds only committed pages, so no checkpoint runs while an entry in the WAL waits for its quorum.

    Attributes:
        memory: The memory budget of the process.
    """

    def __init__(
        self,
        generation: DatabaseGeneration,
        writer: EntryWriter,
        deliver: Callable[[Sequence[NewChunk]], None],
        config: Config = DEFAULT_CONFIG,
        *,
        extensions: ExtensionFactories,
        cached_statements: int = STATEMENT_CACHE_SIZE,
    ) -> None:
        """Open the file. `deliver` gets every new log chunk in order, even if the write's client no longer waits."""
        self.database = generation.database
        self._generation, self._entry_writer, self._deliver = generation, writer, deliver
        self._keys = generation.keys
        self._running_queries: Sequence[Query] = ()
        self._outcomes_to_store: Sequence[Execution] = ()
        self._snapshots = Snapshots()
        self.memory = MemoryBudget()
        path = generation.database
        # Closing any descriptor of a file drops all locks that this process has on it, SQLite's too: this one stays
        # open for as long as SQLite's.
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            self.engine = Engine.writer(
                str(path), self._log_commit, config, extensions, statements=cached_statements
            )
        except Error:
            os.close(self._descriptor)
            raise
        self._wal_reader = WalReader(Path(f"{path}-wal"))

    def run(
        self, query: Query, seconds: float, refusal: Error | None = None, cursor: Cursor | None = None
    ) -> JobResult:
        """Run a query, and pass the log chunks of its commits to the `deliver` callback.

        If `refusal` is set, the query may only read, and a write fails with that error.

        A query whose idempotency key is known gets its stored outcome. If the key may have been forgotten, the query
        does not run, and fails with `KeyForgotten`.
        """
        before, stored = self._entry_writer.tail, self.stored_result(query)
        if stored is not None:
            return stored
        self._running_queries = (query,)
        if cursor is None:
            execution = self.memory.execute(self.engine, query, seconds, refusal)
        else:
            execution = cursor.fill(
                partial(self.memory.execute, self.engine, query, seconds, refusal, math.inf)
            )
        if query.repeated and is_final_outcome(execution) and self._entry_writer.tail == before:
            # The retry changed nothing, but an earlier attempt may still be in flight, and must not run later.
            self.store_outcome(query, execution)
        self._running_queries = ()
        return self.build_result(execution, before)

    def resolve_key(self, query: Query) -> JobResult:
        """Return the stored result or error of the write with the query's idempotency key, without using SQLite.

        If the write has not run, it is recorded as abandoned, so that it never runs.
        """
        before, stored = self._entry_writer.tail, self.stored_result(query)
        if stored is not None:
            return stored
        abandoned = Execution(
            [], False, StatementError("the write was abandoned after its response was lost")
        )
        self.store_outcome(query, abandoned)
        return self.build_result(abandoned, before)

    def skip(self, error: Error | None = None) -> JobResult:
        """Return the `JobResult` of a query that is not run. `error` says why."""
        return self.build_result(Execution([], False, error), self._entry_writer.tail)

    def commit_group(self, queries: Sequence[Query], seconds: float) -> list[JobResult]:
        """Run queries in one transaction, which becomes one log entry. Raises as `Engine.execute_group` does.

        A query with a known or forgotten idempotency key gets its result as in `run`, and does not affect the others.
        """
        before, stored = self._entry_writer.tail, list(map(self.stored_result, queries))
        self._running_queries = [query for query, one in zip(queries, stored, strict=True) if one is None]
        try:
            with self.memory.track_usage(self.engine):
                executions = (
                    self.engine.execute_group(self._running_queries, seconds) if self._running_queries else []
                )
        finally:
            self._running_queries = ()
        position = self._entry_writer.tail
        new_results = iter([JobResult(one, position, one.wrote and position != before) for one in executions])
        return [one or next(new_results) for one in stored]

    def run_transaction_step(self, query: Query, refusal: Error | None = None) -> Execution:
        """Run one query inside a transaction that the calling job controls. Its idempotency key is ignored."""
        return self.memory.execute(self.engine, query, query.seconds, refusal)

    @contextlib.contextmanager
    def storing_outcomes(self, queries: Sequence[Query], outcomes: Sequence[Execution]) -> Generator[None]:
        """Make a commit within the block store each query's result or error under the query's idempotency key."""
        self._running_queries, self._outcomes_to_store = queries, outcomes
        try:
            yield
        finally:
            self._running_queries = self._outcomes_to_store = ()

    def store_outcome(self, query: Query, outcome: Execution) -> None:
        """Create a log entry with only the query's result or error, so that no other attempt at the query can run."""
        with self.storing_outcomes((query,), (outcome,)):
            self._deliver([self._entry_writer.empty(self._encode_outcomes([outcome]))])

    def build_result(self, execution: Execution, before: Bookmark) -> JobResult:
        """Wrap an execution in a `JobResult`. `before` was the newest log entry when the execution began."""
        position = self._entry_writer.tail
        return JobResult(execution, position, position != before)

    @property
    def tail(self) -> Bookmark:
        """The newest log entry, which may not be committed yet."""
        return self._entry_writer.tail

    def apply(self, write: Callable[[Engine], Execution]) -> JobResult:
        """Call `write` with the SQLite engine, within the memory budget, and return its result."""
        before = self._entry_writer.tail
        with self.memory.track_usage(self.engine):
            return self.build_result(write(self.engine), before)

    def replace(self, source: apsw.Connection) -> tuple[Bookmark, JobResult]:
        """Copy `source` over the database, as one log entry. Return the previous bookmark and the job's result."""
        before = self._entry_writer.tail
        self.engine.replace(source)
        position = self._entry_writer.tail
        return before, JobResult(Execution([], wrote=True), position, position != before)

    def snapshot(self) -> tuple[Snapshot, JobResult]:
        """Return a snapshot of the current state, and a result that has the snapshot's position."""
        first_page = self._wal_reader.first_page() or os.pread(self._descriptor, PAGE_SIZE, 0)
        result = JobResult(Execution([], False), self._entry_writer.tail, False)
        return self._snapshots.add(Snapshot(self.database, first_page, lambda: self._wal_reader.size)), result

    def wait_for_read_position(self, deadline: float) -> Bookmark:
        """Return a log position at or after the newest commit that any read connection has seen.

        Do not call this on the writer's thread.

        A reader can see a commit before it has become a log entry, so this waits for any commit in progress.
        """
        commits = self.engine.commits
        begun, pause = commits.begun, _FIRST_COMMIT_POLL_SECONDS
        while commits.ended < begun:
            if boottime() > deadline:
                raise Unreachable(
                    "the primary",
                    "the read timed out waiting for a concurrent write to be added to the log",
                )
            machine.here.sleep(pause)
            pause = min(2 * pause, _MAX_COMMIT_POLL_SECONDS)
        return self._entry_writer.last_entry_position

    @property
    def wal_bytes(self) -> int:
        """The size of the used part of the WAL, as of the last commit or checkpoint. Any thread may read it."""
        return self._wal_reader.size

    @property
    def wal_limit_bytes(self) -> int:
        """The WAL size at which writes pause. It is larger while an open snapshot keeps the WAL from restarting."""
        return limits.WAL_SNAPSHOT_BYTES if self._snapshots.any_open else limits.WAL_PAUSE_BYTES

    @property
    def lost_commit(self) -> bool:
        """Whether SQLite committed a transaction that did not become a log entry. No write may follow it."""
        return self.engine.lost_commit

    def log_membership_change(self, members: Members) -> None:
        """Create and deliver a log entry that changes the membership."""
        self._deliver([self._entry_writer.members(members)])

    def checkpoint(self, committed: Bookmark) -> int:
        """Copy the WAL into the database file if all of it is committed. Return the WAL's used size afterwards."""
        if committed.digest != self._entry_writer.tail.digest:
            return self._wal_reader.size
        self._generation.set_goal_position(committed)
        frames, copied = self.engine.checkpoint_passive()
        if frames != copied:
            return self._wal_reader.size
        self._generation.set_applied_position(committed, self._keys)
        self._wal_reader.on_checkpoint()
        return self._wal_reader.size

    def check(self, actor: str, region: str) -> FileCheck:
        """Check the integrity of the whole database file in one read transaction."""
        return check_file(self.engine, actor, region, self._entry_writer.tail)

    def release_memory(self) -> None:
        """Free the caches and descriptors that an idle database does not need."""
        self.engine.release_memory()
        self._wal_reader.release_memory()

    def close(self) -> None:
        """Close the file and its snapshots, without a checkpoint."""
        self._snapshots.close()
        self._wal_reader.close()
        self.engine.close()
        pages, self._descriptor = self._descriptor, -1
        if pages >= 0:
            os.close(pages)

    def stored_result(self, query: Query) -> JobResult | None:
        """Return the stored result for the query's idempotency key, or None if the query must run.

        If the key may have been forgotten, the result has the error `KeyForgotten`.
        """
        if not query.key:
            return None
        tail, stored, sequence = self._entry_writer.tail, self._keys.outcome(query.key), 0
        if stored is not None:
            return JobResult(decode_outcome(stored), tail, True)
        with contextlib.suppress(BookmarkError):
            since = Bookmark.parse(query.since)
            sequence = since.sequence if since.history == tail.history else 0
        if self._keys.may_have_evicted_since(sequence):
            return self.build_result(
                Execution([], False, KeyForgotten(f"the database with id {query.database}")), tail
            )
        return None

    def _encode_outcomes(self, executions: Sequence[Execution]) -> bytes:
        """Remember the running queries' results under their idempotency keys, and encode them for the next log entry.

        The entries of a script store no results.
        """
        notes = [
            query.key + encode_outcome(execution)
            for query, execution in zip(self._running_queries, executions, strict=bool(executions))
            if query.key and (execution.wrote or query.repeated)
        ]
        self._keys.remember(self._entry_writer.tail.sequence + 1, notes)
        return encode_outcomes(notes)

    def _log_commit(self, frames: int, executions: Sequence[Execution]) -> None:
        commit = self._wal_reader.commit(frames)
        pages, notes = commit.pages, self._encode_outcomes(self._outcomes_to_store or executions)
        chunks: list[NewChunk] = []
        chunk_bytes = 0
        for one in self._entry_writer.write(
            commit.page_size, commit.database_pages, pages, self._wal_reader.read, notes
        ):
            chunks.append(one)
            chunk_bytes += one.size
            if chunk_bytes >= limits.APPEND_BYTES:
                self._deliver(chunks)
                chunks, chunk_bytes = [], 0
        self._deliver(chunks)
