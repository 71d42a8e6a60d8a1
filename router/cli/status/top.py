"""`raylite top`: a live view of the load of each database, busiest first."""

from __future__ import annotations

import sys
import textwrap
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec
from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raylite.policies.errors import Error
from raylite.policies.hosting import HOST_ACTOR_NAME_PREFIX
from raylite.policies.patterns import name_matches_glob
from raylite.policies.status import ActorStatus, with_zero_lag_if_caught_up
from raylite.policies.system import REGISTRY_ACTOR_NAME, database_of_actor
from raylite.router.cli.printing.progress import console
from raylite.router.cli.printing.wording import (
    count_with_noun,
    describe_unresponsive_actor,
    fault_tolerance_summary,
    to_printable_single_line,
)
from raylite.router.cli.status.keyboard import watch_quit_key

if TYPE_CHECKING:
    from raylite.router.cli.session import SystemStatus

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


class ActorQueryRates(msgspec.Struct, frozen=True):
    """The queries, rows and failures per second of one primary, replica or host actor.

    A host actor runs the primaries and replicas of many databases, and its rates include theirs.

    Attributes:
        database: The database's name, or the actor's name if these are the rates of a host actor.
        seconds: The summed latency of all queries, from arrival to response, per second of elapsed time.
        host_actor_name: The host actor that runs this primary or replica, or "".
    """

    database: str
    region: str
    role: str
    queries_per_second: float
    seconds: float
    rows_read_per_second: float
    rows_written_per_second: float
    failures_per_second: float
    lag_ms: float
    host_actor_name: str = ""


class DatabaseQueryLoad(msgspec.Struct):
    """The queries, rows and failures per second of one database, summed over its primary and replicas.

    Attributes:
        replica_query_fraction: The fraction of the queries that replicas served.
        seconds: The mean latency of a query.
        lag_ms: The replication lag of the slowest replica.
        host_actor_name: The host actor that runs the primary, or "" if the primary is a dedicated actor.
    """

    database: str
    region: str = ""
    queries_per_second: float = 0.0
    replica_query_fraction: float = 0.0
    seconds: float = 0.0
    rows_read_per_second: float = 0.0
    rows_written_per_second: float = 0.0
    failures_per_second: float = 0.0
    lag_ms: float = 0.0
    host_actor_name: str = ""


def actor_query_rates(
    before: Iterable[ActorStatus], now: Iterable[ActorStatus], elapsed: float, host: str = ""
) -> list[ActorQueryRates]:
    """Return the query rates of each primary, replica and host actor, from two samples of their counters.

    A process that is missing from `before` gets rates of zero.
    """
    earlier = {(one.actor, one.pid): one.work for one in before}
    found: list[ActorQueryRates] = []
    for one in now:
        if one.role in ("primary", "replica", "host") and one.actor != REGISTRY_ACTOR_NAME:
            old, new = earlier.get((one.actor, one.pid), one.work), one.work
            if (
                new.queries < old.queries or new.refused < old.refused
            ):  # a hosted primary or replica restarted in the same process
                old = new
            did = (
                new.queries - old.queries, new.seconds - old.seconds, new.rows_read - old.rows_read,
                new.rows_written - old.rows_written, new.errors - old.errors + new.refused - old.refused,
            )  # fmt: skip
            queries, seconds, read, written, failed = (max(0, count) / elapsed for count in did)
            name, lag_ms = (
                one.actor if one.role == "host" else database_of_actor(one.actor),
                one.lag_ms or 0.0,
            )
            found.append(
                ActorQueryRates(
                    name, one.region, one.role, queries, seconds, read, written, failed, lag_ms, host
                )
            )
    return found


def query_rates_of_all_actors(
    before: SystemStatus, now: SystemStatus, elapsed: float
) -> list[ActorQueryRates]:
    """Return each actor's query rates between two system statuses that were taken `elapsed` seconds apart.

    A host actor, which runs many primaries and replicas, gets one entry with its totals. Of those
    primaries and replicas, only the ones that `now` lists get entries of their own.
    """
    everything = chain(now.actors, *now.guests.values())  # a replica's primary may run in another host
    current = {(one.actor, one.pid): one for one in with_zero_lag_if_caught_up(everything)}
    found = actor_query_rates(before.actors, (current[one.actor, one.pid] for one in now.actors), elapsed)
    for host, guests in now.guests.items():
        found += actor_query_rates(
            before.guests.get(host, ()), (current[one.actor, one.pid] for one in guests), elapsed, host
        )
    return found


def total_queries_per_second(found: Iterable[ActorQueryRates]) -> float:
    """Return the queries per second of the whole system.

    A primary or replica that runs in a host actor is skipped, because that actor's rate includes it.
    """
    return sum(one.queries_per_second for one in found if not one.host_actor_name)


def query_load_per_database(found: Iterable[ActorQueryRates]) -> list[DatabaseQueryLoad]:
    """Return the load of each database, summed over its primary and replicas, busiest database first."""
    by_database: dict[str, DatabaseQueryLoad] = {}
    for one in found:
        load = by_database.setdefault(one.database, DatabaseQueryLoad(one.database))
        load.queries_per_second += one.queries_per_second
        load.seconds += one.seconds
        load.rows_read_per_second += one.rows_read_per_second
        load.rows_written_per_second += one.rows_written_per_second
        load.failures_per_second += one.failures_per_second
        load.lag_ms = max(load.lag_ms, one.lag_ms)
        if one.role == "replica":
            load.replica_query_fraction += one.queries_per_second
        else:
            load.region, load.host_actor_name = one.region, one.host_actor_name
    for load in by_database.values():
        if load.queries_per_second:
            load.replica_query_fraction, load.seconds = (
                load.replica_query_fraction / load.queries_per_second,
                load.seconds / load.queries_per_second,
            )
    return sorted(by_database.values(), key=lambda one: (-one.queries_per_second, one.database))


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
    before, began = fetch_status(), time.monotonic()
    with (
        suppress(KeyboardInterrupt),
        watch_quit_key(sys.stdin if console.is_terminal else None) as wait_for_quit,
        Live(console=console, screen=console.is_terminal, auto_refresh=False) as live,
    ):
        while not wait_for_quit(seconds):
            try:
                now, at = fetch_status(), time.monotonic()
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
            before, began = now, at
