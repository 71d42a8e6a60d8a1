"""The Tables tab: browses and edits one table. SQLite does all sorting, filtering and paging."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from nicegui import ui

from raylite.client.sync import Database, Past
from raylite.protocol.errors import Error
from raylite.protocol.query import Value
from raylite.protocol.tokens import Scope
from raylite.protocol.wording import count_with_noun
from raylite.ui.constraints import ForeignKey, read_foreign_keys
from raylite.ui.deletion import DeletionEffect, delete_rows
from raylite.ui.dialogs import ask_for_new_row_and_insert, confirm
from raylite.ui.downloads import (
    SUFFIXES_BY_DOWNLOAD_FORMAT,
    PendingDownloads,
    add_download_button,
    write_table_to_file,
)
from raylite.ui.edits import PendingEdits
from raylite.ui.filter_bar import FilterBar
from raylite.ui.grids import ROWS_PER_PAGE, Pager, SqliteRowsGrid
from raylite.ui.location import Location, Navigator
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    LOADING_TEXT,
    add_heading,
    add_toolbar,
    add_toolbar_button,
    run_or_show_error,
    show_error_messages,
)
from raylite.ui.schema_editor import CREATE_TABLE, change_schema
from raylite.ui.system import System
from raylite.ui.table_sql import (
    DatabaseOrPastState,
    SortOrder,
    Table,
    describe_table,
    fetch_rows,
    fetch_stored_rows,
    list_tables,
)
from raylite.ui.values import CELL_INPUT_HINT, parse_cell_input

ROW_COUNT_TIMEOUT_SECONDS: Final = 5.0
"""The timeout for counting the rows that match the table browser's filters. After it, the page shows no total."""
_WARN_BEFORE_LEAVING_JS: Final = """addEventListener("beforeunload", (event) => {
  if (document.querySelector(".unsaved-edits")?.textContent) event.preventDefault();
})"""


class TablesTab:
    """The tab that browses and edits a table. It can also show an earlier state, which is read-only."""

    def __init__(
        self,
        database: Database,
        system: System,
        downloads: PendingDownloads,
        edits: PendingEdits,
        navigator: Navigator,
    ) -> None:
        self._database = database
        self._pending_downloads = downloads
        self._source: DatabaseOrPastState = database
        self._navigator = navigator
        self._location = Location("tables")
        self._foreign_keys: Sequence[ForeignKey] = ()
        self._selected_table: Table | None = None
        self._sort_order: SortOrder | None = None
        self._rows_by_id: dict[str, Sequence[Value]] = {}
        self._total_row_count: int | None = None
        self._selected_row_ids: list[str] = []
        self._has_columns = False
        self._discard_titles: list[str] = []
        self._may_write = system.has_scope(Scope.WRITE)
        self._edits = edits
        self._user_action_lock = asyncio.Lock()  # requests take effect in the order of the clicks
        with add_toolbar():
            self._heading = add_heading()
            filter_button = add_toolbar_button("Filter", "filter_alt", None)
            add_toolbar_button("Refresh", "refresh", navigator.reload)
            self._as_of_time_input = (
                ui.input("As of (time or bookmark)")
                .props(f"{INPUT_FIELD_STYLE_PROPS} clearable")
                .classes("w-full sm:w-64")
            )
            self._as_of_time_input.on("keydown.enter", self._go_to_moment).on("clear", self._go_to_moment)
            ui.space()
            self._create_table_button = add_toolbar_button(CREATE_TABLE, "table_chart", self._create_table)
            self._add_row_button = add_toolbar_button("Add row", "add", self._add_row)
            self._delete_button = add_toolbar_button("Delete rows", "delete", self._delete_selected_rows)
            self._download_button = add_download_button(SUFFIXES_BY_DOWNLOAD_FORMAT, self._download_rows)
        self._add_row_button.visible = self._delete_button.visible = self._may_write
        self._as_of_time_input.visible = system.has_scope(Scope.ADMIN)
        self._filter_bar = FilterBar(
            lambda conditions: navigator.go_to(replace(self._location, conditions=conditions))
        )
        filter_button.on_click(self._filter_bar.toggle_form)
        self._error_panel = ui.column().classes("w-full empty:hidden")
        self._grid = SqliteRowsGrid(self._set_sort_order, self._edits)
        self._grid.on_row_selection_change(self._on_rows_selected)
        self._grid.ag_grid_element.on("cellEditRequest", self._on_cell_edited, ["rowId", "colId", "newValue"])
        # The bar is below the grid, so that no row moves under the pointer when it appears.
        with add_toolbar().classes("notice-warning rounded px-3 py-1") as save_bar:
            self._unsaved_label = (
                ui.label().props("role=status").classes("unsaved-edits flex-1 [overflow-wrap:anywhere]")
            )
            self._discard_buttons = ui.row().classes("gap-0")
            self._grid.on_click_after_edit(ui.button("Save").props("unelevated no-caps"), self._save_edits)
        save_bar.bind_visibility_from(self._unsaved_label, "text", bool)
        ui.run_javascript(_WARN_BEFORE_LEAVING_JS)
        with add_toolbar():
            self._pager = Pager(self._show_current_page)
            ui.space()
            self._hint_label = ui.label().classes("muted text-xs")
        self._open_table(None, database)

    async def show(self, location: Location) -> None:
        """Read and show the rows that a location names."""
        async with self._user_action_lock:
            previous = self._location
            self._location = location
            name = location.table
            self._heading.text = name or ""
            if location.at != previous.at:
                self._as_of_time_input.value = location.at
            if (name, location.at) != (previous.table, previous.at):
                self._open_table(None, self._database)
            elif location.conditions != previous.conditions:
                self._pager.offset = 0
                self._grid.show_loading()
                self._grid.scroll_to_top()
            try:
                source, table, self._foreign_keys = await asyncio.to_thread(self._describe, location)
            except Error as error:
                self._open_table(None, self._database)
                self._grid.show_note("The table could not be read.")
                show_error_messages(self._error_panel, [str(error)])
                return
            self._open_table(table, source)
            await self._load_page()
        await self._count_matching_rows()

    def _describe(self, location: Location) -> tuple[DatabaseOrPastState, Table | None, list[ForeignKey]]:
        source = self._database.at(location.at) if location.at else self._database
        # Without a table, listing again tells an empty database from one that cannot be read.
        name = next(iter(list_tables(source)), None) if location.table is None else location.table
        if name is None:
            return source, None, []
        return source, describe_table(source, name), read_foreign_keys(source, name)

    async def _go_to_moment(self) -> None:
        await self._navigator.go_to(replace(self._location, at=(self._as_of_time_input.value or "").strip()))

    def _open_table(self, table: Table | None, source: DatabaseOrPastState) -> None:
        """Show a table from the current or an earlier database state. Keep the sorting and page if possible."""
        is_same = table is not None and table == self._selected_table
        self._selected_table = table
        self._source = source
        self._total_row_count = None
        self._filter_bar.show(table.columns if table else (), self._location.conditions)
        if not is_same:
            self._sort_order = None
            self._rows_by_id = {}
            self._selected_row_ids = []
            self._has_columns = False
            self._pager.reset_to_first_page()
            self._grid.show_note(LOADING_TEXT)
        self._create_table_button.visible = False
        self._add_row_button.enabled = self._is_editable
        self._download_button.enabled = table is not None
        self._on_rows_selected(self._selected_row_ids)
        if self._is_editable:
            self._hint_label.text = f"Double-click a cell to edit it, then save. {CELL_INPUT_HINT}"
        elif not self._may_write:
            self._hint_label.text = "Read-only: the token cannot write."
        elif isinstance(source, Past):
            self._hint_label.text = f"Read-only state at bookmark {source.bookmark}"
        else:
            self._hint_label.text = "Read-only: these rows have no key." if table else ""

    @property
    def _is_editable(self) -> bool:
        return (
            self._may_write
            and self._source is self._database
            and self._selected_table is not None
            and bool(self._selected_table.key_columns)
        )

    async def _set_sort_order(self, sort: SortOrder | None) -> None:
        if sort is not None and (
            self._selected_table is None or sort.column_index >= len(self._selected_table.columns)
        ):
            return  # the click was on the previous table
        self._sort_order = sort
        self._pager.offset = 0
        await self._show_current_page()

    async def _show_current_page(self) -> None:
        async with self._user_action_lock:
            self._grid.show_loading()
            await self._load_page()
            self._grid.scroll_to_top()

    async def _load_page(self) -> None:
        show_error_messages(self._error_panel, [])
        if (table := self._selected_table) is None:
            self._create_table_button.visible = may_create = (
                self._may_write and self._source is self._database
            )
            advice = f' Click "{CREATE_TABLE}", or use the SQL tab.' if may_create else ""
            self._grid.show_note(f"This database has no tables.{advice}")
            return
        offset = self._pager.offset
        found = []
        try:
            sql = table.select_page_sql(
                self._filter_bar.active_filters, self._sort_order, ROWS_PER_PAGE + 1, offset
            )
            found = await asyncio.to_thread(fetch_stored_rows, self._source, sql)
        except Error as error:
            show_error_messages(self._error_panel, [str(error)])
            self._total_row_count = None
        else:
            if offset and not found:  # the rows of this page were deleted
                self._pager.offset = 0
                await self._load_page()
                return
            if len(found) <= ROWS_PER_PAGE:
                self._total_row_count = offset + len(found)
            elif self._total_row_count is not None and self._total_row_count < offset + len(found):
                # The table has grown.
                self._total_row_count = None
        split = len(table.key_columns)
        has_more = len(found) > ROWS_PER_PAGE
        self._rows_by_id = {
            _grid_row_id(table.name, row[:split] or number): row
            for number, row in enumerate(found[:ROWS_PER_PAGE], offset)
        }
        self._draw_rows(table)
        self._pager.show_row_range(len(self._rows_by_id), self._total_row_count, has_more=has_more)

    def _draw_rows(self, table: Table) -> None:
        cells = {key: row[len(table.key_columns) :] for key, row in self._rows_by_id.items()}
        if self._has_columns:
            self._grid.replace_displayed_rows(cells)
        else:
            self._grid.set_columns_and_rows(
                table.columns,
                cells,
                editable=self._is_editable,
                foreign_keys=self._foreign_keys,
                at=self._location.at,
            )
        self._has_columns = True

    async def _count_matching_rows(self) -> None:
        """Count the table's rows that pass the filters, and show the total.

        The count can be slow, so it runs without the lock that serializes the user's actions.
        """
        table, source, filters = asked = (self._selected_table, self._source, self._filter_bar.active_filters)
        if table is None or self._total_row_count is not None:
            return
        with suppress(Error):
            found = await asyncio.to_thread(
                fetch_rows, source, table.count_rows_sql(filters), ROW_COUNT_TIMEOUT_SECONDS
            )
            async with self._user_action_lock:
                if (
                    asked == (self._selected_table, self._source, self._filter_bar.active_filters)
                    and self._total_row_count is None
                ):
                    self._total_row_count = int(found[0][0] or 0)
                    has_more = self._pager.offset + ROWS_PER_PAGE < self._total_row_count
                    self._pager.show_row_range(
                        len(self._rows_by_id), self._total_row_count, has_more=has_more
                    )

    def _on_rows_selected(self, ids: list[str]) -> None:
        self._selected_row_ids = ids
        self._delete_button.enabled = bool(ids) and self._is_editable

    async def _on_cell_edited(self, event: Any) -> None:
        table = self._selected_table
        row_id = event.args["rowId"]
        row = self._rows_by_id.get(row_id)
        if table is None or row is None or not self._is_editable:
            ui.notify("Not changed: the row is no longer on this page.", type="warning")
            return
        column = table.columns[int(event.args["colId"])]
        value = parse_cell_input(event.args.get("newValue") or "", is_text=column.has_text_affinity)
        async with self._user_action_lock:
            self._edits.stage(table, row_id, row, column.name, value)
            self._show_unsaved()
            if table == self._selected_table:
                self._draw_rows(table)

    async def _save_edits(self) -> None:
        async with self._user_action_lock:
            saved = await run_or_show_error(partial(self._edits.save, self._database))
            self._show_unsaved()
        if saved:
            ui.notify(f"Saved {count_with_noun(saved, 'change')}")
            await self._navigator.reload()

    async def _discard_edits(self, table: str | None) -> None:
        with self._error_panel:  # this handler's button is replaced
            async with self._user_action_lock:
                if table is None:
                    self._edits.discard()
                else:
                    self._edits.discard_table(table)
                self._show_unsaved()
            await self._navigator.reload()

    def _show_unsaved(self) -> None:
        """Update the bar of unsaved edits. With edits in several tables, each table's can be discarded alone."""
        self._unsaved_label.text = self._edits.summary
        tables = self._edits.tables
        choices: dict[str, str | None] = {"Discard": None}
        if len(tables) > 1:
            choices = {**{f"Discard in {one}": one for one in tables}, "Discard all": None}
        if [*choices] != self._discard_titles:  # a click that ends an edit must still find its button
            self._discard_titles = [*choices]
            with self._discard_buttons.clear():
                for title, table in choices.items():
                    button = ui.button(title).props("flat no-caps")
                    self._grid.on_click_after_edit(button, partial(self._discard_edits, table))

    async def _create_table(self) -> None:
        if shown := await change_schema(self._database, CREATE_TABLE, "", (), self._edits):
            await self._navigator.go_to(replace(shown, tab="tables"))

    async def _add_row(self) -> None:
        if (table := self._selected_table) is None:
            return

        changes = await ask_for_new_row_and_insert(
            table, lambda values: self._database.execute(*table.insert_sql(values)).meta.changes
        )
        if changes is not None:
            ui.notify("Added 1 row" if changes else "Not added: the table ignored the row.")
            await self._navigator.reload()

    async def _delete_selected_rows(self) -> None:
        if (table := self._selected_table) is None:
            return
        rows = {one: self._rows_by_id[one] for one in self._selected_row_ids if one in self._rows_by_id}
        if not rows or not self._delete_button.enabled:  # a double click
            return
        self._delete_button.props("loading").disable()
        try:
            effect = await self._confirm_and_delete(table, [*rows.values()])
        finally:
            self._delete_button.props(remove="loading")
            self._on_rows_selected(self._selected_row_ids)
        if effect is not None:
            async with self._user_action_lock:
                self._edits.discard(rows)
                self._show_unsaved()
            ui.notify(f"{count_with_noun(effect.changes, 'row')} affected.")
            await self._navigator.reload()

    async def _confirm_and_delete(
        self, table: Table, rows: Sequence[Sequence[Value]]
    ) -> DeletionEffect | None:
        """Ask until the deletion has the effect that the user has accepted. Return None on cancel or error."""
        question = f"Delete {count_with_noun(len(rows), 'row')} from {table.name}?"
        accepted: DeletionEffect | None = None
        while True:
            effect = await run_or_show_error(partial(delete_rows, self._database, table, rows, accepted))
            if effect is None or effect == accepted:
                return effect
            changed = ["Nothing was deleted, because the data has changed."] if accepted else []
            if not await confirm(question, "Delete", changed + effect.warnings):
                return None
            accepted = effect

    async def _download_rows(self, form: str) -> None:
        if (table := self._selected_table) is not None:
            sql = table.matching_rows_sql(self._filter_bar.active_filters, self._sort_order)
            await self._pending_downloads.start_download(
                f"{table.name}.{SUFFIXES_BY_DOWNLOAD_FORMAT[form]}",
                partial(write_table_to_file, self._source, table, sql, form),
            )


def _grid_row_id(table: str, key: object) -> str:
    """Return a hash of a row's key, which identifies the row in the browser's grid.

    The key itself stays on the server, where no conversion to JavaScript can change it.
    """
    return hashlib.blake2b(ascii((table, key)).encode(), digest_size=12).hexdigest()
