"""Decides when an archive needs a scrubbed snapshot, without which its deleted rows would never expire.

Retention deletes only what precedes a snapshot. See docs/internals/formats.md.
"""

from __future__ import annotations

import math
from typing import Final

from raylite.actors.cold.archive import Archive, ArchiveState

MAX_SCRUB_INTERVAL_SECONDS: Final = 7 * 86_400.0
"""Longest time between two scrubs of a database that is written. Each can add a snapshot of the database's size."""
_MIN_SCRUBS_PER_RETENTION_PERIOD: Final = 4


def next_scrub_time(archive: Archive, state: ArchiveState, retention_seconds: float) -> float:
    """Return the store's time at which a scrub is due, or infinity if nothing was written since the last one."""
    scrubbed = state.manifest.scrubbed_sequence
    # A segment can begin before the snapshot, and it then outlasts that snapshot's predecessors.
    if scrubbed >= state.manifest.snapshot_state.bookmark.sequence and not has_pages_after(archive, state, 0):
        return math.inf
    times = (one.modified_at for name, one in archive.list_snapshots() if name.bookmark.sequence >= scrubbed)
    interval = min(retention_seconds / _MIN_SCRUBS_PER_RETENTION_PERIOD, MAX_SCRUB_INTERVAL_SECONDS)
    return min(times, default=0.0) + interval


def has_pages_after(archive: Archive, state: ArchiveState, sequence: int) -> bool:
    """Return whether a segment after the newest snapshot has pages of a log entry after `sequence`.

    A wake or a change of followers adds an entry without pages.
    """
    return any(
        (chunk.page_size or chunk.database_page_count) and chunk.position.sequence > sequence
        for one in reversed(state.segment_chain.ranges)
        if one.last_position.sequence > sequence
        for chunk in archive.segment_reader.read_index(one.segment).log_chunks
    )
