"""Phrases about commits and differences that the command line and the web UI share."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from raylite.protocol.features.undo import Commit, SchemaDifference, TableDifference
from raylite.protocol.wording import count_with_noun


def format_commit_time(commit: Commit) -> str:
    """Return a commit's time in ISO 8601 format. It has microseconds, so that it selects the state after the commit."""
    moment = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=commit.time_us)
    return moment.strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def describe_counts(*tables: TableDifference) -> str:
    """Return a text such as "2 rows deleted, 1 updated"."""
    counts = {
        "deleted": sum(one.deleted for one in tables),
        "updated": sum(one.updated for one in tables),
        "inserted": sum(one.inserted for one in tables),
    }
    (verb, number), *others = [one for one in counts.items() if one[1]]
    return ", ".join([f"{count_with_noun(number, 'row')} {verb}", *(f"{n:,} {word}" for word, n in others)])


def describe_omitted_rows(table: TableDifference) -> str:
    """Return a text such as "and 2 more rows", or "" if the sample is empty or has every row."""
    omitted = table.deleted + table.updated + table.inserted - len(table.rows)
    return f"and {count_with_noun(omitted, 'more row')}" if omitted and table.rows else ""


def describe_schema_change(change: SchemaDifference) -> str:
    """Return a text such as "table orders: dropped"."""
    return f"{change.kind} {change.name}: {change.change}"
