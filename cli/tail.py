"""Prints a change feed for `raylite tail`."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Final, cast

import msgspec

from raylite.cli.printing import output
from raylite.cli.printing.escaping import escape_control_characters
from raylite.cli.printing.progress import console, is_pipe_reader_gone
from raylite.cli.printing.rendering import format_value_or_vector, sqlite_value_to_json
from raylite.client.execution.results import Row
from raylite.client.features.feed.filter import END_OF_FEED_KEYWORD, TableFilter
from raylite.client.features.feed.reader import Change
from raylite.client.moments import format_time_us
from raylite.client.sync import Database
from raylite.protocol.errors import Error, Invalid
from raylite.protocol.features.feed import casefold_table_name

_CLOSED_PIPE_CHECK_INTERVAL_SECONDS: Final = 1.0
"""The interval at which an idle `raylite tail` checks whether the reader of its output pipe has exited."""


def print_change_feed(
    database: Database, tables: Sequence[str], after: str | None, *, follow: bool, as_json: bool
) -> None:
    """Print the row and schema changes in a database's change feed, from the cursor `after` on.

    With `follow`, wait for new changes at the end of the feed. Ctrl-C or a closed output pipe also ends
    the call.
    """
    file = console.file
    chosen = TableFilter(tables)
    line = _format_change_as_json if as_json or not file.isatty() else _format_change_as_text
    session = database.with_session("first-primary")
    printed = after or ""
    if (info := database.change_feed()).tables:
        recorded = {casefold_table_name(name) for name in info.tables}
        for name in (one for one in tables if casefold_table_name(one) not in recorded):
            output.print_note(f"The feed does not record the table {name!r} now. Add --enable to record it.")
    if after == END_OF_FEED_KEYWORD:
        after = printed = info.cursor or ""
    feed = session.changes(
        after or None, follow=follow, idle_timeout=_CLOSED_PIPE_CHECK_INTERVAL_SECONDS if follow else None
    )
    try:
        while not is_pipe_reader_gone(file) and ((change := next(feed, None)) is not None or follow):
            for passed in chosen.filter_changes([] if change is None else [change]):
                print(line(passed), file=file, flush=True)
            printed = chosen.cursor or printed
    except BrokenPipeError:
        with open(os.devnull, "w") as nowhere:  # Python flushes the file again at exit
            os.dup2(nowhere.fileno(), file.fileno())
    except (KeyboardInterrupt, Error) as error:
        if printed and not isinstance(error, Invalid):
            output.print_note(f"To continue, run the command with --after {printed}")
        if isinstance(error, Error):
            raise


def _format_change_as_json(change: Change) -> str:
    return _format_json(msgspec.structs.asdict(change))


def _format_json(value: object) -> str:
    if isinstance(value, Mapping):
        return (
            "{"
            + ", ".join(f"{sqlite_value_to_json(key)}: {_format_json(one)}" for key, one in value.items())
            + "}"
        )
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_format_json, value)) + "]"
    if isinstance(value, bool):
        return "true" if value else "false"
    assert value is None or isinstance(value, int | float | str | bytes), "a change holds nothing else"
    return sqlite_value_to_json(value)


def _format_change_as_text(change: Change) -> str:
    if change.op == "gap":
        details = "changes are missing, because the table was not recorded for a while"
    elif change.op == "schema":
        details = escape_control_characters(
            change.sql or str((change.new or change.old or {}).get("sql", ""))
        )
    else:
        # Only a schema change has lists.
        old, new = cast("tuple[Row, Row]", (change.old or {}, change.new or {}))
        details = ", ".join(
            f"{escape_control_characters(name)}={format_value_or_vector(old[name])} "
            f"-> {format_value_or_vector(value)}"
            if old.get(name, value) != value
            else f"{escape_control_characters(name)}={format_value_or_vector(value)}"
            for name, value in (new or old).items()
        )
    return f"{format_time_us(change.time_us)}  {change.op:6}  {escape_control_characters(change.table)}  {details}"
