"""`raylite top`: a live view of the load of each database, busiest first."""

from __future__ import annotations

import sys
import textwrap
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raylite.cli.printing.progress import console
from raylite.client.monitoring.load import (
    DatabaseQueryLoad,
    query_load_per_database,
    query_rates_of_all_actors,
    total_queries_per_second,
)
from raylite.client.monitoring.wording import (
    describe_unresponsive_actor,
    fault_tolerance_summary,
    to_printable_single_line,
)
from raylite.protocol.errors import Error
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX
from raylite.protocol.patterns import name_matches_glob
from raylite.protocol.wording import count_with_noun

if TYPE_CHECKING:
    from raylite.client.monitoring.system import SystemStatus

_HEADER_AND_FOOTER_LINE_COUNT = 7
"""The number of lines that `raylite top` reserves for headings and notes, and cannot use for databases or problems."""
_FAULT_TOLERANCE_TEXT_WIDTH = 80
"""The width to which `raylite top` wraps its fault tolerance note. It is fixed, so the line count never varies."""
QUERY_LOAD_COLUMN_HELP: Final = {
    "database": "The name of the database. "
    "A row such as `host:enam:0` is the total of all primaries and replicas in that host.",
    "primary": "The region of the primary, or its host if it runs in one.",
    "queries per s": "The queries per second on the primary and all replicas, including in-process reads.",
    "% from replicas": "The share of the queries that replicas served.",
    "latency (ms)": "The mean time from the arrival of a query at an actor until its response. "
    "An in-process read counts with the time that SQLite took.",
    "rows read/s": "The estimated number of rows read per second.",
    "rows written/s": "The number of rows written per second.",
    "failed per s": "The queries per second that failed or were rejected.",
    "max lag (ms)": "The replication lag of the slowest replica. 0 if all replicas have caught up.",
}
"""The `--help` text for the columns of `raylite top`, by column name."""
_QUERY_LOAD_COLUMN_HEADERS: Final = (
    "queries\nper s", "% from\nreplicas", "latency\n(ms)", "rows\nread/s", "rows\nwritten/s", "failed\nper s",
    "max lag\n(ms)",
)  # fmt: skip


def render_top_screen(
    system: SystemStatus, busiest: list[DatabaseQueryLoad], height: int, total: float = 0.0, pattern: str = ""
) -> RenderableType:
    """Render one screen of `raylite top`: problems, host actors and as many matching databases as fit.

    `total` is the whole system's number of queries per second.
    """
    trouble = [describe_unresponsive_actor(one, system.starting) for one in system.missing]
    trouble += [
        f"{one.actor}: {to_printable_single_line(problem)}"
        for one in system.actors
        for problem in one.problems
    ]
    lines = [_line_truncated_to_screen(one, "red") for one in trouble[: height // 3]]
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0))
    table.add_column("database", overflow="ellipsis")  # this column shrinks to fit the others
    table.add_column("primary", no_wrap=True)
    for name in _QUERY_LOAD_COLUMN_HEADERS:
        table.add_column(name, justify="right", no_wrap=True)
    free_rows = max(1, height - _HEADER_AND_FOOTER_LINE_COUNT - len(lines))
    hosts = [one for one in busiest if one.database.startswith(HOST_ACTOR_NAME_PREFIX)][: free_rows // 2]
    databases = [
        one
        for one in busiest
        if not one.database.startswith(HOST_ACTOR_NAME_PREFIX) and name_matches_glob(one.database, pattern)
    ]
    for one in (*hosts, *databases)[:free_rows]:
        replica_share = "" if one in hosts else f"{one.replica_query_fraction:.0%}"
        table.add_row(
            one.database, one.host_actor_name or one.region, f"{one.queries_per_second:.1f}", replica_share,
            f"{1000 * one.seconds:.2f}",
            f"{one.rows_read_per_second:.0f}", f"{one.rows_written_per_second:.0f}",
            f"{one.failures_per_second:.1f}", f"{one.lag_ms:.1f}",
        )  # fmt: skip
    inventory = f"{count_with_noun(system.databases, 'database')} ({system.asleep:,} hibernating)"
    head = f"{time.strftime('%X')}  {total:.0f} queries/s, {inventory}"
    notes = textwrap.wrap(
        fault_tolerance_summary(system.tolerated_nodes, system.head), _FAULT_TOLERANCE_TEXT_WIDTH
    )
    return Group(_line_truncated_to_screen(head), *lines, *map(_line_truncated_to_screen, notes), "", table)


def _line_truncated_to_screen(text: str, style: str = "") -> Text:
    return Text(text, style, overflow="ellipsis", no_wrap=True)


def run_live_view(fetch_status: Callable[[], SystemStatus], seconds: float, pattern: str = "") -> None:
    """Redraw `raylite top` until the user presses `q` or Ctrl-C. If the output is not a terminal, print one screen."""
    from raylite.cli.status.keyboard import watch_quit_key  # noqa: PLC0415 - `--help` must work on Windows

    before = fetch_status()
    began = time.monotonic()
    with (
        suppress(KeyboardInterrupt),
        watch_quit_key(sys.stdin if console.is_terminal else None) as wait_for_quit,
        Live(console=console, screen=console.is_terminal, auto_refresh=False) as live,
    ):
        while not wait_for_quit(seconds):
            try:
                now = fetch_status()
                at = time.monotonic()
            except Error as error:  # for example, the registry is failing over
                if not console.is_terminal:
                    raise
                live.update(Text(str(error), "red"), refresh=True)
                continue
            found = query_rates_of_all_actors(before, now, at - began)
            live.update(
                render_top_screen(
                    now,
                    query_load_per_database(found),
                    console.height,
                    total_queries_per_second(found),
                    pattern,
                ),
                refresh=True,
            )
            if not console.is_terminal:
                return
            before = now
            began = at
