"""What the command line prints: tables for people, JSON for scripts."""

from __future__ import annotations

import base64
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Final, cast

import msgspec
from rich.text import Text

from raylite.cli.advice import fit_advice
from raylite.cli.printing.escaping import (
    escape_control_characters,
    escape_json_for_terminal,
    escape_keeping_newlines,
)
from raylite.cli.printing.progress import console, stderr_console
from raylite.cli.printing.rendering import print_query_result
from raylite.client.moments import describe_point_in_time, parse_bookmark_or_none
from raylite.protocol.errors import Error

_LABELS_BY_JSON_KEY: Final = {
    "asleep": "hibernating",
    "ended": "stopped",
    "follower": "new follower",
    "max_bytes": "maximum size",
    "megabytes": "size (MB)",
    "oldest": "earliest restore point",
    "oldest_time": "earliest restore time",
    "read_only": "read-only",
    "size": "file size (bytes)",
    "size_after": "database size (bytes)",
    "undo": "undo bookmark",
    "upload": "upload to cold storage",
}
"""Readable headings for the JSON keys that are not self-explanatory."""


def is_at_terminal() -> bool:
    """Return whether a person typed the command at a terminal, and redirected nothing.

    Only then may a command ask an optional question, or shorten output that scripts parse.
    An interactive shell gives each command its own process group, whereas a script's commands share the script's.
    """
    return (sys.platform == "win32" or os.getpgrp() == os.getpid()) and all(
        one is not None and one.isatty() for one in (sys.stdin, console.file, sys.stderr)
    )


def print_error(error: Error) -> None:
    """Print an error on standard error."""
    stderr_console.print(
        Text(type(error).__name__, "bold red")
        + Text(f": {escape_keeping_newlines(fit_advice(str(error)))}", ""),
        soft_wrap=True,
    )


def print_note(text: str) -> None:
    """Print an informational message on standard error."""
    stderr_console.print(text, soft_wrap=True)


def print_time_argument_as_utc(moment: str | None) -> None:
    """Print how a time argument was interpreted, in UTC, so that the user notices a missing time zone."""
    if moment is not None and parse_bookmark_or_none(moment) is None:
        print_note(f"Using the time {describe_point_in_time(moment)} (UTC).")


def print_key_value_pairs(facts: dict[str, object], *, as_json: bool) -> None:
    """Print named values, one on each line or as a JSON object."""
    if as_json:
        print_json(facts)
        return
    for name, value in facts.items():
        console.print(
            f"{label_for_json_key(name)}: {escape_control_characters(format_value_for_display(value))}",
            soft_wrap=True,
        )


def print_summary(text: str, facts: dict[str, object], *, as_json: bool) -> None:
    """Print a command's result: a short text at a terminal, and all named values for a script."""
    if as_json or not is_at_terminal():
        print_key_value_pairs(facts, as_json=as_json)
    else:
        console.print(text, soft_wrap=True)


def label_for_json_key(key: str) -> str:
    """Return a field's label in text output, given its key in `--json` output."""
    return _LABELS_BY_JSON_KEY.get(key, key.replace("_", " "))


def format_value_for_display(value: object) -> str:
    """Format a field's value as text for a table or report, as opposed to JSON output."""
    match value:
        case None:
            return ""
        case bool():
            return "yes" if value else "no"
        case list() | tuple():
            return ", ".join(map(str, cast("Sequence[object]", value))) or "none"
        case _:
            return str(value)


def print_list_with_heading(what: str, found: Sequence[str], *, as_json: bool) -> None:
    """Print names under a heading, one on each line, or as JSON."""
    if as_json:
        print_json({what: list(found)})
        return
    console.print(f"{label_for_json_key(what)}: {'' if found else 'none'}")
    for one in found:
        console.print(f"  {escape_control_characters(one)}")


def print_table(rows: Sequence[Mapping[str, object]], *, as_json: bool, empty: str = "") -> None:
    """Print rows with the same keys as a table or as JSON.

    In place of a table without rows, print the message that is passed as `empty`.
    """
    if as_json:
        print_json(rows)
    elif rows:
        print_query_result(
            [label_for_json_key(key) for key in rows[0]],
            ([*map(format_value_for_display, row.values())] for row in rows),
            console.file,
        )
    else:
        console.print(empty)


def print_json(value: object) -> None:
    """Print an indented JSON document. Blobs are in base64."""
    encoded = msgspec.json.encode(value, enc_hook=lambda blob: base64.b64encode(blob).decode())
    print(escape_json_for_terminal(msgspec.json.format(encoded, indent=2).decode()), file=console.file)
