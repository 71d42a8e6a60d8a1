"""Finds the parts of triggers that write to virtual tables.

An undo runs with triggers off, because their effects are among the changes that it reverses. An index that stores no
rows is the exception: its changes cannot be compared, so the statements that maintain it must run.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import islice, pairwise
from typing import Final, NamedTuple

from raylite.actors.features.undo.schema import fold
from raylite.protocol.sql.tokens import Token, tokens, unquote_token

_STATEMENT_KEYWORDS: Final = frozenset({"INSERT", "REPLACE", "UPDATE", "DELETE", "SELECT", "WITH", "VALUES"})


class Step(NamedTuple):
    """A statement of a trigger.

    Attributes:
        target: The folded name of the table that it writes, or "".
        reads_tables: Whether it, or the trigger's WHEN clause, reads rows other than the changed one.
        is_conditional: Whether it may write nothing for some rows.
    """

    sql: str
    target: str
    reads_tables: bool
    is_conditional: bool


class Trigger(NamedTuple):
    """A trigger. `event` is the SQL between its name and its BEGIN."""

    event: str
    steps: tuple[Step, ...]

    def keeping(self, targets: Container[str]) -> Trigger:
        """Return the trigger with only the statements that write these tables."""
        return Trigger(self.event, tuple(one for one in self.steps if one.target in targets))

    @property
    def moment(self) -> tuple[bool, str]:
        """Whether the trigger runs after the write, and the write's keyword, such as UPDATE."""
        first, second = (one.text.upper() for one in islice(tokens(self.event), 2))
        return first == "AFTER", second if first in ("BEFORE", "AFTER") else first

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
    steps = []
    for before, end in pairwise([begin, *ends]):
        step = words[before + 1 : end]
        reads_tables = any(
            word == "FROM" and previous not in ("DELETE", "DISTINCT")
            for previous, word in pairwise([*words[:begin], *step])
        )
        is_conditional = "WHEN" in words[:begin] or "SELECT" in step or "AND" in step
        text = sql[parts[before + 1].start : parts[end].end]
        steps.append(Step(text, _target(parts[before + 1 : end]), reads_tables, is_conditional))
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
