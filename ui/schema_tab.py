"""The Schema tab: the columns, foreign keys, indexes and triggers of a table."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from nicegui import ui

from raylite.client.sync import Database, Past
from raylite.protocol.errors import Error
from raylite.protocol.features.vectors import EXCLUDE_VECTOR_OBJECTS_SQL
from raylite.protocol.tokens import Scope
from raylite.ui.constraints import read_foreign_keys, read_unique_keys
from raylite.ui.dialogs import FormDialog
from raylite.ui.downloads import PendingDownloads, add_download_button
from raylite.ui.edits import PendingEdits
from raylite.ui.grids import Grid, make_text_column_definition
from raylite.ui.location import Location, Navigator
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    add_heading,
    add_toolbar,
    add_toolbar_button,
    show_error_messages,
)
from raylite.ui.schema_editor import CREATE_TABLE, SCHEMA_CHANGES, change_schema
from raylite.ui.system import System
from raylite.ui.table_sql import BoundSql, Column, DatabaseOrPastState, describe_table, fetch_rows

_CREATE_STATEMENTS_SQL: Final = f"""SELECT sql FROM sqlite_schema WHERE tbl_name = ? COLLATE NOCASE AND sql IS NOT NULL
AND {EXCLUDE_VECTOR_OBJECTS_SQL} ORDER BY type = 'trigger', type = 'index', name"""
_GRID_COLUMNS: Final = ("column", "type", "constraints", "default", "references")
_EXPORT_OPTIONS_BY_MENU_LABEL: Final = {
    "Schema as SQL": ("-schema.sql", False),
    "Database as SQL": (".sql", True),
    "Database as SQLite file": (".sqlite", True),
}
"""For each entry of the download menu, the suffix of the file name and whether the export includes the rows."""
_PAST_EXPORT_LABEL: Final = "An earlier state\N{HORIZONTAL ELLIPSIS}"


@dataclass(frozen=True)
class TableSchemaDisplay:
    """A table's schema for display: one row for each column, and the SQL of the table, its indexes and triggers."""

    columns: list[dict[str, str]]
    create_statements_sql: str


def read_table_schema(source: DatabaseOrPastState, name: str) -> TableSchemaDisplay:
    """Return the schema of a table or view."""
    foreign_keys = read_foreign_keys(source, name)
    unique_keys = read_unique_keys(source, name)
    columns = [
        {
            "column": one.name, "type": one.type, "constraints": _format_constraints(one, unique_keys),
            "default": one.default or "",
            "references": ", ".join(str(key) for key in foreign_keys if one.name in key.columns),
        }
        for one in describe_table(source, name).columns
    ]  # fmt: skip
    return TableSchemaDisplay(
        columns,
        "\n\n".join(f"{sql!s};" for (sql,) in fetch_rows(source, BoundSql(_CREATE_STATEMENTS_SQL, (name,)))),
    )


def _format_constraints(column: Column, unique_keys: Sequence[Sequence[str]]) -> str:
    held = {
        "PRIMARY KEY": column.primary_key_position,
        "NOT NULL": column.not_null,
        "GENERATED": column.is_generated,
    }
    unique = (
        "UNIQUE" if len(key) == 1 else f"UNIQUE ({', '.join(key)})"
        for key in unique_keys
        if column.name in key
    )
    return ", ".join([*(name for name, holds in held.items() if holds), *unique])


class SchemaTab:
    """The tab that shows and changes the schema of one table at a time, and offers the whole database for download."""

    def __init__(
        self,
        database: Database,
        system: System,
        downloads: PendingDownloads,
        edits: PendingEdits,
        navigator: Navigator,
    ) -> None:
        self._edits = edits
        self._database = database
        self._pending_downloads = downloads
        self._navigator = navigator
        self._column_names: list[str] = []
        self._table_name: str | None = None
        with add_toolbar():
            self._heading = add_heading()
            add_toolbar_button("Refresh", "refresh", navigator.reload)
            ui.space()
            with ui.dropdown_button("Change", auto_close=True).props("flat dense no-caps") as menu:
                self._change_items = {
                    one: ui.item(one, on_click=partial(self._change, one)) for one in SCHEMA_CHANGES
                }
            menu.visible = system.has_scope(Scope.WRITE)
            if system.has_scope(Scope.ADMIN):
                add_download_button(
                    [*_EXPORT_OPTIONS_BY_MENU_LABEL, _PAST_EXPORT_LABEL], self._download_database_export
                )
        self._error_panel = ui.column().classes("w-full empty:hidden")
        self._grid = Grid(
            [make_text_column_definition(name, name) for name in _GRID_COLUMNS], "No table to show"
        )
        self._sql_label = ui.label().classes("w-full max-h-[40vh] overflow-auto rounded p-3 bg-gray-500/10")
        self._sql_label.classes("font-mono whitespace-pre-wrap empty:hidden")

    async def show(self, location: Location) -> None:
        """Read and show the schema of the location's table."""
        name = self._table_name = location.table
        self._heading.text = name or ""
        self._sql_label.text = ""
        self._grid.show_loading()
        schema = TableSchemaDisplay([], "")
        problems = []
        try:
            if name is not None:
                schema = await asyncio.to_thread(read_table_schema, self._database, name)
        except Error as error:
            problems = [str(error)]
        if name == self._table_name:
            show_error_messages(self._error_panel, problems)
            self._grid.set_rows(schema.columns)
            self._sql_label.text = schema.create_statements_sql
            self._column_names = [one["column"] for one in schema.columns]
            for title, item in self._change_items.items():
                item.enabled = title == CREATE_TABLE or bool(schema.columns)

    async def _change(self, title: str) -> None:
        shown = await change_schema(
            self._database, title, self._table_name or "", self._column_names, self._edits
        )
        if shown:
            await self._navigator.go_to(shown)
            await self._navigator.reload()  # for the row counts

    async def _download_database_export(self, choice: str) -> None:
        name = self._database.name
        source: DatabaseOrPastState = self._database
        if choice == _PAST_EXPORT_LABEL:
            if (answer := await self._ask_for_past_export()) is None:
                return
            source, choice = answer
            name += f"-{source.bookmark}"
        ending, has_rows = _EXPORT_OPTIONS_BY_MENU_LABEL[choice]
        await self._pending_downloads.start_download(name + ending, partial(source.export, data=has_rows))

    async def _ask_for_past_export(self) -> tuple[Past, str] | None:
        """Ask for a past state and an entry of the download menu. Return None on cancel."""
        form = FormDialog("Download an earlier state")
        with form.fields:
            moment = form.add_input("Time or bookmark", "10 minutes ago, or 2026-01-31T12:00:00Z")
            labels = [*_EXPORT_OPTIONS_BY_MENU_LABEL]
            choice = ui.select(labels, label="Format", value=labels[-1])
            choice.props(INPUT_FIELD_STYLE_PROPS).classes("w-full")
        return await form.ask("Download", lambda: (self._database.at(moment.value or ""), str(choice.value)))
