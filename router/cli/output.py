"""What the command line prints: tables for people, JSON for scripts."""

from __future__ import annotations

import base64
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import timedelta
from types import MappingProxyType
from typing import cast

import msgspec
from rich.console import Console, Group, RenderableType
from rich.filesize import decimal
from rich.table import Column, Table
from rich.text import Text

from raylite.actors.cluster.nodes import Home
from raylite.policies.bookmark import Bookmark
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Error
from raylite.policies.rebuilt import RebuiltDatabase
from raylite.policies.status import ActorStatus, UnderWay
from raylite.policies.system import primary_name, replica_name
from raylite.router.cli.cluster import Recovered, RecoveredDatabase
from raylite.router.cli.insights import Insight
from raylite.router.cli.progress import console
from raylite.router.cli.results import ResultTable
from raylite.router.cli.session import Executed, SystemStatus
from raylite.router.client.database import DatabaseInfo
from raylite.router.client.moments import bookmark_in, describe

_SHOWN = 200
"""Characters of a statement in a table."""
problems = Console(stderr=True, markup=False, emoji=False)


def problem(error: Error) -> None:
    """An error, on standard error."""
    problems.print(Text(type(error).__name__, "bold red") + Text(f": {error}", ""))


def note(text: str) -> None:
    """Print a remark on standard error."""
    problems.print(text, highlight=False, soft_wrap=True)


def understood_time(moment: str | None) -> None:
    """Print a given time in UTC, so that the user notices a missing zone."""
    if moment is not None and bookmark_in(moment) is None:
        note(f"Using the time {describe(moment)} (UTC).")


def show(facts: dict[str, object], *, as_json: bool) -> None:
    """A few named facts."""
    if as_json:
        _json(facts)
        return
    for name, value in facts.items():
        console.print(f"{name}: {_in_words(value)}", highlight=False, soft_wrap=True)


def _in_words(value: object) -> str:
    match value:
        case None:
            return ""
        case bool():
            return "yes" if value else "no"
        case list() | tuple():
            return ", ".join(map(str, cast("Sequence[object]", value))) or "none"
        case _:
            return str(value)


def names(what: str, found: Sequence[str], *, as_json: bool) -> None:
    """Names under a heading, one a line."""
    if as_json:
        _json({what: list(found)})
        return
    console.print(f"{what}: {'' if found else 'none'}", highlight=False)
    for one in found:
        console.print(f"  {one}", highlight=False)


def databases(entries: Sequence[DatabaseEntry], *, as_json: bool) -> None:
    """One line a database."""
    rows: list[dict[str, object]] = [
        {
            "name": one.name,
            "id": one.database_id,
            "primary": one.region,
            "replicas": list(one.replicas),
            "asleep": one.asleep,
        }
        for one in entries
    ]
    table(rows, as_json=as_json)


def info(found: DatabaseInfo, *, as_json: bool) -> None:
    """One database, and its actors."""
    if as_json:
        _json(msgspec.to_builtins(found))
        return
    size = "".join([f", {decimal(one.database_bytes)}" for one in found.actors if one.database_bytes])
    console.print(f"{found.name} ({found.database_id}), primary in {found.region}{size}", highlight=False)
    if found.fork is not None:
        console.print(f"a fork of {found.fork.parent} at {found.fork.bookmark}", highlight=False)
    if found.asleep:
        console.print("asleep: it has no processes until somebody uses it")
        return
    console.print(actors(found.actors))
    answering = {one.actor for one in found.actors}
    for one in (primary_name(found.name), *(replica_name(found.name, region) for region in found.replicas)):
        if one not in answering:
            console.print(f"{one} does not answer", style="red")


def insights(found: Sequence[Insight], *, as_json: bool) -> None:
    """One line a text, and below it what it scans, and an index that would help."""
    if as_json:
        _json(found)
        return
    shown = Table(
        "text", *[Column(name, justify="right") for name in ("runs", "ms", "slowest", "read", "written")]
    )
    for one in found:
        text = Text("\n").join(
            [
                Text(" ".join(one.text.split())[:_SHOWN]),
                *[Text(scan, "yellow") for scan in one.scans],
                *([Text(one.index, "green")] if one.index else []),
            ]
        )
        figures = (f"{one.runs:,}", f"{one.ms / one.runs:.2f}", f"{one.slowest_ms:.2f}")
        shown.add_row(text, *figures, f"{one.rows_read:,}", f"{one.rows_written:,}")
    console.print(shown)


def queries(found: Sequence[UnderWay], *, as_json: bool) -> None:
    """One line each."""
    rows = [
        {
            "id": f"{one.number:x}" if one.number else "",
            "seconds": round(one.seconds, 1),
            "actor": one.actor,
            "sql": one.sql if as_json else " ".join(one.sql.split())[:_SHOWN],
        }
        for one in found
    ]
    table(rows, as_json=as_json)


def system(found: SystemStatus, *, as_json: bool) -> None:
    """What is wrong, all actors, and what may be lost."""
    if as_json:
        _json(msgspec.to_builtins(found))
        return
    for actor in found.missing:
        console.print(f"{actor} does not answer", style="bold red", highlight=False)
    console.print(actors(found.actors, found.homes, console.width))
    if found.asleep:
        console.print(f"{found.asleep} databases are asleep.", highlight=False)
    console.print(
        f"{found.tolerated_nodes} nodes may be lost, whichever, without losing anything acknowledged."
    )
    if found.crowded:
        console.print("Followers share a node though others have room: `raylite rebalance` moves them.")


def replaced(found: Mapping[str, str], *, as_json: bool) -> None:
    """Which follower came, by database."""
    table([{"database": name, "follower": one} for name, one in found.items()], as_json=as_json)


def recovered(found: Recovered, *, as_json: bool) -> None:
    """Up to where each database was rebuilt, and what cold storage has besides."""
    if as_json:
        _json(msgspec.to_builtins(found))
        return
    for one in found.databases:
        console.print(str(one), highlight=False, soft_wrap=True)
    console.print("What was acknowledged later is lost.")
    for unnamed in found.unnamed:
        console.print(f"{unnamed}: cold storage has it, the catalogue does not name it", highlight=False)


def rebuilt(found: RebuiltDatabase, *, as_json: bool) -> None:
    """Up to where one database was, in a system that runs."""
    one = RecoveredDatabase.of(found)
    if as_json:
        _json(msgspec.to_builtins(one))
        return
    console.print(str(one), highlight=False, soft_wrap=True)
    console.print("What was acknowledged later is lost.")


def actors(
    statuses: Sequence[ActorStatus], homes: Mapping[str, Home] = MappingProxyType({}), width: int = 80
) -> RenderableType:
    """What is wrong, in whole sentences, and all actors, one line each in 80 columns unless names are long.

    at: epoch and sequence of the newest entry that is confirmed as far as the actor knows; lag: milliseconds;
    WAL: megabytes; votes: followers that answer a primary, and how many it needs. In a wide terminal also where each of
    the `homes` is, since when it runs, and how large a primary's database is.
    """
    is_wide = bool(homes) and width >= _WIDE
    names = ("actor", "region", "pid", "state", "at", "lag", "WAL", "votes", *(_MORE if is_wide else ()))
    table = Table(box=None, padding=(0, 1, 0, 0), header_style="bold")
    for name in names:
        table.add_column(name, overflow="fold", no_wrap=name != "actor")
    for one in statuses:
        cells = [
            one.actor, one.region, str(one.pid), one.state, _short(one.bookmark),
            "" if one.lag_ms is None else f"{one.lag_ms:.1f}", f"{one.wal_bytes / 1e6:.1f}" if one.bookmark else "",
            f"{one.answering}/{one.needed}" if one.needed else "",
        ]  # fmt: skip
        home = homes.get(one.actor)
        if is_wide:
            since = timedelta(seconds=round(time.time() - home.since)) if home else ""
            size = decimal(one.database_bytes) if one.database_bytes else ""
            cells += [home.node if home else "", str(since), size]
        table.add_row(*cells)
    trouble = [f"{one.actor}: {problem}" for one in statuses for problem in one.problems]
    return Group(*(Text(line, style="red") for line in trouble), table)


_MORE = ("node", "runs for", "size")
_WIDE = 110


def _short(bookmark: str) -> str:
    if not bookmark:
        return ""
    place = Bookmark.parse(bookmark)
    return f"{place.epoch}.{place.sequence}"


def executed(found: Executed, *, as_json: bool) -> None:
    """The rows of each statement that has any, a line of what was done, and a session's bookmark."""
    if as_json:
        _json([_result(one, found.bookmark) for one in found.tables])
        return
    for one in found.tables:
        if one.rows:
            _print_table(one.columns, one.rows)
    if found.tables:
        changes = sum(one.result.meta.changes for one in found.tables)
        meta = found.tables[-1].result.meta
        done = f"{len(found.tables)} statements, {changes} rows changed"
        console.print(f"{done}, served by {meta.served_by} ({meta.served_by_region})", highlight=False)
    if found.bookmark:
        console.print(f"bookmark: {found.bookmark}", highlight=False, soft_wrap=True)


def _result(one: ResultTable, bookmark: str) -> dict[str, object]:
    """D1's form of a result; a session's bookmark goes beside it."""
    shown: dict[str, object] = {
        "results": one.result.results,
        "success": True,
        "meta": msgspec.to_builtins(one.result.meta),
    }
    if len(set(one.columns)) < len(one.columns):
        shown |= {"columns": one.columns, "rows": one.rows}
        note('Warning: columns share a name, and "results" has only the last. "columns" and "rows" have all.')
    return shown | ({"bookmark": bookmark} if bookmark else {})


def table(rows: Sequence[Mapping[str, object]], *, as_json: bool) -> None:
    """Rows that all have the same columns."""
    if as_json:
        _json(rows)
        return
    _print_table(rows[0] if rows else (), (row.values() for row in rows))


def _print_table(columns: Iterable[str], rows: Iterable[Iterable[object]]) -> None:
    shown = Table()
    for name in columns:
        shown.add_column(str(name))
    for row in rows:
        shown.add_row(*map(_in_words, row))
    console.print(shown)


def _json(value: object) -> None:
    encoded = msgspec.json.encode(value, enc_hook=lambda blob: base64.b64encode(blob).decode())
    print(msgspec.json.format(encoded, indent=2).decode(), file=console.file)
