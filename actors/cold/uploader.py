"""Uploads a database's committed log to cold storage as segments, and reports how far the log is archived."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Protocol, TypeVar

import msgspec

from raylite.actors.cold.access import describe_error_for_status
from raylite.actors.cold.archive import Archive, ArchiveState
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.segment import EncodedSegment, encode_segment
from raylite.actors.cold.upload_schedule import (
    ReadArchiveStateAction,
    UploadSchedule,
    UploadSegmentAction,
    UploadState,
)
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, Error, Unreachable
from raylite.protocol.errors.unavailable import cold_storage_name
from raylite.protocol.limits import MAX_UPLOAD_ATTEMPTS_WITH_LOG_GAP
from raylite.protocol.replication.chunk import decode_header, parse_chunks_metadata
from raylite.runtime.platform.tasks import wait_for_event

ResultT = TypeVar("ResultT")
_UPLOAD_ERROR_PREFIX = "uploads to cold storage are failing: "
_ARCHIVE_STATE_TTL_SECONDS = 1.0
"""How long an inspection of the archive stays valid for a flush, or while this system may have been replaced."""


class CommittedLogSource(Protocol):
    """The committed log of a database, from which the uploader reads entries until they are archived."""

    async def read(self, after: Bookmark, limit: int) -> list[bytes]:
        """Return up to about `limit` bytes of the log chunks that follow `after`, or an empty list at the end.

        Only committed log chunks are returned. Raises `Corrupt` if `after` is not in this log.
        """

    def estimate_bytes_after(self, after: Bookmark) -> int:
        """Estimate the size of the committed log that follows `after`. Return 0 if it is unknown."""

    def newest_position(self) -> Bookmark:
        """Return the position of the newest committed entry."""

    async def contains_position(self, position: Bookmark) -> bool:
        """Return whether the entry at `position` is in this log rather than in one that has diverged from it.

        The check is only as exact as the metadata that is still kept for that entry.
        """


class UploadEnvironment(Protocol):
    """The clock, randomness and threads that an uploader uses."""

    def now(self) -> float:
        """Return the time in seconds on a monotonic clock."""

    def random_fraction(self) -> float:
        """Return a random number from 0 to 1."""

    async def run_in_thread(self, job: Callable[[], ResultT]) -> ResultT:
        """Run a blocking job off the event loop, and return its result or raise its error."""


class ArchiveWatcher(Protocol):
    """Receives an uploader's notifications about the archive, to decide when snapshots or retention are due."""

    def on_archive_state_read(self, archive_state: ArchiveState | None) -> None:
        """Receive the result of a full inspection of the archive."""

    def on_segment_added(self, name: SegmentName, size_bytes: int) -> None:
        """Record that a log segment was uploaded."""


class UploadProgress(msgspec.Struct, frozen=True, gc=False):
    """Where the archived log ends, that entry's timestamp, and the time of the last look for other uploaders."""

    position: Bookmark
    timestamp_us: int
    inspected_at: float


class Uploader:
    """Uploads one database's committed log from `source` to cold storage. Runs on an event loop.

    It calls `on_archived` with the newest archived entry as the uploads progress, in log order. Each attempt holds one
    of the `slots`, which the uploaders of a process share, so that a database reads its log only when it can upload it.

    An upload is one PUT. A deposed primary needs no fence, because it uploads only committed entries, and a recovery
    continues in a higher epoch than any that it abandons. The uploader lists the archive first if `owns_store` is in
    doubt, for a flush, after a failure, and after `FOREIGN_UPLOAD_CHECK_SECONDS` without an inspection.

    Attributes:
        source_log_gap_event: Set once `source` has lacked the next entries to upload several times in
            a row. One failure is not enough, because the followers with them may be briefly unreachable.
        conflicting_archived_position: The archive's newest entry, if it is not in the source's history. See
            `archive_matches_own_log`.
    """

    def __init__(
        self,
        archive: Archive,
        source: CommittedLogSource,
        environment: UploadEnvironment,
        on_archived: Callable[[Bookmark], None],
        interval_seconds: float = limits.COLD_SEGMENT_SECONDS,
        owns_store: Callable[[], bool] = lambda: False,
        slots: asyncio.Semaphore | None = None,
    ) -> None:
        self._slots = slots or asyncio.Semaphore()
        self.schedule = UploadSchedule(interval_seconds=interval_seconds)
        self._owns_store = owns_store
        self.source_log_gap_event = asyncio.Event()
        self._archive = archive
        self._committed_log = source
        self._environment = environment
        self._on_archived = on_archived
        self.conflicting_archived_position: Bookmark | None = None
        self.archive_watcher: ArchiveWatcher | None = None
        self._inspected_at = -math.inf
        self._wake_event = asyncio.Event()
        self._attempt_ended = asyncio.Event()
        self._archived_timestamp_us = self._log_read_failures = self._upload_count = 0

    def on_bytes_committed(self, size: int) -> None:
        """Record that another `size` bytes of log chunks are committed.

        This is cheap enough for every commit.
        """
        before = self.schedule.next_attempt_at()
        self.schedule.on_bytes_committed(size, self._environment.now())
        if self.schedule.next_attempt_at() != before:
            self._wake_event.set()

    @property
    def last_archived_timestamp_us(self) -> int:
        """The timestamp of the newest archived log chunk in Unix microseconds, or 0 while that is unknown."""
        return self._archived_timestamp_us

    def progress(self) -> UploadProgress | None:
        """Return what `continue_from` needs, or None unless the whole committed log is archived without a problem."""
        position = self._committed_log.newest_position()
        if self.schedule.archived_position != position or self.state().failure_reason:
            return None
        return UploadProgress(position, self._archived_timestamp_us, self._inspected_at)

    def continue_from(self, progress: UploadProgress) -> None:
        """Continue the uploads of the same primary after it has slept, without inspecting the archive."""
        self._archived_timestamp_us, self._inspected_at = progress.timestamp_us, progress.inspected_at
        self.schedule.on_archive_state_read(progress.position, progress.position, 0, self._environment.now())

    def state(self) -> UploadState:
        """Return the status of the uploads, including any conflict with the archive's history."""
        state = self.schedule.state()
        if self.conflicting_archived_position is None:
            return state
        problem = (
            f"cold storage holds log entry {self.conflicting_archived_position}, "
            "which is not in this database's history. "
            "Either a clone of this system uses the same cold storage, or disks were restored from a "
            "snapshot and lost data. Uploads and the deletion of expired history are stopped. If this "
            "system is a clone, give it its own cold storage. If it is the original, stop any clone "
            "and run `raylite resolve NAME --take-cold-storage` on a cluster node"
        )
        return msgspec.structs.replace(state, failure_reason=problem)

    async def archive_matches_own_log(
        self, archive_state: ArchiveState | None, *, is_empty: bool = False
    ) -> bool:
        """Return whether the archive's newest entry, if it has any, is in this primary's log.

        Call this before adding to the archive or deleting from it, and do neither if the result is False. The
        entry is then recorded in `conflicting_archived_position`. `is_empty` saves the listing of the segments.
        """
        ends = [archive_state.newest_restore_point.bookmark] if archive_state else []
        if not is_empty and (archive_state is None or archive_state.first_segment_after_gap):
            segments = await self._environment.run_in_thread(self._archive.list_segments)
            ends += [name.last_position for name, _ in segments if name.ends_with_complete_entry]
        newest = max(ends, default=None)
        self.conflicting_archived_position = (
            None if newest is None or await self._committed_log.contains_position(newest) else newest
        )
        is_own = self.conflicting_archived_position is None
        self._inspected_at = self._environment.now() if is_own else -math.inf
        return is_own

    def resume(self) -> None:
        """Forget any conflict between the archive and this database's log, and retry uploads at once.

        Call this after uploading a snapshot of this database that is newer than all else in the archive.
        """
        self.conflicting_archived_position = None
        self.schedule.force_rereading_archive_state()
        self._wake_event.set()

    async def run(self) -> None:
        """Run uploads as they become due, until cancelled.

        An error of the store is reported in the status.
        """
        while True:
            self._wake_event.clear()
            await self.attempt_upload_if_due()
            at = self.schedule.next_attempt_at()
            seconds = None if at is None else max(0.0, at - self._environment.now())
            await wait_for_event(self._wake_event, seconds)

    async def flush(self, position: Bookmark, seconds: float, *, inspects: bool = True) -> None:
        """Wait until the log is in cold storage up to the committed entry `position`.

        Another task must be executing `run`. Raises `Unreachable` after `seconds` without an upload, quoting any
        failure, or at once if the archive has an entry that is not in this database's log. Without `inspects`, the
        upload is an ordinary one that comes early, and looks for such an entry only if that is due.
        """
        end = self._environment.now() + seconds
        uploads = self._upload_count
        while not self.schedule.is_archived(position):
            if uploads != self._upload_count:
                end = self._environment.now() + seconds
                uploads = self._upload_count
            left = end - self._environment.now()
            if left <= 0 or self.conflicting_archived_position is not None:
                what = cold_storage_name(self._archive.store.path_or_url)
                cause = (
                    self.state().failure_reason.removeprefix(_UPLOAD_ERROR_PREFIX).removeprefix(f"{what}: ")
                )
                problem = "the latest writes have not been uploaded yet" + (f" ({cause})" if cause else "")
                advice = (
                    ""
                    if self.conflicting_archived_position is None
                    else "A retry fails until the conflict is resolved."
                )
                raise Unreachable(what, problem, advice)
            if inspects:
                self.schedule.expedite_upload(position)
            else:
                self.schedule.skip_interval()
            self._wake_event.set()
            self._attempt_ended.clear()
            await wait_for_event(self._attempt_ended, left)

    async def attempt_upload_if_due(self) -> None:
        """Upload one log segment, or find out where the archived log ends, if the schedule says that either is due."""
        action = self.schedule.begin_due_upload_action(self._environment.now())
        if action is None:
            return
        problem = "an upload to cold storage was interrupted"
        try:
            async with self._slots:
                problem = await self._read_archive_state_or_upload_segment(action)
        finally:
            if problem:
                self.schedule.on_attempt_failed(
                    problem, self._environment.now(), self._environment.random_fraction()
                )
            self._archive.segment_reader.clear_cache()  # an idle database must not keep segments in memory
            self._attempt_ended.set()

    async def _read_archive_state_or_upload_segment(
        self, action: ReadArchiveStateAction | UploadSegmentAction
    ) -> str:
        """Inspect the archive or upload a segment. Return a description of the failure, or "" on success."""
        try:
            if isinstance(action, UploadSegmentAction) and not self._committed_log.estimate_bytes_after(
                action.after_position
            ):
                # a flush uploaded these bytes before they were counted
                self.schedule.on_segment_uploaded(action.after_position, None, 0, drained=True)
                return ""
            if isinstance(action, ReadArchiveStateAction) or await self._has_other_uploader(
                action.after_position
            ):
                archive_state = await self._environment.run_in_thread(self._archive.read_state)
                if not await self.archive_matches_own_log(
                    archive_state, is_empty=self._archive.was_found_empty
                ):
                    return self.state().failure_reason
                if isinstance(action, ReadArchiveStateAction):
                    await self._record_archived_log_end(archive_state)
                    return ""
            await self._upload_segment(action)
        except Error as error:
            is_unarchived = self.schedule.archived_position is None
            return f"{_UPLOAD_ERROR_PREFIX}{describe_error_for_status(error) if is_unarchived else error.summary}"
        return ""

    async def _has_other_uploader(self, end: Bookmark) -> bool:
        """Look for another uploader's segment that reaches `end`, where our last upload ended, if a look is due."""
        now = self._environment.now()
        valid_seconds = (
            limits.FOREIGN_UPLOAD_CHECK_SECONDS
            if self._owns_store() and not self.schedule.is_flushing
            else _ARCHIVE_STATE_TTL_SECONDS
        )
        if now - self._inspected_at < valid_seconds:
            return False
        listed = await self._environment.run_in_thread(partial(self._archive.list_segments, end))
        self._inspected_at = now
        return self.conflicting_archived_position is not None or any(
            name.end_position_sort_key >= (end.epoch, end.sequence, True) and name.last_position != end
            for name, _ in listed
        )

    async def _record_archived_log_end(self, found: ArchiveState | None) -> None:
        archived, end = await self._environment.run_in_thread(partial(self._find_archived_log_end, found))
        self.schedule.on_archive_state_read(
            archived, end, self._committed_log.estimate_bytes_after(archived), self._environment.now()
        )
        self._inspected_at = self._environment.now()
        self._on_archived(archived)
        if self.archive_watcher is not None:
            self.archive_watcher.on_archive_state_read(found)

    def _find_archived_log_end(self, archive_state: ArchiveState | None) -> tuple[Bookmark, Bookmark]:
        """Return the positions of the last complete entry and of the last log chunk in cold storage.

        They differ if a large entry is partly uploaded. If the archive is empty, the snapshot of the empty
        database is uploaded first.
        """
        if archive_state is not None:
            self._archived_timestamp_us = archive_state.last_timestamp_us
            # The segment's uploader may have died before it was durable.
            if archive_state.segment_chain.ranges:
                self._archive.store.ensure_object_durable(str(archive_state.segment_chain.ranges[-1].segment))
            return archive_state.newest_restore_point.bookmark, archive_state.segment_chain.end_position
        # A fork has a snapshot before it has a log, so a database with an empty archive is not a fork.
        start = self._archive.upload_empty_database_snapshot().snapshot_state.bookmark
        return start, start

    async def _upload_segment(self, action: UploadSegmentAction) -> None:
        try:
            try:
                found, drained = await self._read_log_chunks(action)
            except Corrupt:
                if self.schedule.archived_position in (None, action.after_position):
                    raise
                # The partly uploaded entry is not in the log, so continue from the last complete entry.
                action = msgspec.structs.replace(action, after_position=self.schedule.archived_position)
                found, drained = await self._read_log_chunks(action)
        except Corrupt:
            self._log_read_failures += 1
            if self._log_read_failures >= MAX_UPLOAD_ATTEMPTS_WITH_LOG_GAP:
                self.source_log_gap_event.set()
            raise
        self._log_read_failures = 0
        if not found:
            self.schedule.on_segment_uploaded(action.after_position, None, 0, drained=drained)
            return
        chunks, segment = await self._environment.run_in_thread(
            partial(self._append_to_archive, action.after_position, found)
        )
        index = segment.index
        self._upload_count += 1
        drained = drained and len(chunks) == len(found)
        self._archived_timestamp_us = index.log_chunks[-1].time_us
        complete = next((one.position for one in reversed(index.log_chunks) if one.is_last_in_entry), None)
        size = sum(map(len, chunks))
        self.schedule.on_segment_uploaded(index.log_chunks[-1].position, complete, size, drained=drained)
        if complete is not None:
            self._on_archived(complete)
        if self.archive_watcher is not None:
            self.archive_watcher.on_segment_added(segment.name, len(segment.data))

    def _append_to_archive(self, after: Bookmark, found: list[bytes]) -> tuple[list[bytes], EncodedSegment]:
        chunks = chunks_before_clock_regression(found, self._archived_timestamp_us)
        segment = encode_segment(self._archive.database_id, after, chunks)
        self._archive.put_segment(segment, reads_back=False)
        return chunks, segment

    async def _read_log_chunks(self, action: UploadSegmentAction) -> tuple[list[bytes], bool]:
        """Read the log chunks for the next segment. Return them, and whether they reach the commit position.

        That position is fixed when the call begins. Otherwise continuous writes would delay the upload of the
        chunks that are already read.
        """
        chunks: list[bytes] = []
        position = action.after_position
        size = 0
        end = self._committed_log.newest_position()
        while size < action.max_bytes:
            try:
                more = await self._committed_log.read(position, action.max_bytes - size)
            except Unreachable:
                if not chunks:
                    raise
                return chunks, False  # upload the log chunks that were read so far
            if not more:
                return chunks, True
            chunks += more
            size += sum(map(len, more))
            last, _ = decode_header(more[-1])
            if (last.entry_sequence, last.is_last_in_entry) >= (end.sequence, True):
                return chunks, True
            position = await self._environment.run_in_thread(partial(_last_chunk_position, position, more))
        return chunks, False


def chunks_before_clock_regression(chunks: list[bytes], last_us: int) -> list[bytes]:
    """Return the leading log chunks whose timestamps do not decrease, because timestamps in a segment never do.

    If the first chunk is older than `last_us`, the last archived timestamp, return only that chunk's entry.
    The segment's name then shows that the clock was set back.
    """
    headers = [decode_header(chunk)[0] for chunk in chunks]
    was_set_back = headers[0].unix_time_us < last_us
    for count, (one, following) in enumerate(pairwise(headers), 1):
        if following.unix_time_us < one.unix_time_us or (
            was_set_back and following.entry_sequence != headers[0].entry_sequence
        ):
            return chunks[:count]
    return chunks


def _last_chunk_position(after: Bookmark, chunks: list[bytes]) -> Bookmark:
    return parse_chunks_metadata(after, chunks)[-1].position
