"""Phrases that the command line and the web page share."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from rich.filesize import decimal

from raylite.protocol import limits
from raylite.protocol.database_limits import DatabaseLimits
from raylite.protocol.head import HEALTH_CHECK_ADVICE, HeadStatus
from raylite.protocol.restarts import Restart, RestartCause
from raylite.protocol.status import ActorStatus
from raylite.protocol.wording import count_with_noun

ACTOR_TABLE_COLUMN_HELP: Final = {
    "log position": "The epoch and sequence number of the newest log entry that the actor knows to be committed.",
    "lag (ms)": "How far a replica is behind its primary. 0 if it has caught up.",
    "WAL (MB)": "The size of SQLite's write-ahead log on a primary or replica.",
    "followers up/needed": "The number of followers that respond to a primary, and the number that a commit needs.",
}
"""The `--help` text for the columns of the status table of actors, by column name."""
QUERY_RANKING_MEASURES: Final = (
    "ms",
    "runs",
    "mean_ms",
    "slowest_ms",
    "rows_read",
    "rows_written",
    "returned",
)
"""The statistics by which `raylite insights` can rank queries."""
_MAX_LISTED_ACTORS: Final = 10


def to_printable_single_line(text: str) -> str:
    """Return text that a client sent, such as SQL, on one line.

    Control characters are escaped, so that a terminal does not obey them.
    """
    line = " ".join(text.split())
    return "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in line)


def describe_primary_placement(host: str, *, asleep: bool) -> str:
    """Return a label for where a database's primary runs.

    The label is "hibernating", the name of a shared host actor, or "dedicated" for an actor of its own.
    """
    return "hibernating" if asleep else host or "dedicated"


def describe_size_limit(max_bytes: int | None) -> str:
    """Return a database's size limit, both rounded and exact."""
    return "none" if max_bytes is None else f"{decimal(max_bytes)} ({max_bytes:,} bytes)"


def describe_limits(limits: DatabaseLimits) -> str:
    """Return the limits that are set on a database, or "" if there are none."""
    phrases = {
        f"at most {describe_size_limit(limits.max_bytes)}": limits.max_bytes is not None,
        "read-only": limits.read_only,
        "protected from delete and restore": limits.protected,
    }
    return ", ".join(phrase for phrase, is_set in phrases.items() if is_set)


def describe_unresponsive_actor(actor: str, starting: Collection[str] = ()) -> str:
    """Return the message for an actor that did not report its status.

    `starting` has the actors without a process yet.
    """
    return f"{actor} is starting" if actor in starting else f"{actor} does not respond"


def describe_fault_tolerance(nodes: int) -> str:
    """Return a sentence that says how many nodes can be lost without losing committed data."""
    if not nodes:
        return "No fault tolerance: losing one node can lose committed data."
    return f"Committed data survives the loss of any {count_with_noun(nodes, 'node')}."


def describe_head_node_loss(head: HeadStatus | None, tolerated_nodes: int) -> list[str]:
    """Return lines that say what would happen to raylite if Ray's head node were lost.

    The first line is a summary. There are no lines if `head` is None, as in a system without Ray.
    """
    if head is None:
        return []
    if not head.outlive_seconds:
        return [
            "Ray's head node runs all of raylite, and is a single point of failure.",
            *_describe_node_removal(head.node_timeout_seconds),
        ]
    outlive = f"Awake databases keep serving for {_format_duration(head.outlive_seconds)} without"
    if head.gcs_fault_tolerance:
        lines = [
            f"GCS fault tolerance is on ({head.gcs_storage}). {outlive} Ray's head node, "
            "and the cluster continues if the head returns in that time."
        ]
    else:
        state = "is off" if head.gcs_storage else "was not detected"
        lines = [
            f"Ray's head node is a single point of failure: GCS fault tolerance {state}. {outlive} the head. "
            "A new head needs a restart of Ray on every node, and `raylite up`."
        ]
    if not tolerated_nodes and any(one.startswith("follower:") for one in head.actors):
        lines[0] += " A database can lose its quorum with the head's followers, and then stops at once."
    if 0 < head.node_timeout_seconds <= limits.SILENT_NODE_SECONDS:
        lines.append(
            f"Warning: Ray ends a node that its head cannot reach for {_format_duration(head.node_timeout_seconds)}, "
            f"so a partition can stop every database. Start the head with {HEALTH_CHECK_ADVICE}. "
            f"Other workloads then wait {_format_duration(round(limits.SILENT_NODE_SECONDS))} for a lost node's tasks "
            "and actors to restart, and a day while raylite is stopped or has no quorum."
        )
    lines += _describe_node_removal(head.node_timeout_seconds)
    # Other copies take over from a follower or replica.
    if stopping := [one for one in head.actors if not one.startswith(("follower:", "replica:"))]:
        more = (
            f" and {len(stopping) - _MAX_LISTED_ACTORS:,} more" if len(stopping) > _MAX_LISTED_ACTORS else ""
        )
        lines.append(f"These actors stop with the head: {', '.join(stopping[:_MAX_LISTED_ACTORS])}{more}.")
    return lines


def _describe_node_removal(node_timeout_seconds: int) -> list[str]:
    if node_timeout_seconds <= limits.SILENT_NODE_SECONDS:
        return []
    return [
        "raylite tells Ray which nodes are dead, also for other workloads. A lost node's tasks and actors restart "
        f"after {_format_duration(round(limits.SILENT_NODE_SECONDS))}, or after at least "
        f"{_format_duration(node_timeout_seconds, exact=False)} while raylite is stopped or has no quorum."
    ]


def warn_of_unwatched_nodes(node_timeout_seconds: int) -> str:
    """Return the warning for a Ray cluster that continues without raylite, or "" if its head finds dead nodes."""
    if node_timeout_seconds <= limits.SILENT_NODE_SECONDS:
        return ""
    return (
        "Warning: without raylite, this Ray cluster takes at least "
        f"{_format_duration(node_timeout_seconds, exact=False)} to notice a dead node, and to restart its tasks and "
        "actors. If other workloads use the cluster, start raylite again, or restart the head with the defaults of "
        "RAY_health_check_failure_threshold and RAY_health_check_period_ms."
    )


def fault_tolerance_summary(tolerated_nodes: int, head: HeadStatus | None) -> str:
    """Return a text that says how many nodes can be lost without losing committed data.

    Unless all of raylite runs on Ray's head node, the text also gives the effect of losing the head.
    """
    summary = describe_head_node_loss(head, tolerated_nodes)[:1] if head and head.outlive_seconds else []
    return " ".join([describe_fault_tolerance(tolerated_nodes), *summary])


def describe_last_backup(actors: Sequence[ActorStatus]) -> str:
    """Say how old the last verified backup is."""
    ages = [one.backup_seconds for one in actors if one.backup_seconds is not None]
    return (
        f"Last verified backup: {_format_duration(round(ages[0]), exact=False)} ago"
        if ages
        else "No verified backup is on record."
    )


def describe_restarts(restarts: Sequence[Restart], now: float) -> list[str]:
    """Describe the newest restarts, one line for each actor and cause."""
    lines = [
        f"{one.actor} {'restarted' if one.running else 'failed'} "
        f"{_format_duration(max(0, round(now - one.time)), exact=False)} ago: {one.cause}"
        + (f" ({one.count:,} times)" if one.count > 1 else "")
        for one in restarts[:_MAX_LISTED_ACTORS]
    ]
    if len(restarts) > _MAX_LISTED_ACTORS:
        lines.append(f"`raylite status --json` lists {len(restarts) - _MAX_LISTED_ACTORS:,} more restarts.")
    if any(one.cause is RestartCause.MEMORY for one in restarts):
        lines.append("Ray killed actors because a node ran out of memory. See docs/operations/sizing.md.")
    return lines


def _format_duration(seconds: int, *, exact: bool = True) -> str:
    for unit, size in (("h", 3600), ("min", 60)):
        if seconds >= 2 * size and not (exact and seconds % size):
            return f"{seconds // size:,} {unit}"
    return f"{seconds:,} s"
