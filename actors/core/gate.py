"""Admits queries to a primary, and delays their responses until the data is committed (docs/internals/protocol.md).

Each response has a log position: the newest entry that its query may have seen. The gate holds the response until that
entry is committed. The response is replaced by an error if it times out or the primary stops first.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

import msgspec

from raylite.actors.core.history import LogHistory
from raylite.actors.core.leader import Leader
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import (
    Error,
    NoQuorum,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    Unavailable,
)
from raylite.protocol.quorum import majority

WaiterT = TypeVar("WaiterT")


class CommitWaitQueue(Generic[WaiterT]):
    """A queue of at most `bound` waiters, each waiting for a sequence number to be committed.

    Waiters are ordered by sequence number and then by arrival. Every waiter's number is above `committed_sequence`. A
    closed queue is empty.
    """

    def __init__(self, bound: int) -> None:
        self.max_waiters = bound
        self.committed_sequence = -1
        self.close_error: Error | None = None
        self._added_count = 0
        self._heap: list[tuple[int, int, WaiterT]] = []

    def __len__(self) -> int:
        return len(self._heap)

    def enqueue_unless_committed(self, sequence: int, waiter: WaiterT) -> bool:
        """Return True if the entry `sequence` is already committed. Otherwise queue `waiter` and return False.

        Raises the error that closed the queue, or `Overloaded` if the queue is full. The query has already run at this
        point, so admission must also count the queries that are still running.
        """
        if self.close_error is not None:
            raise self.close_error
        if sequence <= self.committed_sequence:
            return True
        if len(self._heap) >= self.max_waiters:
            raise Overloaded(
                f"the primary already has {self.max_waiters:,} responses that are waiting for a quorum of followers",
                self.max_waiters,
            )
        self._added_count += 1
        heapq.heappush(self._heap, (sequence, self._added_count, waiter))
        return False

    def release_committed_waiters(self, sequence: int) -> list[WaiterT]:
        """Record that the log is committed up to `sequence`. Remove and return the released waiters, in order."""
        self.committed_sequence = max(self.committed_sequence, sequence)
        released: list[WaiterT] = []
        while self._heap and self._heap[0][0] <= self.committed_sequence:
            released.append(heapq.heappop(self._heap)[2])
        return released

    def remove_matching_waiters(self, chosen: Callable[[WaiterT], bool]) -> list[WaiterT]:
        """Remove the waiters that match the predicate `chosen`, such as expired ones, and return them in order."""
        ordered = sorted(self._heap, key=lambda held: held[:2])
        dropped = [held[2] for held in ordered if chosen(held[2])]
        if dropped:
            # A sorted list is a heap.
            self._heap = [held for held in ordered if not chosen(held[2])]
        return dropped

    def close(self, error: Error) -> list[WaiterT]:
        """Close the queue and return all waiters in order.

        Later attempts to queue a waiter raise the `error` of the first call to this method.
        """
        if self.close_error is None:
            self.close_error = error
        return self.remove_matching_waiters(lambda _: True)


class SendQueryResponse(msgspec.Struct, frozen=True):
    """An effect: send a client its query's response, which waited for a commit or for the leader lease.

    Attributes:
        request_token: Identifies the client's request.
        bookmark: The newest log entry that the query may have seen.
        error: If set, it is sent instead of the response.
    """

    request_token: object
    bookmark: Bookmark
    error: Error | None


class ResponseAwaitingCommit(msgspec.Struct, frozen=True):
    """A query's response that is held back until the log entries that the query may have seen are committed.

    Attributes:
        required_commit_position: The newest entry that the query may have seen.
        is_write: Whether the query created a log entry.
        deadline: When the response times out.
        commit_wait_started_at: If set, the response also times out CONFIRM_SECONDS after this time or after the
            followers last made progress, whichever is later.
    """

    request_token: object
    required_commit_position: Bookmark
    is_write: bool
    deadline: float
    commit_wait_started_at: float | None = None


class QueryGate:
    """Admits queries to a primary, and holds each response until the data that it reflects is committed.

    After `stop_and_fail_responses`, it releases only errors. `responses_awaiting_lease` holds responses that are
    committed but wait for the lease. The quorum check is cached until `_next_quorum_check_at`.
    """

    def __init__(self, database_name: str, leader: Leader, history: LogHistory) -> None:
        self.database_name = database_name
        self._leader = leader
        self._log_history = history
        # The read queue and the write queue hold WAITING_QUERIES each.
        self._max_admitted = 2 * limits.WAITING_QUERIES
        # Steps of open transactions may exceed the limit. The gate has a slot for every admitted query, because a
        # query that has already run can no longer be rejected.
        self._commit_waiters: CommitWaitQueue[ResponseAwaitingCommit] = CommitWaitQueue(
            self._max_admitted + limits.WAITING_QUERIES
        )
        self.responses_awaiting_lease: list[ResponseAwaitingCommit] = []
        self._admitted_query_count = 0
        self._next_quorum_check_at = -math.inf
        self._responsive_count = 0
        self._is_stopped = False

    @property
    def has_unreleased_responses(self) -> bool:
        """Whether a response waits for a commit or for the lease."""
        return bool(self.responses_awaiting_lease or self._commit_waiters)

    # Admission

    def admit(self, bookmark: Bookmark | None, now: float, *, in_transaction: bool = False) -> None:
        """Admit a query or raise. Call `release_query_slot` once for each admitted query.

        Args:
            bookmark: The state that the query must see, if any.
            now: The current time.
            in_transaction: The query continues an open transaction. It may use reserved capacity, because the queries
                that fill the limit may be waiting for that transaction to end.

        Raises:
            NotPrimary: This primary has stopped or may have been replaced.
            NoQuorum: Too few followers respond.
            Overloaded: Too many queries are in flight.
            BookmarkError: The bookmark is not in this database's history.
            StorageFull: The followers cannot store the pending entries, so even a read could not be answered.
        """
        if self._is_stopped:
            raise self._not_primary_error()
        if now >= self._next_quorum_check_at or self._leader.has_follower_low_on_space:
            self._check_quorum(now)
        limit = self._commit_waiters.max_waiters if in_transaction else self._max_admitted
        if self._admitted_query_count >= limit:
            raise Overloaded(
                f"database {self.database_name!r} has reached its limit of {limit:,} queries in flight", limit
            )
        if bookmark is not None:
            self._check_bookmark(bookmark, now)
        self._admitted_query_count += 1

    def release_query_slot(self) -> None:
        """Stop counting an admitted query towards the in-flight limit, because it was answered or abandoned."""
        self._admitted_query_count -= 1

    def _check_quorum(self, now: float) -> None:
        """Raise `NoQuorum` if too few followers respond, or `StorageFull` if too few can store pending entries."""
        voters = self._leader.voters
        self._next_quorum_check_at = now
        if not voters.has_responsive_quorum(now):
            self._responsive_count = voters.responsive_member_count(now)
            raise self._no_quorum_error()
        if self._leader.commit_index.uncommitted_chunk_count and not voters.has_quorum_accepting_appends(now):
            raise self._storage_full_error()
        self._next_quorum_check_at = now + limits.QUORUM_CHECK_CACHE_SECONDS

    def write_rejection_error(self, now: float) -> StorageFull | None:
        """Return the error that rejects new writes if too few followers have disk space, and otherwise None.

        Reads may still run.
        """
        return (
            self._storage_full_error()
            if self._leader.has_follower_low_on_space
            and not self._leader.voters.has_quorum_with_disk_space(now)
            else None
        )

    def _check_bookmark(self, bookmark: Bookmark, now: float) -> None:
        """Raise `BookmarkError` if a client's bookmark is not in this primary's log.

        A bookmark of a higher epoch indicates a newer primary, and raises `NotPrimary` unless the lease is still valid.
        """
        self._log_history.check_same_database(bookmark)
        if bookmark.epoch > self._leader.epoch and not self._leader.holds_lease(now):
            raise self._not_primary_error()
        self._log_history.check_bookmark(bookmark)

    # Releasing responses

    def on_query_finished(self, waiting: ResponseAwaitingCommit, now: float) -> list[SendQueryResponse]:
        """Hold the response of a finished query until every log entry that it may have seen is committed.

        Return the effect that sends the response if it need not wait, and otherwise an empty list.
        """
        if self._is_stopped:
            return [self._error_response(waiting)]
        if waiting.required_commit_position.sequence <= self._leader.commit_position.sequence:
            return self._release_responses([waiting], now)
        self._commit_waiters.enqueue_unless_committed(waiting.required_commit_position.sequence, waiting)
        return []

    def on_committed(self, position: Bookmark, now: float) -> list[SendQueryResponse]:
        """Release the responses that were waiting for the log to be committed up to `position`."""
        return self._release_responses(self._commit_waiters.release_committed_waiters(position.sequence), now)

    def release_reads_if_lease_valid(self, now: float) -> list[SendQueryResponse]:
        """Release the read responses that were waiting for the leader lease, if that lease is valid again."""
        waiting = self.responses_awaiting_lease
        self.responses_awaiting_lease = []
        return self._release_responses(waiting, now)

    def tick(self, now: float) -> list[SendQueryResponse]:
        """Have the next query check the quorum, and return errors for the held responses that have timed out."""
        self._next_quorum_check_at = now
        if not self.has_unreleased_responses:
            return []
        late = [
            *self._commit_waiters.remove_matching_waiters(lambda one: self._has_response_timed_out(one, now))
        ]
        late += [one for one in self.responses_awaiting_lease if self._has_response_timed_out(one, now)]
        self.responses_awaiting_lease = [
            one for one in self.responses_awaiting_lease if not self._has_response_timed_out(one, now)
        ]
        if late:
            self._responsive_count = self._leader.voters.responsive_member_count(now)
        return [self._error_response(one) for one in late]

    def stop_and_fail_responses(self) -> list[SendQueryResponse]:
        """Fail all held responses: writes with `OutcomeUnknown`, reads with `NotPrimary`."""
        self._is_stopped = True
        waiting = [*self._commit_waiters.close(self._not_primary_error()), *self.responses_awaiting_lease]
        self.responses_awaiting_lease = []
        return [self._error_response(one) for one in waiting]

    def _release_responses(
        self, waiting: Sequence[ResponseAwaitingCommit], now: float
    ) -> list[SendQueryResponse]:
        """Return the effects that send clients these held responses, whose log entries are now committed.

        A read's response also needs a valid lease, whereas a write's commit proves leadership.
        """
        reads = [one for one in waiting if not one.is_write]
        if reads and not self._leader.holds_lease(now):
            self.responses_awaiting_lease += reads
            waiting = [one for one in waiting if one.is_write]
        return [SendQueryResponse(one.request_token, one.required_commit_position, None) for one in waiting]

    def _has_response_timed_out(self, waiting: ResponseAwaitingCommit, now: float) -> bool:
        if waiting.deadline <= now or waiting.commit_wait_started_at is None:
            return waiting.deadline <= now
        return (
            now - max(waiting.commit_wait_started_at, self._leader.commit_index.quorum_ack_advanced_at)
            >= limits.CONFIRM_SECONDS
        )

    # Errors

    def _error_response(self, waiting: ResponseAwaitingCommit) -> SendQueryResponse:
        error = self._outcome_unknown_error() if waiting.is_write else self._unavailable_error()
        return SendQueryResponse(waiting.request_token, waiting.required_commit_position, error)

    def _outcome_unknown_error(self) -> OutcomeUnknown:
        if self._is_stopped:
            return OutcomeUnknown(
                self.database_name,
                "the database's primary stopped or was replaced before a quorum confirmed the write",
            )
        low = ", ".join(self._leader.voters.followers_low_on_space)
        full = f" (no disk space left on {low})" if low else ""
        return OutcomeUnknown(
            self.database_name,
            f"too few of the database's durability followers confirmed the write in time{full}",
        )

    def _unavailable_error(self) -> Unavailable | StorageFull:
        if self._is_stopped:
            return self._not_primary_error()
        return (
            self._storage_full_error()
            if self._leader.voters.followers_low_on_space
            else self._no_quorum_error()
        )

    def _not_primary_error(self) -> NotPrimary:
        return NotPrimary(self.database_name, self._leader.epoch)

    def _no_quorum_error(self) -> NoQuorum:
        return NoQuorum(
            self.database_name, self._responsive_count, majority(len(self._leader.members.current))
        )

    def _storage_full_error(self) -> StorageFull:
        names = ", ".join(self._leader.voters.followers_low_on_space)
        return StorageFull(
            f"the durability followers of database {self.database_name!r}", f"no disk space left on {names}"
        )
