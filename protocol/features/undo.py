"""The results of listing a database's commits, comparing two of its states, and undoing the changes between them."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from raylite.protocol.json_encoding import make_json_encodable

DEFAULT_COMMITS_PER_PAGE: Final = 50
MAX_COMMITS_PER_PAGE: Final = 1000
DEFAULT_SAMPLE_ROWS: Final = 10
MAX_SAMPLE_ROWS: Final = 1000

ShownValue = int | float | str | None
"""A value for display, which JSON can carry."""


@make_json_encodable
class Commit(msgspec.Struct, frozen=True):
    """One commit of a database, returned by `Database.commits`. Concurrent writes can share a commit.

    Attributes:
        bookmark: The bookmark of the state after the commit.
        previous: The bookmark of the state before it.
        time_us: The time of the commit, as Unix time in microseconds.
        size_bytes: The size of the pages that the commit wrote.
    """

    bookmark: str
    previous: str
    time_us: int
    size_bytes: int


class CommitPage(msgspec.Struct, frozen=True):
    """Some commits, newest first."""

    commits: tuple[Commit, ...]


@make_json_encodable
class RowDifference(msgspec.Struct, frozen=True):
    """A row that differs between two states. Its values are for display.

    A long value is cut and ends in `…`. A BLOB or an infinity is the text of its SQL literal.

    Attributes:
        before: The values in the first state, or None for an inserted row.
        after: The values in the second state, or None for a deleted row.
        changed: The names of the columns that differ in an updated row.
    """

    before: tuple[ShownValue, ...] | None
    after: tuple[ShownValue, ...] | None
    changed: tuple[str, ...] = ()

    @property
    def change(self) -> Literal["inserted", "updated", "deleted"]:
        """What happened to the row."""
        return "inserted" if self.before is None else "deleted" if self.after is None else "updated"


@make_json_encodable
class TableDifference(msgspec.Struct, frozen=True):
    """The rows of one table that differ between two states.

    Attributes:
        table: The table's name.
        inserted: The number of rows that only the second state has.
        updated: The number of rows whose values differ.
        deleted: The number of rows that only the first state has.
        columns: The columns that were compared. Generated columns are left out.
        key: The columns by which rows were matched: the primary key, or else the rowid.
        rows: A sample of the inserted, of the updated and of the deleted rows.
    """

    table: str
    inserted: int
    updated: int
    deleted: int
    columns: tuple[str, ...]
    key: tuple[str, ...]
    rows: tuple[RowDifference, ...]


@make_json_encodable
class SchemaDifference(msgspec.Struct, frozen=True):
    """A part of the schema that differs between two states.

    Attributes:
        kind: `"table"`, `"index"`, `"view"`, `"trigger"`, or `"pragma"` for `user_version` and `application_id`.
        name: Its name.
        before: Its SQL in the first state, or None if it did not exist.
        after: Its SQL in the second state, or None.
    """

    kind: str
    name: str
    before: str | None
    after: str | None

    @property
    def change(self) -> Literal["created", "altered", "dropped"]:
        """What happened to it."""
        return "created" if self.before is None else "dropped" if self.after is None else "altered"


@make_json_encodable
class Difference(msgspec.Struct, frozen=True):
    """The changes that lead from one state of a database to another, returned by `Database.diff`.

    It is false if there are none.

    Attributes:
        start: The bookmark of the first state.
        end: The bookmark of the second state.
        schema: The changes of the schema.
        tables: The tables whose rows differ.
        indexes: The virtual tables that differ but store no rows to compare, such as an external-content FTS index.
    """

    start: str
    end: str
    schema: tuple[SchemaDifference, ...] = ()
    tables: tuple[TableDifference, ...] = ()
    indexes: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.schema or self.tables or self.indexes)


@make_json_encodable
class Undone(msgspec.Struct, frozen=True):
    """The result of `Database.undo`. To reverse an undo, undo the changes from `previous` to `bookmark`.

    Attributes:
        bookmark: The bookmark of the database immediately after the undo. It equals `previous` if nothing was written.
        previous: The bookmark of the database immediately before the undo.
        changes: What the undo does. For example, the rows that it puts back count as inserted.
    """

    bookmark: str
    previous: str
    changes: Difference
