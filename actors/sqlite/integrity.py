"""Tell a damaged file from a database whose own SQL has left it inconsistent.

`PRAGMA integrity_check` reports both. Only the first calls for another copy of the file. The second is in every copy,
and any client that may write can cause it, so it must not restart a primary or fail a backup.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple, cast

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.schema import read_computed_indexes, read_virtual_tables
from raylite.protocol.sql.tokens import quote_identifier
from raylite.protocol.wording import shorten
from raylite.runtime.platform.machine import boottime

_BTREE_HEADING: Final = "***"
_VIOLATED_CONSTRAINT_PATTERN: Final = re.compile(r"CHECK constraint failed in |\S+ value in ")
_CONTENT_ERRORS: Final = (
    apsw.SQLError,
    apsw.AuthError,
    apsw.TooBigError,
    apsw.NoMemError,
    UnicodeDecodeError,
)
"""What the SQL of a schema can raise while it is evaluated."""
_VM_STEPS_PER_PROGRESS_CALLBACK: Final = 1000
_MAX_FINDING_CHARACTERS: Final = 300


class Findings(NamedTuple):
    """What is wrong with the ordinary tables and indexes of a database.

    Attributes:
        damage: Faults of pages and b-trees, including an index that disagrees with the columns that it copies.
        stale_indexes: The names of indexes whose expression or condition no longer gives the stored entries.
        violations: Rows that violate a constraint, or for which the schema's SQL fails.
    """

    damage: list[str]
    stale_indexes: set[str]
    violations: list[str]

    @property
    def warnings(self) -> list[str]:
        """The findings that are no damage, each with its cure."""
        return [
            *(f"an index is out of date. Run: REINDEX {_shown(one)}" for one in sorted(self.stale_indexes)),
            *(f"a row violates the schema ({one}). Correct or delete it" for one in self.violations),
        ]


def check_btrees(connection: Connection) -> Findings:
    """Check everything except virtual tables, whose modules the connection loses. This reads the whole file."""
    connection.set_authorizer(None)
    cast("apsw.Connection", connection).drop_modules(None)
    found = Findings([], set(), [])
    try:
        connection.execute("PRAGMA writable_schema=RESET")  # disconnects the virtual tables
        for (row,) in connection.execute("PRAGMA integrity_check", can_cache=False):
            if row != "ok":
                _classify(connection, str(row), found)
    except (apsw.CorruptError, apsw.NotADBError) as error:
        found.damage.append(str(error))
    except _CONTENT_ERRORS as error:  # SQLite reports on all pages before it evaluates a row
        found.violations.append(shorten(f"the check stopped at: {error}", _MAX_FINDING_CHARACTERS))
    return found


def _classify(connection: Connection, row: str, found: Findings) -> None:
    text = shorten(row, _MAX_FINDING_CHARACTERS)
    if row.startswith(_BTREE_HEADING):
        found.damage.extend(row.splitlines()[1:])
    elif _VIOLATED_CONSTRAINT_PATTERN.match(row):
        if text not in found.violations:
            found.violations.append(text)
    elif stale := [one for one in read_computed_indexes(connection) if f" index {one} " in f" {row} "]:
        found.stale_indexes.update(stale)
    else:
        found.damage.append(text)


def check_virtual_tables(connection: Connection, seconds: float) -> Iterator[str]:
    """Yield a warning for each virtual table that finds fault with itself. `check_btrees` covers their pages.

    The time is limited, because the content of a full-text index can be an endless view.
    """
    deadline = boottime() + seconds
    tables = read_virtual_tables(connection)
    connection.set_progress_handler(lambda: boottime() > deadline, _VM_STEPS_PER_PROGRESS_CALLBACK)
    try:
        for name, module in tables.items():
            shown = _shown(name)
            try:
                [(verdict,), *_] = connection.execute(
                    f"PRAGMA integrity_check({apsw.format_sql_value(name)})", can_cache=False
                )
            except (apsw.Error, *_CONTENT_ERRORS) as error:
                verdict = str(error)
            if boottime() > deadline:  # FTS4 can report "ok" for a check that was interrupted
                yield f"the check of the virtual tables stopped at {shown}, after {seconds:.0f} s"
                return
            if verdict == "ok":
                continue
            rebuild = f"Run: INSERT INTO {shown} ({shown}) VALUES ('rebuild')"
            cure = rebuild if module.startswith("fts") else "Drop it and create it again"
            reason = shorten(str(verdict), _MAX_FINDING_CHARACTERS)
            yield f"the virtual table {shown} does not match its content ({reason}). {cure}"
    finally:
        connection.set_progress_handler(None)


def _shown(name: str) -> str:
    return quote_identifier(shorten(name, _MAX_FINDING_CHARACTERS))
