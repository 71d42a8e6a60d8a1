"""The Schema tab: the columns, foreign keys, indexes and triggers of a table."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Final

from nicegui import ui

from raylite.policies.features.vectors import EXCLUDE_VECTOR_OBJECTS_SQL
from raylite.router.cli.ui.downloads import PendingDownloads, add_download_button
from raylite.router.cli.ui.grids import Grid, make_text_column_definition
from raylite.router.cli.ui.parts import add_table_dropdown, add_toolbar, add_toolbar_button, run_or_show_error
from raylite.router.cli.ui.table_sql import (
    BoundSql,
    Column,
    DatabaseOrPastState,
    describe_table,
    fetch_rows,
    list_tables,
)
from raylite.router.client.sync import Database

_CREATE_STATEMENTS_SQL: Final = f"""SELECT sql FROM sqlite_schema WHERE tbl_name = ? COLLATE NOCASE AND sql IS NOT NULL
AND {EXCLUDE_VECTOR_OBJECTS_SQL} ORDER BY type = 'trigger', type = 'index', name"""
_FOREIGN_KEYS_SQL: Final = 'SELECT "from", "table", "to", on_delete FROM pragma_foreign_key_list(?)'
_GRID_COLUMNS: Final = ("column", "type", "constraints", "default", "references")
_EXPORT_OPTIONS_BY_MENU_LABEL: Final = {
    "Schema as SQL": ("-schema.sql", False),
    "Database as SQL": (".sql", True),
    "Database as SQLite file": (".sqlite", True),
}
"""For each entry of the download menu, the suffix of the file name and whether the export includes the rows."""


@dataclass(frozen=True)
class TableSchemaDisplay:
    """A table's schema for display: one row for each column, and the SQL of the table, its indexes and triggers."""

    columns: list[dict[str, str]]
    create_statements_sql: str


def read_table_schema(source: DatabaseOrPastState, name: str) -> TableSchemaDisplay:
    """Return the schema of a table or view."""
    references: dict[str, list[str]] = {}
    for column, parent, target, on_delete in fetch_rows(source, BoundSql(_FOREIGN_KEYS_SQL, (name,))):
        words = f"{parent!s}({target!s})" if target else str(parent)
        words += "" if on_delete == "NO ACTION" else f" ON DELETE {on_delete!s}"
        references.setdefault(str(column).lower(), []).append(words)
    columns = [
        {
            "column": one.name, "type": one.type, "constraints": _format_constraints(one), "default": one.default or "",
            "references": ", ".join(references.get(one.name.lower(), ())),
        }
        for one in describe_table(source, name).columns
    ]  # fmt: skip
    return TableSchemaDisplay(
        columns,
        "\n\n".join(f"{sql!s};" for (sql,) in fetch_rows(source, BoundSql(_CREATE_STATEMENTS_SQL, (name,)))),
    )


def _format_constraints(column: Column) -> str:
    held = {
        "PRIMARY KEY": column.primary_key_position,
        "NOT NULL": column.not_null,
        "GENERATED": column.is_generated,
    }
    return ", ".join(name for name, holds in held.items() if holds)


class SchemaTab:
    """The tab that shows the schema of one table at a time, and offers the whole database for download."""

    def __init__(self, database: Database, downloads: PendingDownloads) -> None:
        self._database, self._pending_downloads = database, downloads
        with add_toolbar():
            self._table_dropdown = add_table_dropdown().on_value_change(self._show_schema)
            add_toolbar_button("Refresh", "refresh", self.refresh)
            ui.space()
            add_download_button(_EXPORT_OPTIONS_BY_MENU_LABEL, self._download_database_export)
        self._grid = Grid([make_text_column_definition(name, name) for name in _GRID_COLUMNS])
        self._schema_sql_label = ui.label().classes(
            "w-full max-h-[40vh] overflow-auto rounded p-3 bg-gray-500/10"
        )
        self._schema_sql_label.classes("font-mono whitespace-pre-wrap empty:hidden")

    async def refresh(self) -> None:
        """Read the list of tables and the chosen table's schema again."""
        if (tables := await run_or_show_error(partial(list_tables, self._database))) is None:
            return
        chosen = self._table_dropdown.value
        self._table_dropdown.set_options(
            [*tables], value=chosen if chosen in tables else next(iter(tables), None)
        )
        if self._table_dropdown.value == chosen:  # otherwise the change has shown it
            await self._show_schema()

    async def _show_schema(self) -> None:
        name = self._table_dropdown.value
        schema = (
            None
            if name is None
            else await run_or_show_error(partial(read_table_schema, self._database, name))
        )
        if name == self._table_dropdown.value:
            self._grid.set_rows(schema.columns if schema else ())
            self._schema_sql_label.text = schema.create_statements_sql if schema else ""

    async def _download_database_export(self, choice: str) -> None:
        ending, has_rows = _EXPORT_OPTIONS_BY_MENU_LABEL[choice]
        await self._pending_downloads.start_download(
            self._database.name + ending, partial(self._database.export, data=has_rows)
        )
