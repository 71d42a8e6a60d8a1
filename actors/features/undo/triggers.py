"""Splits triggers into their statements.

An undo runs with triggers off, because their effects are among the changes that it reverses. An index that stores no
rows is the exception: its changes cannot be compared, so the statements that maintain it must run.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import pairwise
from typing import Final, NamedTuple

from raylite.actors.features.undo.schema import fold
from raylite.actors.sqlite.schema import ROWID_ALIASES
from raylite.protocol.sql.tokens import Token, tokens, unquote_token

_STATEMENT_KEYWORDS: Final = frozenset({"INSERT", "REPLACE", "UPDATE", "DELETE", "SELECT", "WITH", "VALUES"})


class Step(NamedTuple):
    """A statement of a trigger. `target` is the folded name of the table that it writes, or ""."""

    sql: str
    target: str

    @property
    def names_rowid(self) -> bool:
        """Whether the statement may read or give a rowid that no column stands for."""
        return any(fold(unquote_token(one)) in (*ROWID_ALIASES, "docid") for one in tokens(self.sql))


class Trigger(NamedTuple):
    """A trigger. `event` is the SQL between its name and its BEGIN."""

    event: str
    steps: tuple[Step, ...]

    def keeping(self, targets: Container[str]) -> Trigger:
        """Return the trigger with only the statements that write these tables."""
        return Trigger(self.event, tuple(one for one in self.steps if one.target in targets))

    @property
    def definition(self) -> str:
        """The SQL that follows the name in CREATE TRIGGER."""
        return f"{self.event} BEGIN {' '.join(one.sql for one in self.steps)} END"


def parse_trigger(sql: str) -> Trigger:
    """Parse a trigger as `sqlite_schema` has it, which always starts with `CREATE TRIGGER name`."""
    parts = list(tokens(sql))
    words = [one.text.upper() for one in parts]
    # BEGIN can also be the name of a column.
    begin = next(
        n for n in range(3, len(words)) if words[n] == "BEGIN" and words[n + 1] in _STATEMENT_KEYWORDS
    )
    ends = [n for n in range(begin, len(words)) if words[n] == ";"]
    steps = [
        Step(sql[parts[before + 1].start : parts[end].end], _target(parts[before + 1 : end]))
        for before, end in pairwise([begin, *ends])
    ]
    return Trigger(sql[parts[3].start : parts[begin - 1].end], tuple(steps))


def _target(statement: list[Token]) -> str:
    words = [one.text.upper() for one in statement]
    match words:
        case ["INSERT" | "REPLACE", *_]:
            position = words.index("INTO") + 1
        case ["UPDATE", "OR", *_]:
            position = 3
        case ["UPDATE", *_]:
            position = 1
        case ["DELETE", *_]:
            position = 2
        case _:
            return ""
    return fold(unquote_token(statement[position]))
