"""Lists a database's commits from the indexes of its log segments in cold storage, without downloading pages."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, takewhile

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.segment import LogChunkIndexRecord
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.features.undo import Commit, CommitPage


def list_commits(
    archive: Archive, since: Bookmark | None, since_us: int, until: Bookmark, limit: int
) -> CommitPage:
    """Return the newest `limit` commits after `since` and the time `since_us`, up to the archived entry `until`."""
    after = str(since or "")
    commits = takewhile(
        lambda one: one.bookmark > after and one.time_us > since_us, _commits_backwards(archive, until)
    )
    return CommitPage(tuple(islice(commits, limit)))


def find_commit_after(archive: Archive, previous: str, until: Bookmark) -> str:
    """Return the bookmark of the commit that follows `previous`, or `until` if that is no longer kept."""
    return next(
        (one.bookmark for one in _commits_backwards(archive, until) if one.previous == previous), str(until)
    )


def has_at_most_one_commit(archive: Archive, start: str, end: str) -> bool:
    """Return whether the history shows that no two commits lie between two bookmarks."""
    commits = [*islice(_commits_backwards(archive, Bookmark.parse(end)), 2)]
    return any(one.previous <= start for one in commits[:1]) or any(
        one.bookmark <= start for one in commits[1:]
    )


def _commits_backwards(archive: Archive, until: Bookmark) -> Iterator[Commit]:
    """Yield the entries that wrote pages. Others, such as the first of an epoch, change no data."""
    archive.plan_restore(until)  # rejects a bookmark that is not in the history
    last: LogChunkIndexRecord | None = None
    size_bytes = 0
    for one in _chunks_backwards(archive, until):
        if isinstance(one, Bookmark) or one.is_last_in_entry:
            if last is not None and last.database_page_count:
                previous = one if isinstance(one, Bookmark) else one.position
                yield Commit(str(last.position), str(previous), last.time_us, size_bytes)
            if isinstance(one, Bookmark):
                return
            last, size_bytes = one, 0
        if last is not None and one.position.epoch == last.position.epoch:  # a failover can abandon chunks
            runs = one.page_runs
            size_bytes += one.size_bytes if runs is None else one.page_size * sum(n for _, n in runs)


def _chunks_backwards(archive: Archive, end: Bookmark) -> Iterator[LogChunkIndexRecord | Bookmark]:
    """Yield the log chunks up to `end`, newest first, and then the oldest state from which they can be replayed."""
    for snapshot, _ in reversed(archive.list_snapshots()):
        if snapshot.bookmark < end and (chain := archive.find_segment_chain(snapshot.bookmark, end)):
            for part in reversed(chain.ranges):
                index = archive.segment_reader.read_index(part.segment)
                first, after_last = map(index.count_chunks_up_to, (part.after_position, part.last_position))
                yield from reversed(index.log_chunks[first:after_last])
            end = snapshot.bookmark
    yield end
