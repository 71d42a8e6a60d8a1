"""Puts the report of an erasure into words, for the command line and the web UI."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raylite.client.moments import format_time_us
from raylite.protocol.features.erasure import Erasure

_MAX_LISTED: Final = 20


def describe_outcome(erasure: Erasure) -> str:
    """Return one sentence that says whether the erasure is complete."""
    what = f"{erasure.name} ({erasure.database_id})".strip()
    if erasure.is_complete:
        return f"Erased {what} from the nodes, cold storage and the query statistics."
    return f"The erasure of {what} is not complete, and continues in the background."


def describe_remains(erasure: Erasure) -> list[str]:
    """Return a line for each kind of place that still has the data, or may have it."""
    lists = {
        "Nodes that are down, and are erased when they return": erasure.absent_nodes,
        "Drained or replaced nodes, whose disks may have the data": erasure.retired_nodes,
        "Forks, which keep their copy of the data": erasure.forks,
        "Other deleted databases of this name": erasure.namesakes,
    }
    lines = [f"Not erased yet: {one}" for one in erasure.problems]
    lines += [f"{title}: {_abbreviate(items)}" for title, items in lists.items() if items]
    if erasure.last_backup_us is None:
        lines.append("Backups and exports are not erased. raylite has no record of a backup.")
    else:
        lines.append(
            f"Backups and exports are not erased. The last backup began at {format_time_us(erasure.last_backup_us)}."
        )
    if erasure.may_have_old_versions:
        lines.append("If the bucket has versioning or soft deletion, it keeps old versions of the objects.")
    return lines


def _abbreviate(items: Sequence[str]) -> str:
    more = f" and {len(items) - _MAX_LISTED:,} more" if len(items) > _MAX_LISTED else ""
    return ", ".join(items[:_MAX_LISTED]) + more
