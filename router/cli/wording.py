"""Phrases that the command line and the web page share."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

ACTOR_COLUMNS: Final = {
    "log position": "The epoch and sequence number of the newest log entry that the actor knows to be committed.",
    "lag (ms)": "How far a replica is behind its primary. 0 if it has caught up.",
    "WAL (MB)": "The size of SQLite's write-ahead log on a primary or replica.",
    "followers up/needed": "The number of followers that respond to a primary, and the number that a commit needs.",
}
"""The columns of the table of actors that `--help` explains."""
MEASURES: Final = ("ms", "runs", "slowest_ms", "rows_read", "rows_written", "returned")
"""The measures by which insights can be ranked."""


def counted(number: int, noun: str, plural: str = "") -> str:
    """Return a number with its noun, such as "1 row" or "2,000 rows". The default plural adds an "s"."""
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


def printable(text: str) -> str:
    """Return a client's text on one line, with control characters escaped so that a terminal does not obey them."""
    line = " ".join(text.split())
    return "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in line)


def runs_in(host: str, *, asleep: bool) -> str:
    """Say where a database's primary runs. The host of a dedicated actor is ""."""
    return "hibernating" if asleep else host or "dedicated"


def not_responding(actor: str, starting: Collection[str] = ()) -> str:
    """Return the line for an actor that did not report its status. `starting` has the actors without a process yet."""
    return f"{actor} is starting" if actor in starting else f"{actor} does not respond"


def fault_tolerance(nodes: int) -> str:
    """Describe what the loss of nodes does, given the number of nodes that every database's quorum can spare."""
    if not nodes:
        return "No fault tolerance: losing one node can lose committed data."
    # Ray's processes exit once the head has been unreachable for `gcs_rpc_server_reconnect_timeout_s`.
    return (
        f"Committed data survives the loss of any {counted(nodes, 'node')}. "
        "Losing Ray's head node stops all databases after about 60 s, until Ray and raylite are started again."
    )
