"""Prints the command line's reports on databases, actors, running queries and recoveries."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from datetime import timedelta
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

import msgspec
from rich.console import Group, RenderableType
from rich.filesize import decimal
from rich.table import Column, Table
from rich.text import Text

from raylite.cli.printing.escaping import escape_control_characters
from raylite.cli.printing.output import format_value_for_display, label_for_json_key, print_json, print_table
from raylite.cli.printing.progress import console
from raylite.cli.status.node_lines import format_node_report
from raylite.client import connecting, lifecycle
from raylite.client.monitoring.insights import QueryInsight
from raylite.client.monitoring.wording import (
    ACTOR_TABLE_COLUMN_HELP,
    describe_fault_tolerance,
    describe_head_node_loss,
    describe_last_backup,
    describe_limits,
    describe_primary_placement,
    describe_restarts,
    describe_unresponsive_actor,
    to_printable_single_line,
)
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.catalogue import DatabaseInfo, expected_running_actor_names
from raylite.protocol.config import format_setting
from raylite.protocol.rebuilt import RebuiltDatabase
from raylite.protocol.sql.abbreviation import abbreviate
from raylite.protocol.status import ActorStatus, QueryInFlight
from raylite.protocol.wording import count_with_noun
from raylite.router.remote.address import is_url

if TYPE_CHECKING:
    from raylite.actors.cluster.nodes import ActorLocation
    from raylite.cli.lifecycle.cluster import RecoveredSystem
    from raylite.client.monitoring.system import SystemStatus

_MAX_DISPLAYED_SQL_CHARACTERS = 200
"""The maximum number of characters of a statement that a terminal shows."""
_LOST_WRITES_NOTICE: Final = "Any writes that were acknowledged after the recovered bookmark are lost."


def print_databases(
    databases: Sequence[DatabaseInfo],
    *,
    as_json: bool,
    detailed: bool = False,
    empty: str = "There are no databases. Run `raylite create NAME` to create one.",
) -> None:
    """Print one row for each database, as a table or as JSON.

    With `detailed`, JSON rows also have the keys "placement", "host" and "on_demand". The message `empty`
    is printed instead of a table without rows.
    """
    rows: list[dict[str, object]] = []
    for one in databases:
        row: dict[str, object] = {"name": one.name, "id": one.database_id, "primary": one.region}
        if not as_json:
            row["replicas"] = [f"{region}*" if region in one.on_demand else region for region in one.replicas]
            row["runs_in"] = describe_primary_placement(one.host, asleep=one.asleep)
        else:
            row |= {"replicas": list(one.replicas), "asleep": one.asleep}
            if detailed:
                row |= {"placement": one.placement, "host": one.host, "on_demand": list(one.on_demand)}
        rows.append(row)
    if as_json or not rows:
        print_table(rows, as_json=as_json, empty=empty)
        return
    # Names must stay whole, because the next page starts after one.
    shown = Table(
        *(Column(label_for_json_key(key), overflow="fold") for key in rows[0]),
        box=None,
        pad_edge=False,
        padding=(0, 1, 0, 0),
    )
    for row in rows:
        shown.add_row(*map(format_value_for_display, row.values()))
    console.print(shown)
    if any(one.on_demand for one in databases):
        console.print("* The replica starts at the first session read in its region.")


def print_database_info(found: DatabaseInfo, starting: Collection[str], *, as_json: bool) -> None:
    """Print a database's details, and the status of its primary and replicas.

    An actor named in `starting` that sent no status is shown as starting instead of as unresponsive.
    """
    if as_json:
        print_json(msgspec.to_builtins(found))
        return
    size = "".join([f", {decimal(one.database_bytes)}" for one in found.actors if one.database_bytes])
    console.print(f"{found.name} ({found.database_id}), primary in {found.region}{size}")
    if found.fork is not None:
        parent = found.fork.parent or "another database"
        console.print(f"Forked from {parent} at bookmark {found.fork.bookmark}", soft_wrap=True)
    if found.placement != "auto":
        console.print(f"Placement: {found.placement}")
    console.print(f"Durability: {found.durability}, survives {found.survives.summary}")
    if restrictions := describe_limits(found.limits):
        console.print(f"Limits: {restrictions}")
    if found.allowed_regions:
        console.print(f"Stored only in: {', '.join(found.allowed_regions)}")
    if found.moving_to:
        console.print(f"Moving to {found.moving_to}: {found.move_problem or found.move_step}")
    for actor in found.actors:
        for step in actor.progress:
            console.print(f"{actor.actor} is {step}")
    if found.asleep:
        console.print("The database is hibernating. The next query wakes it.")
    else:
        _print_actors_of_database(found, starting)


def print_database_status(target: str, *, as_json: bool) -> DatabaseInfo:
    """Print and return the details of the database with this name or URL."""
    found = connecting.connect(target).info()
    missing = set(expected_running_actor_names(found)) - {one.actor for one in found.actors}
    # Only Ray knows whether a dedicated replica has a process yet.
    can_ask_ray = not (is_url(target) or found.host or lifecycle.uses_in_process_system())
    starting: Collection[str] = ()
    if missing and can_ask_ray:
        from raylite.actors.cluster.nodes import actor_locations  # noqa: PLC0415 - a client by URL has no Ray
        from raylite.client.monitoring.system import unstarted_replicas  # noqa: PLC0415

        starting = unstarted_replicas(missing, actor_locations())
    print_database_info(found, starting, as_json=as_json)
    return found


def _print_actors_of_database(found: DatabaseInfo, starting: Collection[str]) -> None:
    if found.host:
        console.print(f"The primary runs in {found.host}.")
    if found.on_demand:
        regions = ", ".join(found.on_demand)
        console.print(f"Replicas that start at the first session read: {regions}")
    console.print(render_actor_table(found.actors))
    answering = {one.actor for one in found.actors}
    for one in expected_running_actor_names(found):
        if one not in answering:
            console.print(describe_unresponsive_actor(one, starting), style="" if one in starting else "red")


def print_query_insights(found: Sequence[QueryInsight], *, as_json: bool) -> None:
    """Print one row for each query, followed by its table scans and a suggested index."""
    if as_json:
        print_json(found)
        return
    measures = ("runs", "mean\n(ms)", "slowest\n(ms)", "rows\nread", "rows\nwritten")
    shown = Table(
        Column("query", overflow="fold"),
        *[Column(name, justify="right", overflow="fold") for name in measures],
    )
    for one in found:
        text = Text("\n").join(
            [
                Text(_format_sql_on_one_line(one.text)),
                *([Text(f"Ranks highest in: {one.database}", "cyan")] if one.database else []),
                *[Text(f"Query plan: {escape_control_characters(scan)}", "yellow") for scan in one.scans],
                *(
                    [Text(f"Suggested index: {escape_control_characters(one.index)}", "green")]
                    if one.index
                    else []
                ),
            ]
        )
        figures = (f"{one.runs:,}", f"{one.mean_ms:.2f}", f"{one.slowest_ms:.2f}")
        shown.add_row(text, *figures, f"{one.rows_read:,}", f"{one.rows_written:,}")
    console.print(shown)


def print_running_queries(found: Sequence[QueryInFlight], *, as_json: bool) -> None:
    """Print one row for each running query."""
    rows = [
        {
            "id": f"{one.query_id:x}" if one.query_id else "",
            "seconds": round(one.seconds, 1),
            "actor": one.actor,
            "sql": one.sql if as_json else _format_sql_on_one_line(one.sql),
        }
        for one in found
    ]
    print_table(rows, as_json=as_json, empty="No queries are running.")


def _format_sql_on_one_line(sql: str) -> str:
    """Return a SQL statement on one line. A long statement is shortened only if the output is a terminal."""
    return to_printable_single_line(
        abbreviate(sql, _MAX_DISPLAYED_SQL_CHARACTERS) if console.is_terminal else sql
    )


def print_system_status(found: SystemStatus, *, as_json: bool) -> None:
    """Print the system's problems, actors and fault tolerance."""
    if as_json:
        print_json({key: value for key, value in msgspec.to_builtins(found).items() if key != "guests"})
        return
    for actor in found.missing:
        console.print(
            describe_unresponsive_actor(actor, found.starting),
            style="" if actor in found.starting else "bold red",
        )
    console.print(render_actor_table(found.actors, found.homes, console.width))
    if hosts := [one for one in found.actors if one.role == "host"]:
        guests = sum(one.databases for one in hosts)
        capacity = sum(one.capacity for one in hosts)
        console.print(f"Primaries and replicas in hosts: {guests:,} of at most {capacity:,}")
    if found.hosted:
        console.print(f"Databases in hosts (not listed above): {found.hosted:,}")
    if found.asleep:
        console.print(f"Hibernating databases (not listed above): {found.asleep:,}")
    for line in format_node_report(found.nodes):
        console.print(line)
    for drain in found.drains:
        console.print(Text(f"Node {drain.node[:8]} is {to_printable_single_line(drain.summary)}"))
    if found.settings:
        changed = ", ".join(f"{name}={format_setting(value)}" for name, value in found.settings.items())
        console.print(f"Changed settings: {changed}")
    _print_routing_policy(found)
    console.print(describe_last_backup(found.actors))
    for restart in describe_restarts(found.restarts, time.time()):
        console.print(Text(to_printable_single_line(restart), style="yellow"))
    console.print(describe_fault_tolerance(found.tolerated_nodes))
    has_several_nodes = len(found.nodes.held) > 1
    for choice, survives in found.durability.items() if has_several_nodes else ():
        console.print(f"Durability {choice}: a new database survives {survives.summary}.")
    for effect in describe_head_node_loss(found.head, found.tolerated_nodes):
        console.print(Text(to_printable_single_line(effect)))
    if found.crowded:
        console.print(
            "Some databases have several followers on one node, although other nodes are available. "
            "raylite spreads them by itself, and `raylite rebalance` hurries that."
        )


def _print_routing_policy(found: SystemStatus) -> None:
    if found.routing_policy:
        console.print(Text(f"Routing policy: {to_printable_single_line(found.routing_policy)}"))
    if found.routing_policy_failure:
        failure = (
            f"The routing policy failed: {to_printable_single_line(found.routing_policy_failure)}. "
            "Reads use the default order where it fails. `raylite reset-routing` removes it."
        )
        console.print(Text(failure, style="yellow"))


def print_replaced_followers(found: Mapping[str, str], *, as_json: bool) -> None:
    """Print the new follower of each database in which a follower was replaced."""
    rows = [{"database": name, "follower": one} for name, one in found.items()]
    print_table(rows, as_json=as_json, empty="No followers needed to be moved.")


def print_system_recovery_report(found: RecoveredSystem, *, as_json: bool) -> None:
    """Print the point up to which each database was recovered, and any databases that only cold storage has."""
    if as_json:
        print_json(msgspec.to_builtins(found))
        return
    for one in found.databases:
        console.print(str(one), soft_wrap=True)
    console.print(_LOST_WRITES_NOTICE)
    for unnamed in found.unnamed:
        console.print(
            f"Database {unnamed} was not recovered, because the recovered catalogue of databases does not list it. "
            "Its data remains in cold storage."
        )


def print_database_recovery_report(found: RebuiltDatabase, *, as_json: bool) -> None:
    """Print the point up to which one database of a running system was rebuilt."""
    from raylite.cli.lifecycle.cluster import RecoveredDatabase  # noqa: PLC0415 - a client by URL has no Ray

    one = RecoveredDatabase.from_rebuilt_database(found)
    if as_json:
        print_json(msgspec.to_builtins(one))
        return
    console.print(str(one), soft_wrap=True)
    console.print(_LOST_WRITES_NOTICE)


def render_actor_table(
    statuses: Sequence[ActorStatus],
    homes: Mapping[str, ActorLocation] = MappingProxyType({}),
    width: int = 80,
) -> RenderableType:
    """Render the actors' problems, followed by a table with one row for each actor.

    The table fits 80 characters unless names are long. `ACTOR_TABLE_COLUMN_HELP` explains its columns.

    Args:
        statuses: The status of each actor.
        homes: The node and start time of each actor, by actor name.
        width: The terminal's width. With `homes`, a wide one also gets node, uptime and database size.
    """
    is_wide = bool(homes) and width >= _MIN_WIDTH_FOR_EXTRA_COLUMNS
    explained = [name.replace(" ", "\n") for name in ACTOR_TABLE_COLUMN_HELP]
    names = (
        "actor",
        "region",
        "pid",
        "state",
        *explained,
        *(_WIDE_TERMINAL_ACTOR_COLUMNS if is_wide else ()),
    )
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0), header_style="bold")
    for name in names:
        table.add_column(name, overflow="fold", no_wrap=name != "actor")
    for one in statuses:
        state = count_with_noun(one.databases, "guest") if one.role == "host" else one.state
        cells = [
            one.actor, one.region, str(one.pid), state, _format_epoch_and_sequence(one.bookmark),
            _format_lag(one.lag_ms), f"{one.wal_bytes / 1e6:.1f}" if one.bookmark or one.wal_bytes else "",
            f"{one.answering}/{one.needed}" if one.needed else "",
        ]  # fmt: skip
        home = homes.get(one.actor)
        if is_wide:
            since = timedelta(seconds=round(time.time() - home.since)) if home else ""
            size = decimal(one.database_bytes) if one.database_bytes else ""
            cells += [home.node if home else "", str(since), size]
        table.add_row(*cells)
    trouble = [
        f"{one.actor}: {to_printable_single_line(problem)}" for one in statuses for problem in one.problems
    ]
    return Group(*(Text(line, style="red") for line in trouble), table)


_WIDE_TERMINAL_ACTOR_COLUMNS = ("node", "uptime", "size")
_MIN_WIDTH_FOR_EXTRA_COLUMNS = 110
_MAX_LAG_MS_WITH_DECIMALS = 1000
"""The replication lag from which decimals are omitted, so that the table fits 80 columns."""


def _format_lag(milliseconds: float | None) -> str:
    if milliseconds is None:
        return ""
    return f"{milliseconds:.1f}" if milliseconds < _MAX_LAG_MS_WITH_DECIMALS else f"{milliseconds:.0f}"


def _format_epoch_and_sequence(bookmark: str) -> str:
    if not bookmark:
        return ""
    place = Bookmark.parse(bookmark)
    return f"{place.epoch}.{place.sequence}"
