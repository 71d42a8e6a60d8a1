"""Journals that are stored on a simulated disk."""

from __future__ import annotations

from pathlib import Path

from tests.support.log_disk import Disk
from tests.support.log_model import DIRECTORY, begin, entries, opened, position_of

from raylite.actors.core.log_index import JournalRecordLocation
from raylite.actors.follower.journal import Journal
from raylite.actors.follower.records import (
    JournalRecord,
)
from raylite.actors.follower.segment import (
    segment_path,
)


def segment(number: int) -> Path:
    return segment_path(DIRECTORY, number)


def stored(disk: Disk, *batches: list[JournalRecord]) -> list[list[JournalRecordLocation]]:
    """One life that writes these batches, each synced, and says so on disk at its end."""
    journal = opened(disk)
    found: list[list[JournalRecordLocation]] = []
    for batch in batches:
        found.append(journal.write(batch))
        journal.sync()
    journal.close()
    return found


def given_up(journal: Journal) -> set[str]:
    return {database for database, held in journal.recovered_logs.items() if held.is_discarded_as_corrupt}


def three_segments(disk: Disk) -> tuple[JournalRecordLocation, ...]:
    """Databases old, a, b: `old` in segment 1 alone, a and b in segment 2, b in segment 3; b's and a's in 2."""
    stored(disk, begin("old") + entries("old", 2))
    (found,) = stored(disk, begin("a") + begin("b") + entries("a", 2) + entries("b", 2))
    stored(disk, entries("b", 2, end=position_of(entries("b", 2)[-1])))
    return tuple(found)
