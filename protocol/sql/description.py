"""What can be known about a statement without running it: its parameters and its result columns."""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.sql.tokens import TokenKind, tokens_of_kinds

DESCRIBE_FUNCTION: Final = "raylite_describe"
DESCRIBE_SQL: Final = f"SELECT {DESCRIBE_FUNCTION}(?) FROM (SELECT max(rowid) FROM sqlite_schema)"
"""Returns a `Description` as JSON. Reading a table makes the connection notice a changed schema first."""


class Description(msgspec.Struct, frozen=True):
    """What SQLite reports about a compiled statement. See `Rows` for the columns and their types."""

    columns: tuple[str, ...] = ()
    declared_types: tuple[str | None, ...] = ()
    is_explain: bool = False
    is_readonly: bool = True


def parameter_names(sql: str) -> list[str | None]:
    """Return the name of each parameter, with its prefix, in SQLite's numbering. A `?` or a gap has no name."""
    names: list[str | None] = []
    seen: set[str] = set()
    for _, text, _ in tokens_of_kinds(sql, TokenKind.PARAMETER):
        if text == "?":
            names.append(None)
        elif text.startswith("?"):
            if number := min(int(text[1:10]), limits.PARAMETERS + 1):  # SQLite rejects the extremes
                names += [None] * (number - len(names))
                names[number - 1] = names[number - 1] or text
        elif text not in seen:
            seen.add(text)
            names.append(text)
    return names


def null_for_each_parameter(sql: str) -> list[None]:
    """Return a NULL for each parameter of the statement."""
    return [None] * len(parameter_names(sql))
