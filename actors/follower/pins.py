"""Tracks which logs need which journal segments, so that compaction never scans all logs."""

from __future__ import annotations

from collections.abc import Iterator


class SegmentPins:
    """The oldest segment of each log that has chunks. That segment and all later ones must stay."""

    def __init__(self) -> None:
        self._segment_by_database: dict[str, int] = {}
        self._databases: dict[int, dict[str, None]] = {}

    def move(self, database: str, segment: int | None) -> None:
        """Record a log's oldest segment, or None if the log has no chunks."""
        if self._segment_by_database.get(database) == segment:
            return
        if (before := self._segment_by_database.pop(database, None)) is not None:
            del self._databases[before][database]
            if not self._databases[before]:
                del self._databases[before]
        if segment is not None:
            self._segment_by_database[database] = segment
            self._databases.setdefault(segment, {})[database] = None

    def oldest_needed_segment(self, newest: int) -> int:
        """Return the oldest segment that a log needs, or the given newest one if no log needs any."""
        return min(self._databases, default=newest)

    def before(self, segment: int) -> Iterator[str]:
        """Yield the databases that need an older segment, ordered by segment and then by id."""
        for number in sorted(self._databases):
            if number < segment:
                yield from sorted(self._databases[number])
