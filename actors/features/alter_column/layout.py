"""Find out how SQLite would store a table, by creating it in an empty database.

A definition that SQLite cannot load would make the whole database unreadable, so none is stored without this trial.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final, NamedTuple, cast

import apsw

from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.connection import connect
from raylite.actors.sqlite.engine import Engine
from raylite.protocol.errors import NotAllowed, StatementError
from raylite.protocol.sql.tokens import quote_identifier

_VIRTUAL, _STORED = 2, 3
_FUNCTIONS_SQL: Final = (
    "SELECT name, narg, flags FROM temp.pragma_function_list WHERE NOT builtin AND type = 's'"
)
_KEYS_SQL: Final = """SELECT i.name, i.origin, c.cid, c."desc"
    FROM temp.pragma_index_list(?) AS i, temp.pragma_index_xinfo(i.name) AS c WHERE c.key"""
_REBUILD_ADVICE: Final = "Create a new table, copy the rows, drop the old table and rename the new one."


class ColumnLayout(NamedTuple):
    """What the stored rows and indexes of a table assume about one column.

    Attributes:
        keys: The table's primary key and UNIQUE constraints, in a form that can be compared.
        generated: The value of `hidden` in `PRAGMA table_xinfo`.
        affinity: "TEXT", "NUM", "INT", "REAL", or "" for none.
        default: The SQL of the default value.
    """

    keys: list[Row]
    generated: int
    affinity: str
    collation: str
    default: str | None
    has_stored_columns: bool

    @property
    def is_virtual(self) -> bool:
        return self.generated == _VIRTUAL


def read_layout(engine: Engine, create_table: str, table: str, column: str) -> ColumnLayout:
    """Return a column's layout under a definition. Raise as a client's own CREATE TABLE would."""
    with closing(cast("apsw.Connection", connect(":memory:", apsw.SQLITE_OPEN_READWRITE))) as trial:
        functions = cast("list[tuple[str, int, int]]", engine.internal_sql_runner.execute(_FUNCTIONS_SQL))
        for name, arguments, flags in functions:  # the table has no row, so none is called
            trial.create_scalar_function(name, lambda *_: None, max(arguments, -1), flags=flags)
        trial.authorizer = engine.authorizer
        try:
            trial.execute(create_table)
            trial.authorizer = None
            probe = f"{table}_affinity"
            trial.execute(
                f"CREATE TABLE {quote_identifier(probe)} AS "
                f"SELECT {quote_identifier(column)} FROM {quote_identifier(table)} WHERE 0"
            )
        except apsw.SQLError as error:
            raise StatementError(f"cannot alter {table}.{column}: {error}") from None
        select = "SELECT hidden, dflt_value, pk FROM temp.pragma_table_xinfo(?) WHERE name = ? COLLATE NOCASE"
        found = trial.execute(select, (table, column)).fetchone()
        if found is None:
            raise StatementError(f"cannot alter {table}.{column}: TO needs the definition of a column")
        generated, default, key_position = found
        _, collation, _, _, autoincrement = trial.column_metadata("main", table, column)
        keys = [(key_position, autoincrement), *trial.execute(_KEYS_SQL, (table,))]
        affinity = trial.execute("SELECT type FROM temp.pragma_table_xinfo(?)", (probe,)).get
        if key_position and trial.execute("SELECT wr FROM temp.pragma_table_list(?)", (table,)).get:
            keys.append((affinity, collation.upper()))  # they order the rows of a WITHOUT ROWID table
        stored = trial.execute(
            "SELECT count(*) FROM temp.pragma_table_xinfo(?) WHERE hidden = ?", (table, _STORED)
        ).get
        return ColumnLayout(
            cast("list[Row]", keys), generated, affinity, collation.upper(), default, stored > 0
        )


def check_can_change_in_place(old: ColumnLayout, new: ColumnLayout) -> None:
    """Raise `NotAllowed` if the new definition needs other B-trees, or records with other fields."""
    if old.keys != new.keys:
        raise NotAllowed(
            "changing a PRIMARY KEY, AUTOINCREMENT or UNIQUE constraint with ALTER COLUMN",
            "Repeat the constraint in the new definition. To change it, rebuild the table.",
        )
    if old.generated != new.generated:
        raise NotAllowed("changing how a column is generated with ALTER COLUMN", _REBUILD_ADVICE)
    if new.generated and new.has_stored_columns:  # their values would go out of date
        raise NotAllowed("altering a generated column of a table with a STORED column", _REBUILD_ADVICE)
