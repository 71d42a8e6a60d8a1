"""One database's archive in cold storage: adds to it, inspects it, and plans restores from it.

An archive starts with a snapshot, either of the empty database or of a fork's parent. Log segments and later
snapshots follow. A listing alone is never trusted: a segment counts only if the log's running digest leads to
it.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

import msgspec

from raylite.actors.cold import names
from raylite.actors.cold.chain import LogRangeInSegment, SegmentChain, SegmentChainFinder
from raylite.actors.cold.listing import iterate_pages
from raylite.actors.cold.manifest import (
    AncestorLogRange,
    Manifest,
    empty_database_manifest,
    read_manifest,
    write_manifest,
)
from raylite.actors.cold.names import SegmentName, SnapshotName
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.segment import EncodedSegment, LogChunkIndexRecord, encode_segment
from raylite.actors.cold.segment_reader import SegmentReader
from raylite.actors.cold.snapshot import NOT_SCRUBBED, PageSource, ScrubResult, write_snapshot
from raylite.actors.cold.store import PAGE_OBJECTS, ObjectInfo, Store
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import BookmarkError, Corrupt
from raylite.protocol.limits import MIN_LOG_BYTES_BEFORE_SNAPSHOT

ListedSegment = tuple[SegmentName, ObjectInfo]
ListedSnapshot = tuple[SnapshotName, ObjectInfo]


class RestorePoint(msgspec.Struct, frozen=True):
    """A complete log entry to which a database can be restored, with its timestamp in microseconds since 1970."""

    bookmark: Bookmark
    time_us: int


class ArchiveState(msgspec.Struct, frozen=True):
    """The result of inspecting an archive, which can restore every entry from `manifest` up to `newest_restore_point`.

    Attributes:
        segment_chain: The log segments that follow the snapshot.
        log_bytes_after_snapshot: The size of the log segments that a restore reads in addition to the snapshot chunks.
        listed_segments: All segments from the snapshot on, including those that the chain does not use.
        problems: Descriptions of corrupt objects and of a gap.
        first_segment_after_gap: The name of the first segment after a missing part of the log, or "" if nothing is
            missing.
    """

    newest_restore_point: RestorePoint
    manifest: Manifest
    segment_chain: SegmentChain
    log_bytes_after_snapshot: int
    listed_segments: Sequence[ListedSegment]
    problems: tuple[str, ...] = ()
    first_segment_after_gap: str = ""

    def check_no_gap(self) -> None:
        """Raise `Corrupt` if part of the archived log is missing, so that the newest state cannot be restored."""
        if self.first_segment_after_gap:
            raise Corrupt(
                "cold storage",
                names.archive_folder(self.manifest.snapshot_state.database_id),
                f"log segments after bookmark {self.newest_restore_point.bookmark} are missing or corrupt "
                f"(the log continues in {self.first_segment_after_gap})",
                "Restore the segments from a backup if you have one. If the database's primary is running, it repairs "
                "cold storage in about an hour. Otherwise you can delete all segments after the gap, which "
                "loses their writes, and try again.",
            )

    @property
    def last_timestamp_us(self) -> int:
        """The timestamp of the last archived log chunk, in microseconds since 1970."""
        return (
            self.segment_chain.ranges[-1].segment.last_timestamp_us
            if self.segment_chain.ranges
            else self.newest_restore_point.time_us
        )

    def needs_snapshot(
        self, least_bytes: int = MIN_LOG_BYTES_BEFORE_SNAPSHOT, *, least_seconds: float = 0.0
    ) -> bool:
        """Return whether replaying the log after the last snapshot costs more than restoring a new snapshot would.

        It does if the log is larger than both that snapshot and `least_bytes`. A log can compress to almost nothing,
        so the number of its entries counts too, once they span `least_seconds`.
        """
        snapshot, newest = self.manifest.snapshot_state, self.newest_restore_point
        entries = newest.bookmark.sequence - snapshot.bookmark.sequence
        entries += sum(
            one.last_position.sequence - one.after_position.sequence
            for one in self.manifest.ancestor_log_ranges
        )
        return newest.bookmark != snapshot.bookmark and (
            self.log_bytes_after_snapshot > max(self.manifest.snapshot_chunk_bytes, least_bytes)
            or (
                entries > max(snapshot.page_count, limits.MIN_LOG_ENTRIES_BEFORE_SNAPSHOT)
                and abs(newest.time_us - snapshot.time_us) >= least_seconds * 1e6
            )
        )


class RestorePlan(msgspec.Struct, frozen=True):
    """The objects that restore a database to `target_position`: a snapshot, and the log segments that follow it."""

    target_position: Bookmark
    manifest: Manifest
    segment_chain: SegmentChain


class Archive:
    """One database's snapshots and log segments in cold storage.

    Use an instance from one thread at a time. Processes can share an archive.

    Attributes:
        was_found_empty: Whether the last `read_state` has found neither a snapshot nor a log segment.
    """

    def __init__(self, store: Store, database_id: str) -> None:
        """Open a database's archive. Raise `ParameterError` if the database id is not valid in an object name."""
        self.store = store
        self.database_id = database_id
        self.segment_reader = SegmentReader(store)
        self.was_found_empty = False
        names.archive_folder(database_id)

    # Writing

    def upload_empty_database_snapshot(self) -> Manifest:
        """Archive the empty snapshot with which every database except a fork starts.

        The call is idempotent.
        """
        return write_manifest(self.store, empty_database_manifest(self.database_id))

    def upload_segment(self, after: Bookmark, chunks: Sequence[bytes]) -> SegmentName:
        """Upload the committed log chunks that follow the archived position `after` as a segment, and read it back.

        Raises the store's errors, and `Corrupt` if the log chunks do not follow `after`.
        """
        segment = encode_segment(self.database_id, after, chunks)
        self.put_segment(segment, reads_back=True)
        return segment.name

    def put_segment(self, segment: EncodedSegment, *, reads_back: bool) -> None:
        """Store a segment. An existing object of its name is always verified, and is replaced if it is corrupt."""
        if self.store.put(str(segment.name), segment.data) and not reads_back:
            return
        try:
            if self.store.read(str(segment.name), 0, len(segment.data) + 1) != segment.data:
                self.segment_reader.verify(segment.name)  # another primary may have encoded it differently
        except Corrupt:
            self.store.delete(str(segment.name))
            self.store.put(str(segment.name), segment.data)
            self.segment_reader.verify(segment.name)

    def upload_snapshot(
        self, source: PageSource, corrupt: Collection[str] = (), scrubbed: ScrubResult = NOT_SCRUBBED
    ) -> Manifest:
        """Upload a snapshot of the database pages in `source`, and return its manifest.

        Unchanged chunks of the previous snapshot are reused, except for those named in `corrupt`. Raises
        `BookmarkError` unless the archived log reaches the snapshot's log position, because a snapshot that is
        ahead of the log would leave a gap before it.
        """
        newest = next(self._read_manifests(self.list_snapshots(), (), {}), None)
        goal = source.snapshot_state.bookmark
        if corrupt or not newest or not self.find_segment_chain(newest.snapshot_state.bookmark, goal):
            self.plan_restore(goal, corrupt)
        return write_snapshot(self.store, source, newest, corrupt, scrubbed)

    # Reading

    def list_snapshots(self) -> list[ListedSnapshot]:
        """List the database's snapshots, oldest first. Objects with invalid names are skipped."""
        return _parse_snapshots(self.store.list(names.snapshot_folder(self.database_id)))

    def list_segments(
        self, since: Bookmark | None = None, until: Bookmark | None = None
    ) -> list[ListedSegment]:
        """List the log segments that end at or after the entry `since`. Objects with invalid names are skipped.

        With `until`, the listing stops after the page that passes that entry.
        """
        after = names.segment_name_prefix(self.database_id, since) if since else ""
        found = list[ListedSegment]()
        for page in iterate_pages(self.store, names.log_folder(self.database_id), after):
            found += _parse_segments(page)
            if found and until and found[-1][0].end_position_sort_key[:2] > (until.epoch, until.sequence):
                break
        return found

    def search_segments(
        self, listed: Iterable[ListedSegment], excluded: Collection[str] = ()
    ) -> SegmentChainFinder:
        """Return a search for chains among listed segments, without the objects that `excluded` names."""
        sizes = {name: one.size_bytes for name, one in listed if one.name not in excluded}
        return SegmentChainFinder(sizes, self.segment_reader.read_index)

    def read_state(self) -> ArchiveState | None:
        """Find out how far the archive can restore the database. Return None if it has no snapshot yet.

        The last segment is verified in full, because the followers may still have its entries. Merges and restores
        verify the earlier ones. Corrupt objects are skipped
        and reported as problems. Raises `Corrupt` if there are snapshots but none is readable, so that
        corruption is never mistaken for an empty archive.
        """
        corrupt: dict[str, str] = {}
        while True:
            try:
                archive_state = self._read_state_and_verify_last_segment(corrupt)
                # A listing that runs during uploads can miss a segment, so only a second listing proves a
                # gap.
                return (
                    self._read_state_and_verify_last_segment(corrupt)
                    if archive_state and archive_state.first_segment_after_gap
                    else archive_state
                )
            except Corrupt as error:
                if error.where in corrupt or SegmentName.try_parse(error.where) is None:
                    raise
                corrupt[error.where] = error.summary

    def plan_restore(self, goal: Bookmark, without: Collection[str] = ()) -> RestorePlan:
        """Choose the snapshot and log segments from which to restore the database to the log entry `goal`.

        Objects named in `without` are not used. If `goal` cannot be reached, raise `Corrupt` if any object was
        excluded or any manifest is unreadable, and otherwise `BookmarkError`.
        """
        if goal.history != empty_log_bookmark(self.database_id).history:
            raise BookmarkError(str(goal), "belongs to another database", "Use a bookmark of this database.")
        problems: dict[str, str] = {}
        for manifest in self._read_manifests(self.list_snapshots(), without, problems, goal):
            if chain := self.find_segment_chain(manifest.snapshot_state.bookmark, goal, without):
                return RestorePlan(goal, manifest, chain)
        if problems or without:
            reason = "too few objects are intact to restore the database to this bookmark"
            if problems:
                reason += f" ({self._format_corruption_messages(problems)})"
            raise Corrupt("cold storage", f"history up to bookmark {goal}", reason)
        raise BookmarkError(
            str(goal),
            "is not in this database's history in cold storage",
            "`raylite time-travel info` shows the range that can be restored. For a remote system, add `--url`.",
        )

    def page_count_after(self, plan: RestorePlan) -> int:
        """Return the size in pages of the database that `plan` restores, from the newest log entry that wrote pages."""
        last = self.find_last_entry_with_pages(plan.segment_chain)
        return last.database_page_count if last else plan.manifest.snapshot_state.page_count

    def find_last_entry_with_pages(self, chain: SegmentChain) -> LogChunkIndexRecord | None:
        """Return the index record of the log chunk that completes the chain's last write of pages, or None."""
        ranges = chain.ranges[::-1]
        segments, read = [one.segment for one in ranges], self.segment_reader.read_index
        # The last segment normally tells, but each wake without a write adds one that has no pages.
        indexes = itertools.chain(
            map(read, segments[:1]), map_with_read_ahead(read, segments[1:], 8, retries=0)
        )
        for segment_range, index in zip(ranges, indexes, strict=True):
            first = index.count_chunks_up_to(segment_range.after_position)
            end = index.count_chunks_up_to(segment_range.last_position)
            for indexed in reversed(index.log_chunks[first:end]):
                if indexed.is_last_in_entry and indexed.database_page_count:
                    return indexed
        return None

    def find_last_complete_entry(
        self, ranges: Sequence[LogRangeInSegment], until_us: int | None = None
    ) -> LogChunkIndexRecord | None:
        """Return the index record of the last log chunk in `ranges` that completes a log entry, or None.

        Entries with a timestamp after `until_us`, in microseconds since 1970, are ignored.
        """
        for segment_range in reversed(ranges):
            index = self.segment_reader.read_index(segment_range.segment)
            first = index.count_chunks_up_to(segment_range.after_position)
            end = index.count_chunks_up_to(segment_range.last_position)
            for indexed in reversed(index.log_chunks[first:end]):
                if indexed.is_last_in_entry and (until_us is None or indexed.time_us <= until_us):
                    return indexed
        return None

    def _read_state_and_verify_last_segment(self, corrupt: dict[str, str]) -> ArchiveState | None:
        archive_state = self._find_newest_restorable_state(corrupt)
        if archive_state and archive_state.segment_chain.ranges:
            self.segment_reader.verify(archive_state.segment_chain.ranges[-1].segment)
        return archive_state

    def _find_newest_restorable_state(self, corrupt: dict[str, str]) -> ArchiveState | None:
        """Return the archive's state, starting from the snapshot whose following log extends furthest without a gap.

        That is normally the newest snapshot.
        """
        best: ArchiveState | None = None
        problems = dict(corrupt)
        end_position_sort_key = (0, 0, False)
        snapshots, list_segments_since = self._list_snapshots_and_log()
        for manifest in self._read_manifests(snapshots, corrupt, problems):
            listed = list_segments_since(manifest.snapshot_state.bookmark)
            segments = self.search_segments(listed, corrupt)
            chain = segments.find_longest_chain(manifest.snapshot_state.bookmark)
            problems.update({str(name): text for name, text in segments.corrupt_segments.items()})
            end_position_sort_key = max(
                [end_position_sort_key, *(one.end_position_sort_key for one, _ in listed)]
            )
            if best is None or chain.end_position_sort_key > best.segment_chain.end_position_sort_key:
                best = self._build_archive_state(manifest, chain, listed)
            if best.segment_chain.end_position_sort_key >= end_position_sort_key:
                return msgspec.structs.replace(best, problems=tuple(problems.values()))
        if best is None:
            if problems:
                reason = f"none of the database's snapshots can be used ({self._format_corruption_messages(problems)})"
                raise Corrupt("cold storage", names.archive_folder(self.database_id), reason)
            return None
        problem = f"the log in cold storage has a gap after {best.segment_chain.end_position}"
        after_gap = [
            name
            for name, _ in self.list_segments()
            if name.end_position_sort_key > best.segment_chain.end_position_sort_key
        ]
        return msgspec.structs.replace(
            best,
            problems=(*problems.values(), problem),
            first_segment_after_gap=min(map(str, after_gap), default="the end of the log"),
        )

    def _list_snapshots_and_log(
        self,
    ) -> tuple[list[ListedSnapshot], Callable[[Bookmark], list[ListedSegment]]]:
        """Return the results of `list_snapshots` and `list_segments`, from one request if they fit into one page."""
        folder = names.archive_folder(self.database_id)
        # The chunks and the pins sort before the log, and the snapshots after it.
        page = self.store.list(folder, f"{folder}/l", one_page=True)
        self.was_found_empty = not page
        if len(page) >= PAGE_OBJECTS:
            return self.list_snapshots(), self.list_segments

        def list_segments(since: Bookmark) -> list[ListedSegment]:
            after = names.segment_name_prefix(self.database_id, since)
            return _parse_segments(one for one in page if one.name > after)

        return _parse_snapshots(one for one in page if names.is_manifest(one.name)), list_segments

    def _format_corruption_messages(self, problems: dict[str, str]) -> str:
        """Join descriptions of corrupt objects into one message, with names relative to the database's folder."""
        folder = f"{names.archive_folder(self.database_id)}/"
        return "; ".join(
            strip_corruption_message_prefix(problem).removeprefix(folder) for problem in problems.values()
        )

    def _build_archive_state(
        self, manifest: Manifest, chain: SegmentChain, listed: list[ListedSegment]
    ) -> ArchiveState:
        name = chain.ranges[-1].segment if chain.ranges else None
        if name and name.ends_with_complete_entry and name.last_position == chain.end_position:
            # This saves a request. `read_state` then verifies the whole segment against its name.
            newest = RestorePoint(name.last_position, name.last_timestamp_us)
        elif last := self.find_last_complete_entry(chain.ranges):
            newest = RestorePoint(last.position, last.time_us)
        else:
            newest = RestorePoint(manifest.snapshot_state.bookmark, manifest.snapshot_state.time_us)
        size = sum(one.segment_bytes for one in chain.ranges)
        return ArchiveState(newest, manifest, chain, size + manifest.fork_ancestor_log_bytes, listed)

    def _read_manifests(
        self,
        snapshots: Sequence[ListedSnapshot],
        excluded: Collection[str],
        problems: dict[str, str],
        until: Bookmark | None = None,
    ) -> Iterator[Manifest]:
        """Yield the readable snapshot manifests at or before the log entry `until`, newest first.

        A manifest that lists an object named in `excluded` is skipped. The errors of unreadable manifests are
        added to `problems`, by object name.
        """
        for name, _ in reversed(snapshots):
            if until and name.end_position_sort_key > (until.epoch, until.sequence, True):
                continue
            try:
                manifest = read_manifest(self.store, name)
            except Corrupt as error:
                problems[str(name)] = error.summary
                continue
            if manifest.required_object_names.isdisjoint(excluded):
                yield manifest

    def find_segment_chain(
        self, start: Bookmark, goal: Bookmark, excluded: Collection[str] = ()
    ) -> SegmentChain | None:
        """Return consecutive log segments from the entry `start` to `goal`, or None if the archive has none.

        `start` is a complete entry. Segments named in `excluded` are not used.
        """
        listed = [] if start == goal else self.list_segments(start, goal)
        chain = self.search_segments(listed, excluded).find_chain_to(start, goal)
        if chain is None and len(listed) >= PAGE_OBJECTS:  # an abandoned history can sort before the segment
            chain = self.search_segments(self.list_segments(start), excluded).find_chain_to(start, goal)
        if chain is None or not chain.ranges:
            return chain if start == goal else None
        last = self.find_last_complete_entry(chain.ranges[-1:])
        return chain if last and last.position == goal else None

    def find_inherited_ranges(self, tail: AncestorLogRange) -> Sequence[LogRangeInSegment]:
        """Return the parts of an ancestor's log segments that hold a range of log that this fork inherits.

        The manifest names the segments as they were. They may have been merged since, or a backup may have others.
        """
        named = [*map(SegmentName.parse, tail.segment_names)]
        if not named:
            return ()
        listed = Archive(self.store, named[0].database_id).list_segments(
            tail.after_position, tail.last_position
        )
        if chain := self.search_segments(listed).find_chain_to(tail.after_position, tail.last_position):
            return chain.ranges
        positions = [tail.after_position, *(one.last_position for one in named[:-1]), tail.last_position]
        return [
            LogRangeInSegment(one, after, last, tail.size_bytes // len(named))
            for one, (after, last) in zip(named, itertools.pairwise(positions), strict=True)
        ]


def strip_corruption_message_prefix(summary: str) -> str:
    """Shorten the summary of a cold storage `Corrupt` error to "object: reason", for quoting in another error."""
    return re.sub(r"^corrupt data in cold storage \((.*?)\): ", r"\1: ", summary)


def _parse_segments(objects: Iterable[ObjectInfo]) -> list[ListedSegment]:
    return [(name, one) for one in objects if (name := SegmentName.try_parse(one.name))]


def _parse_snapshots(objects: Iterable[ObjectInfo]) -> list[ListedSnapshot]:
    return [(name, one) for one in objects if (name := _try_parse_snapshot_name(one.name))]


def _try_parse_snapshot_name(name: str) -> SnapshotName | None:
    try:
        return SnapshotName.parse(name)
    except Corrupt:
        return None
