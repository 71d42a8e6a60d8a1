"""Prints the report of `raylite usage`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from rich.filesize import decimal

from raylite.cli.printing.output import print_json
from raylite.cli.printing.progress import console
from raylite.protocol.features.usage import Usage

_HEADINGS: Final = [
    "database",
    "reads",
    "writes",
    "rows read",
    "rows written",
    "sent",
    "time (s)",
    "mean (ms)",
    "p95 (ms)",
    "size",
]


def print_usage(found: Sequence[Usage], *, as_json: bool, is_complete: bool = True) -> None:
    """Print one row for each database, and their total if there are several and none may be left out."""
    if as_json:
        print_json(found)
        return
    if not found:
        console.print("No databases match.")
        return
    rows = [_HEADINGS, *([one.database, *_format_sums([one])] for one in found)]
    if len(found) > 1 and is_complete:
        rows.append(["(total)", *_format_sums(found)])
    # Rich's tables would cut or fold numbers to fit the terminal.
    name_width, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    for name, *figures in rows:
        print(name.ljust(name_width), *map(str.rjust, figures, widths), sep="  ", file=console.file)


def _format_sums(found: Sequence[Usage]) -> list[str]:
    totals = [one.total for one in found]
    requests = sum(one.requests for one in found)
    seconds = sum(one.query_seconds for one in totals)
    return [
        f"{sum(one.read_queries for one in totals):,}",
        f"{sum(one.write_queries for one in totals):,}",
        f"{sum(one.rows_read for one in totals):,}",
        f"{sum(one.rows_written for one in totals):,}",
        decimal(sum(one.response_bytes for one in totals)),
        f"{seconds:,.2f}",
        f"{1000 * seconds / requests:,.2f}" if requests else "-",
        f"{found[0].p95_ms:,.2f}" if requests and len(found) == 1 else "-",  # percentiles do not add up
        decimal(sum(one.size_bytes for one in found)),
    ]
