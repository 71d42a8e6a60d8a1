"""Prints deleted databases, and the report of an erasure."""

from __future__ import annotations

from collections.abc import Iterable

from raylite.cli.printing import output
from raylite.cli.printing.escaping import escape_control_characters
from raylite.cli.printing.progress import console
from raylite.client.moments import format_time_us
from raylite.client.monitoring.erasure import describe_outcome, describe_remains
from raylite.protocol.features.erasure import DeletedDatabaseInfo, Erasure


def print_deleted_databases(
    databases: Iterable[DeletedDatabaseInfo], limit: int | None, *, as_json: bool
) -> None:
    """Print about `limit` databases. Namesakes stay on one page, because the next page starts after a name."""
    rows: list[dict[str, object]] = []
    has_more = False
    for one in databases:
        if has_more := limit is not None and len(rows) >= limit and one.name != rows[-1]["name"]:
            break
        rows.append(
            {
                "name": one.name,
                "id": one.database_id,
                "deleted": _format_time(one.deleted_us, as_json=as_json),
                "undelete_until": _format_time(one.undelete_until_us, as_json=as_json),
                "erasing": one.is_erasing,
            }
        )
    output.print_table(rows, as_json=as_json, empty="No deleted databases match.")
    if has_more:
        output.print_note(f"For the next page, use --after {rows[-1]['name']}")


def print_erasure(erasure: Erasure, *, as_json: bool) -> None:
    """Print whether an erasure is complete, and what remains."""
    if as_json:
        output.print_json(erasure)
        return
    console.print(describe_outcome(erasure), soft_wrap=True)
    for line in describe_remains(erasure):
        console.print(f"- {escape_control_characters(line)}", soft_wrap=True)
    if not erasure.is_complete:
        output.print_note("`raylite list --deleted` shows the database until the erasure is complete.")


def _format_time(time_us: int | None, *, as_json: bool) -> str | None:
    if time_us is None:
        return None
    return format_time_us(time_us) if as_json else format_time_us(time_us)[: len("2000-01-01T00:00")] + "Z"
