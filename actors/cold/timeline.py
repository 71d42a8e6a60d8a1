"""Maps a timestamp to an archived log entry, and finds the range of entries that an archive can restore."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

import msgspec

from raylite.actors.cold.archive import Archive, ArchiveState, RestorePoint
from raylite.actors.cold.chain import SegmentChain
from raylite.actors.cold.names import SnapshotName
from raylite.actors.cold.recovery import read_epoch_start_sequences
from raylite.actors.core.history import LogHistory
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, ParameterError
from raylite.protocol.limits import MAX_FOLLOWER_CLOCK_SKEW_SECONDS


class RestorableRange(msgspec.Struct, frozen=True):
    """The oldest and the newest entry that an archive can restore.

    It can restore every entry between them too.
    """

    oldest_restore_point: RestorePoint
    newest_restore_point: RestorePoint


def restore_point_at_time(archive: Archive, time_us: int, now_us: int) -> RestorePoint:
    """Return the newest archived log entry whose timestamp is at or before `time_us`.

    If `time_us` is about `now_us`, return the newest archived entry even if its timestamp is in the future.
    Times are microseconds since 1970. Entries that are not yet uploaded are ignored.

    Raises:
        ParameterError: All retained entries are later than `time_us`, or a wrong clock gave future
            timestamps to entries that may have existed by then.
        Corrupt: The archive is empty, or has a gap before that time.
    """
    archive_state = _read_archive_state_or_raise(archive)
    newest = archive_state.newest_restore_point
    # A time this recent means that the caller meant the present, a moment ago.
    is_now = time_us >= now_us - MAX_FOLLOWER_CLOCK_SKEW_SECONDS * 1e6
    if time_us >= newest.time_us or (newest.time_us > now_us and is_now):
        archive_state.check_no_gap()
        return newest
    return _find_unambiguous_point(partial(_find_restore_point_by_time, archive), time_us, now_us, newest)


def restore_point_across_gaps(
    archive: Archive, time_us: int, now_us: int, last: RestorePoint
) -> RestorePoint:
    """Do as `restore_point_at_time` for a time before `last`, but also search the intact stretches before gaps.

    A backup has a gap where history expired between two runs. Only the epochs show that such a stretch belongs to this
    history, which is too weak for a running system that has taken its cold storage back from a clone.
    """
    return _find_unambiguous_point(partial(_find_across_gaps, archive, last.bookmark), time_us, now_us, last)


def _find_across_gaps(archive: Archive, end: Bookmark, time_us: int) -> RestorePoint:
    if found := _find_in_log_up_to(archive, end, time_us):
        return found
    state = _read_archive_state_or_raise(archive)
    history = LogHistory(state.newest_restore_point.bookmark, read_epoch_start_sequences(archive, state))
    for name, _ in reversed(archive.list_snapshots()):
        if name.time_us > time_us:
            continue
        chain = archive.search_segments(archive.list_segments(name.bookmark)).find_longest_chain(
            name.bookmark
        )
        found = _find_restore_point_in_chain(archive, name, chain, time_us)
        if found and history.contains(found.bookmark):
            if found.bookmark == chain.end_position and found.time_us < time_us:
                raise ParameterError(
                    f"the requested time {_format_time(time_us)} lies in a gap of the history",
                    f"The last state before the gap is from {_format_time(found.time_us)}, "
                    f"and has the bookmark {found.bookmark}.",
                )
            return found
    raise _too_early_error(archive, time_us)


def _find_unambiguous_point(
    find: Callable[[int], RestorePoint], time_us: int, now_us: int, newest: RestorePoint
) -> RestorePoint:
    found = find(time_us)
    if newest.time_us > now_us and found == find(now_us):
        raise ParameterError(
            f"the state at {_format_time(time_us)} cannot be determined, because a wrong clock gave the log "
            f"entries after {found.bookmark} timestamps in the future",
            "Use a bookmark instead of a timestamp.",
        )
    return found


def _find_restore_point_by_time(archive: Archive, time_us: int) -> RestorePoint:
    end = _read_archive_state_or_raise(archive).newest_restore_point.bookmark
    if found := _find_in_log_up_to(archive, end, time_us):
        return found
    raise _too_early_error(archive, time_us)


def _find_in_log_up_to(archive: Archive, end: Bookmark, time_us: int) -> RestorePoint | None:
    for name, _ in reversed(archive.list_snapshots()):
        chain = _find_chain_from_snapshot(archive, name, end) if name.time_us <= time_us else None
        if chain and (found := _find_restore_point_in_chain(archive, name, chain, time_us)):
            return found
    return None


def _too_early_error(archive: Archive, time_us: int) -> ParameterError:
    oldest = restorable_range(archive).oldest_restore_point
    return ParameterError(
        f"the requested time {_format_time(time_us)} is before the earliest restore point "
        f"({_format_time(oldest.time_us)})",
        "Choose a later time.",
    )


def restorable_range(archive: Archive) -> RestorableRange:
    """Return the range of entries that the archive can restore. Raise `Corrupt` if the archive is empty."""
    archive_state = _read_archive_state_or_raise(archive)
    for name, _ in archive.list_snapshots():
        chain = _find_chain_from_snapshot(archive, name, archive_state.newest_restore_point.bookmark)
        if chain is not None:
            return RestorableRange(
                _oldest_restore_point(archive, name, chain), archive_state.newest_restore_point
            )
    state = archive_state.manifest.snapshot_state
    return RestorableRange(RestorePoint(state.bookmark, state.time_us), archive_state.newest_restore_point)


def _read_archive_state_or_raise(archive: Archive) -> ArchiveState:
    archive_state = archive.read_state()
    if archive_state is None:
        raise Corrupt(
            "cold storage", f"database id {archive.database_id}", "no snapshot of this database was found"
        )
    return archive_state


def _find_chain_from_snapshot(archive: Archive, name: SnapshotName, end: Bookmark) -> SegmentChain | None:
    return archive.search_segments(archive.list_segments(name.bookmark)).find_chain_to(name.bookmark, end)


def _find_restore_point_in_chain(
    archive: Archive, name: SnapshotName, chain: SegmentChain, time_us: int
) -> RestorePoint | None:
    """Return the newest log entry at or before `time_us` in the snapshot `name` or the segments after it.

    Returns None for a time before the database's first entry, when the database did not exist. A clock that
    was set back makes timestamps decrease, but only between segments. The timestamps in the segments' names
    therefore show where to search. See `chunks_before_clock_regression`.
    """
    ended = [
        n
        for n, segment_range in enumerate(chain.ranges, 1)
        if segment_range.segment.last_timestamp_us <= time_us
    ]
    found = archive.find_last_complete_entry(chain.ranges[: ended[-1] + 1 if ended else 1], time_us)
    if found:
        return RestorePoint(found.position, found.time_us)
    return RestorePoint(name.bookmark, name.time_us) if name.bookmark.sequence else None


def _oldest_restore_point(archive: Archive, name: SnapshotName, chain: SegmentChain) -> RestorePoint:
    """Return the oldest log entry that can be restored from the snapshot `name` and the segments after it.

    That is the snapshot's own entry or, for the initial empty snapshot, the database's first entry.
    """
    if not name.bookmark.sequence:
        for segment_range in chain.ranges:
            for indexed in archive.segment_reader.read_index(segment_range.segment).log_chunks:
                if indexed.is_last_in_entry:
                    return RestorePoint(indexed.position, indexed.time_us)
    return RestorePoint(name.bookmark, name.time_us)


def _format_time(time_us: int) -> str:
    """Keep the microseconds, so that the user can pass the time back."""
    return datetime.fromtimestamp(time_us / 1_000_000, UTC).isoformat()
