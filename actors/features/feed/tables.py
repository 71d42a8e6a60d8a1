"""Decide which tables the change feed records, and follow them through schema changes."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import apsw
from msgspec.structs import replace

from raylite.actors.sqlite.internal_sql import InternalSqlRunner
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, NotAllowed, ParameterError, StatementError
from raylite.protocol.features.feed import (
    FeedSettings,
    FeedSettingsChange,
    FeedTable,
    RecordingGapEntry,
    SchemaChangeEntry,
    casefold_table_name,
)
from raylite.protocol.features.vectors import is_vector_index_object

_XINFO_VIRTUAL_GENERATED_CODE: Final = 2
"""The value of `hidden` in `PRAGMA table_xinfo` for a VIRTUAL generated column."""
_RESERVED_TABLE_PREFIXES: Final = (b"sqlite_", b"_raylite_")
_TABLE_DEFINITION_SQL: Final = (
    "SELECT name, type, sql FROM sqlite_schema WHERE name = ? COLLATE NOCASE AND type != 'trigger'"
)
_TABLE_NAMES_SQL: Final = "SELECT name FROM sqlite_schema WHERE type = 'table'"
_TABLE_KIND_DESCRIPTIONS: Final = {
    "virtual": "a virtual table",
    "shadow": "part of a virtual table",
    "view": "a view",
}


class TableRename(NamedTuple):
    """The names of a table before and after ALTER TABLE."""

    old_name: str
    new_name: str


class FeedSettingsPlanner:
    """Computes the change feed's settings after a schema change or a request to alter the feed. It writes nothing."""

    def __init__(self, internal: InternalSqlRunner) -> None:
        self._internal_sql = internal

    def table_names(self) -> set[str]:
        return {str(name) for (name,) in self._internal_sql.execute(_TABLE_NAMES_SQL)}

    def settings_after_alter_request(
        self, settings: FeedSettings, alteration: FeedSettingsChange
    ) -> tuple[FeedSettings, list[RecordingGapEntry]]:
        """Return the feed's settings after a request to enable or disable tables, or to change the retention.

        For each table that is enabled again, also return a feed entry which says that changes may be missing.
        Raises if a table is missing or cannot be recorded, there are too many, or the retention is invalid.
        """
        tables = {casefold_table_name(one.name): one for one in settings.tables}
        absent = {casefold_table_name(name): name for name in settings.absent}
        disabled = {casefold_table_name(name): name for name in settings.disabled}
        gaps = []
        for name in alteration.tables_to_enable:
            table = tables[casefold_table_name(name)] = self._require_feed_eligible_table(name)
            if disabled.pop(casefold_table_name(name), None) is not None:
                gaps.append(RecordingGapEntry(table.name))
        for name in alteration.tables_to_disable:
            key = casefold_table_name(name)
            if key in tables or key in absent:
                disabled[key] = tables.pop(key).name if key in tables else absent.pop(key)
            elif key not in disabled and not self._internal_sql.execute_with_params(
                _TABLE_DEFINITION_SQL, name
            ):
                raise StatementError(f"no such table: {name}")
        if alteration.tables_to_enable and len(tables) > limits.FEED_TABLES:
            advice = "Enable the change feed for fewer tables."
            raise LimitExceeded("the change feed", len(tables), limits.FEED_TABLES, "tables", advice)
        seconds = settings.keep_seconds if alteration.keep_seconds is None else alteration.keep_seconds
        size = settings.keep_bytes if alteration.keep_bytes is None else alteration.keep_bytes
        if not (0 <= seconds < math.inf and size >= 0):
            raise ParameterError("the retention limits of the change feed must not be negative")
        size = min(size, limits.DATABASE_BYTES)
        return FeedSettings(
            (*tables.values(),), (*absent.values(),), (*disabled.values(),), seconds, size
        ), gaps

    def settings_after_schema_change(
        self, settings: FeedSettings, sql: str, rename: TableRename | None
    ) -> tuple[FeedSettings, list[SchemaChangeEntry]]:
        """Return the feed's settings after the schema statement `sql`, and the feed entries that report the change.

        The feed follows a renamed table, and also keeps the old name. A migration that rebuilds a table therefore does
        not end the table's feed.

        Raises:
            NotAllowed: The feed can no longer record one of its tables.
        """
        tables: dict[bytes, FeedTable] = {}
        entries = []
        absent = [*settings.absent]
        for old in settings.tables:
            is_renamed = rename is not None and rename.old_name == old.name
            new = self._read_table_definition(rename.new_name if rename and is_renamed else old.name, old)
            if new is None or is_renamed:
                absent.append(old.name)
            if new is not None:
                tables[casefold_table_name(new.name)] = new
            if new is None or (new.name, new.columns) != (old.name, old.columns):
                entries.append(SchemaChangeEntry(old, new, sql))
        for name in settings.absent:
            if (
                casefold_table_name(name) not in tables
                and (new := self._read_table_definition(name)) is not None
            ):
                tables[casefold_table_name(name)] = new
                entries.append(SchemaChangeEntry(None, new, sql))
        followed = replace(
            settings,
            tables=(*tables.values(),),
            absent=tuple(name for name in absent if casefold_table_name(name) not in tables),
            disabled=tuple(name for name in settings.disabled if casefold_table_name(name) not in tables),
        )
        return followed, entries

    def _require_feed_eligible_table(self, name: str) -> FeedTable:
        if casefold_table_name(name).startswith(_RESERVED_TABLE_PREFIXES) or is_vector_index_object(name):
            raise NotAllowed(
                f"a change feed of the internal table {name!r}", "Choose one of your own tables."
            )
        if (table := self._read_table_definition(name)) is not None:
            return table
        if (kind := self._table_kind(name)) is None:
            raise StatementError(f"no such table: {name}")
        raise NotAllowed(
            f"a change feed of {name!r}, which is {_TABLE_KIND_DESCRIPTIONS[kind]},",
            "Choose the ordinary table that holds the data.",
        )

    def _read_table_definition(self, name: str, known: FeedTable | None = None) -> FeedTable | None:
        """Return the definition of the ordinary table with this name, or None. Reuse `known` if it is still current."""
        found = self._internal_sql.execute_with_params(_TABLE_DEFINITION_SQL, name)
        if not found or found[0][1] != "table":
            return None
        name = str(found[0][0])
        sql = str(found[0][2])
        if known is not None and known.sql == sql:
            return known
        if self._table_kind(name) != "table":
            return None
        columns = self._internal_sql.execute(f"PRAGMA main.table_xinfo({apsw.format_sql_value(name)})")
        for _, column, *_, hidden in columns:
            # APSW cannot read the rows of such a table in the preupdate hook.
            if hidden == _XINFO_VIRTUAL_GENERATED_CODE:
                raise NotAllowed(
                    f"the VIRTUAL generated column {column!r} in the change feed of table {name!r}",
                    "Declare the column as STORED, or leave the table out of the feed with `disable_changes()`.",
                )
        key = sorted((int(str(one[5])), str(one[1])) for one in columns if one[5])
        names = [str(one[1]) for one in columns]
        types = [str(one[2]) for one in columns]
        return FeedTable(name, names, types, [column for _, column in key], sql)

    def _table_kind(self, name: str) -> str | None:
        found = self._internal_sql.execute(f"PRAGMA main.table_list({apsw.format_sql_value(name)})")
        return str(found[0][2]) if found else None
