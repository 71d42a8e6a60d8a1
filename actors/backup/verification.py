"""Tests that a backup restores a database to a given bookmark."""

from __future__ import annotations

import threading
from contextlib import nullcontext
from pathlib import Path
from typing import Final

import msgspec

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.past import check_integrity
from raylite.actors.cold.restore import restore, restore_by_plan
from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import BookmarkError, Corrupt

_LARGE_DATABASE_BYTES: Final = 64 << 20
_large_database_lock: Final = threading.Lock()
"""Held during the verification of a large database, so that the disk needs room for only one."""


class Verification(msgspec.Struct, frozen=True):
    """The result of a test restore. `time_us` is the timestamp of the restored entry."""

    time_us: int = 0
    database_bytes: int = 0
    problem: str = ""
    warnings: tuple[str, ...] = ()


def verify_backup(archive: Archive, goal: Bookmark, folder: Path) -> Verification:
    """Restore the entry `goal` into `folder`, and run SQLite's integrity check. The store's errors propagate.

    A bookmark has the digest of its log, so a clone's history does not pass for the database's own.
    """
    if goal == empty_log_bookmark(archive.database_id):
        return Verification()
    path = folder / archive.database_id
    damage: tuple[str, ...] = ()
    try:
        plan = archive.plan_restore(goal)
        pages = max(archive.page_count_after(plan), plan.manifest.snapshot_state.page_count)
        log_bytes = sum(one.segment_bytes for one in plan.segment_chain.ranges)
        is_large = (
            max(pages * PAGE_SIZE, log_bytes + plan.manifest.fork_ancestor_log_bytes) > _LARGE_DATABASE_BYTES
        )
        with _large_database_lock if is_large else nullcontext():
            try:
                state = restore_by_plan(archive, plan, RealFileSystem(), path)
            except Corrupt as error:
                damage = (f"a restore must do without the object {error.where}: {error.reason}",)
                state = restore(archive, goal, RealFileSystem(), path)  # tries the other plans
            problems, warnings = check_integrity(path, READ_CONNECTION_EXTENSIONS)
            path.unlink()
    except BookmarkError:
        return Verification(problem=f"the objects in cold storage do not lead to the commit position {goal}")
    except Corrupt as error:
        return Verification(problem=error.summary)
    finally:
        path.unlink(missing_ok=True)
    return Verification(
        state.time_us, state.page_count * PAGE_SIZE, "; ".join(problems), (*damage, *warnings)
    )
