"""The Tables tab: browses and edits one table. SQLite does all sorting, filtering and paging."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from nicegui import ui

from raylite.policies.errors import Error
from raylite.policies.query import OwnSql, Value
from raylite.router.cli.printing.wording import counted
from raylite.router.cli.ui.dialogs import ask_for_row, confirm
from raylite.router.cli.ui.downloads import FORMATS, Downloads, download_button, write_rows
from raylite.router.cli.ui.filter_bar import FilterBar
from raylite.router.cli.ui.grids import PAGE_ROWS, DataGrid, Pager
from raylite.router.cli.ui.parts import (
    FIELD_PROPS,
    action,
    run_or_notify,
    show_problems,
    table_select,
    toolbar,
)
from raylite.router.cli.ui.table_sql import (
    UI_QUERY_PREFIX,
    BoundSql,
    QuerySource,
    SortOrder,
    Table,
    describe,
    fetch,
    list_tables,
)
from raylite.router.cli.ui.values import INPUT_HINT, editable_text, parse
from raylite.router.client.sync import Database, Past

COUNT_TIMEOUT_SECONDS: Final = 5.0
"""The timeout for counting the rows that match the table browser's filters. After it, the page shows no total."""


class TablesTab:
    """The tab that browses and edits a table. It can also show an earlier state, which is read-only."""

    def __init__(self, database: Database, downloads: Downloads) -> None:
        self._database, self._downloads = database, downloads
        self._source: QuerySource = database
        self._requested_table_name: str | None = None
        self._table: Table | None = None
        self._sort: SortOrder | None = None
        self._rows: dict[str, Sequence[Value]] = {}
        self._total: int | None = None
        self._selected_row_ids: list[str] = []
        self._has_grid_columns = False
        self._lock = asyncio.Lock()  # requests take effect in the order of the clicks
        with toolbar():
            self._table_select = table_select().on_value_change(self._on_table_chosen)
            self._as_of_input = (
                ui.input("As of (time or bookmark)").props(f"{FIELD_PROPS} clearable").classes("w-80")
            )
            self._as_of_input.on("keydown.enter", self.refresh).on("clear", self.refresh)
            action("Refresh", "refresh", self.refresh)
            ui.space()
            self._add_button = action("Add row", "add", self._add)
            self._delete_button = action("Delete rows", "delete", self._delete_selected_rows)
            self._download_button = download_button(FORMATS, self._download)
        self._filters = FilterBar(self._restart)
        self._error_panel = ui.column().classes("w-full empty:hidden")
        self._grid = DataGrid(self._set_sort)
        self._grid.on_selection(self._on_rows_selected)
        self._grid.element.on("cellEditRequest", self._on_cell_edited, ["rowId", "colId", "newValue"])
        with toolbar():
            self._pager = Pager(self._turn_page)
            ui.space()
            self._hint = ui.label().classes("text-xs opacity-70")
        self._open(None, database)

    async def refresh(self) -> None:
        """Read the list of tables and the current page again."""
        async with self._lock:
            moment = (self._as_of_input.value or "").strip()
            try:
                source = await asyncio.to_thread(self._database.at, moment) if moment else self._database
                names = [*await asyncio.to_thread(list_tables, source)]
                name = (
                    self._table_select.value if self._table_select.value in names else next(iter(names), None)
                )
                self._requested_table_name = name
                self._table_select.set_options(names, value=name)
                table = None if name is None else await asyncio.to_thread(describe, source, name)
            except Error as error:
                self._open(None, self._database)
                show_problems(self._error_panel, [str(error)])
                return
            self._open(table, source)
            await self._load()
        await self._count()

    async def _on_table_chosen(self) -> None:
        if self._table_select.value not in (None, self._requested_table_name):
            await self.refresh()

    def _open(self, table: Table | None, source: QuerySource) -> None:
        """Show a table from the current or an earlier database state.

        Keep the filters, sorting and page if possible.
        """
        was_editable, is_same = self._is_editable, table is not None and table == self._table
        self._table, self._source, self._total = table, source, None
        if not is_same:
            self._filters.reset(table.columns if table else ())
        if not is_same or was_editable != self._is_editable:
            self._sort, self._rows, self._selected_row_ids, self._has_grid_columns = None, {}, [], False
            self._pager.clear()
            self._grid.reset((), {})
        self._add_button.enabled, self._download_button.enabled = self._is_editable, table is not None
        self._on_rows_selected(self._selected_row_ids)
        if self._is_editable:
            self._hint.text = f"Double-click a cell to edit it. {INPUT_HINT}"
        elif isinstance(source, Past):
            self._hint.text = f"Read-only state at bookmark {source.bookmark}"
        else:
            self._hint.text = "Read-only: these rows have no key." if table else ""

    @property
    def _is_editable(self) -> bool:
        return self._source is self._database and self._table is not None and bool(self._table.key)

    async def _set_sort(self, sort: SortOrder | None) -> None:
        if sort is not None and (self._table is None or sort.column >= len(self._table.columns)):
            return  # the click was on the previous table
        self._sort, self._pager.offset = sort, 0
        await self._turn_page()

    async def _restart(self) -> None:
        self._pager.offset, self._total = 0, None
        await self._turn_page()
        await self._count()

    async def _turn_page(self) -> None:
        async with self._lock:
            await self._load()
            self._grid.scroll_to_top()

    async def _load(self) -> None:
        show_problems(self._error_panel, [])
        if (table := self._table) is None:
            self._hint.text = "This database has no tables. Create one in the SQL tab."
            return
        offset, found = self._pager.offset, []
        try:
            sql = table.page(self._filters.applied, self._sort, PAGE_ROWS + 1, offset)
            found = await asyncio.to_thread(fetch, self._source, sql)
        except Error as error:
            show_problems(self._error_panel, [str(error)])
            self._total = None
        else:
            if offset and not found:  # the rows of this page were deleted
                self._pager.offset = 0
                await self._load()
                return
            if len(found) <= PAGE_ROWS:
                self._total = offset + len(found)
            elif self._total is not None and self._total < offset + len(found):  # the table has grown
                self._total = None
        split, has_more = len(table.key), len(found) > PAGE_ROWS
        self._rows = {
            _row_id(table.name, row[:split] or number): row
            for number, row in enumerate(found[:PAGE_ROWS], offset)
        }
        cells = {key: row[split:] for key, row in self._rows.items()}
        if self._has_grid_columns:
            self._grid.show(cells)
        else:
            self._grid.reset(table.columns, cells, editable=self._is_editable)
        self._has_grid_columns = True
        self._pager.show(len(cells), self._total, has_more=has_more)

    async def _count(self) -> None:
        """Count the matching rows and show the total. The count runs outside the lock, because it can be slow."""
        table, source, filters = asked = self._table, self._source, self._filters.applied
        if table is None or self._total is not None:
            return
        with suppress(Error):
            found = await asyncio.to_thread(fetch, source, table.count(filters), COUNT_TIMEOUT_SECONDS)
            async with self._lock:
                if asked == (self._table, self._source, self._filters.applied) and self._total is None:
                    self._total = int(found[0][0] or 0)
                    has_more = self._pager.offset + PAGE_ROWS < self._total
                    self._pager.show(len(self._rows), self._total, has_more=has_more)

    def _on_rows_selected(self, ids: list[str]) -> None:
        self._selected_row_ids = ids
        self._delete_button.enabled = bool(ids) and self._is_editable

    async def _on_cell_edited(self, event: Any) -> None:
        table, row, text = self._table, self._rows.get(event.args["rowId"]), event.args.get("newValue") or ""
        if table is None or row is None or not self._is_editable:
            ui.notify("Not saved: the row is no longer on this page.", type="warning")
            return
        index, split = int(event.args["colId"]), len(table.key)
        column = table.columns[index]
        if text == editable_text(row[split + index], is_text=column.is_text):
            return
        changes = await self._write([table.update(row, column.name, parse(text, is_text=column.is_text))])
        if changes is not None:
            ui.notify(
                "Saved"
                if changes
                else "Not saved: the row was changed or deleted, or the table ignored the change."
            )
        await self.refresh()

    async def _add(self) -> None:
        if (table := self._table) is None:
            return

        changes = await ask_for_row(table, lambda values: self._apply([table.insert(values)]))
        if changes is not None:
            ui.notify("Added 1 row" if changes else "Not added: the table ignored the row.")
            await self.refresh()

    async def _delete_selected_rows(self) -> None:
        if (table := self._table) is None:
            return
        rows = [self._rows[one] for one in self._selected_row_ids if one in self._rows]
        if rows and await confirm(f"Delete {counted(len(rows), 'row')} from {table.name}?", "Delete"):
            if (changes := await self._write([table.delete(row) for row in rows])) is not None:
                others = (
                    " This includes the effects of foreign keys and triggers." if changes > len(rows) else ""
                )
                ui.notify(f"{counted(changes, 'row')} affected.{others}")
            await self.refresh()

    async def _write(self, statements: Sequence[BoundSql]) -> int | None:
        """Run statements in one transaction. Return the number of changes, or None after showing an error."""
        async with self._lock:
            return await run_or_notify(partial(self._apply, statements))

    def _apply(self, statements: Sequence[BoundSql]) -> int:
        """Run statements in one transaction, and return the number of changes."""
        bound = [self._database.prepare(text).bind(*params) for text, params in statements]
        return sum(one.meta.changes for one in self._database.batch(bound))

    async def _download(self, form: str) -> None:
        if (table := self._table) is not None:
            write = partial(
                _write_table, self._source, table, table.rows(self._filters.applied, self._sort), form
            )
            await self._downloads.offer(f"{table.name}.{FORMATS[form]}", write)


def _write_table(source: QuerySource, table: Table, sql: BoundSql, form: str, path: Path) -> None:
    with source.prepare(OwnSql(UI_QUERY_PREFIX + sql.text)).bind(*sql.params).stream() as stream:
        write_rows(path, form, [column.name for column in table.columns], stream)


def _row_id(table: str, key: object) -> str:
    """Return a hash of a row's key, which identifies the row in the browser's grid.

    The key itself stays on the server, where no conversion to JavaScript can change it.
    """
    return hashlib.blake2b(ascii((table, key)).encode(), digest_size=12).hexdigest()
