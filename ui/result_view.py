"""Shows rows that are already in memory, one page at a time."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from nicegui import ui

from raylite.protocol.query import Value
from raylite.ui.downloads import (
    SUFFIXES_BY_DOWNLOAD_FORMAT,
    PendingDownloads,
    add_download_button,
    write_rows_to_file,
)
from raylite.ui.grids import ROWS_PER_PAGE, Pager, SqliteRowsGrid
from raylite.ui.parts import add_toolbar
from raylite.ui.table_sql import Column, SortOrder
from raylite.ui.values import sqlite_value_sort_key


class ResultView:
    """A read-only grid that shows a query result one page at a time.

    Sorting and downloads cover all rows, not only the current page.
    """

    def __init__(self, downloads: PendingDownloads, filename: str, note: str) -> None:
        self._pending_downloads = downloads
        self._download_filename = filename
        self._column_names: Sequence[str] = ()
        self._unsorted_rows: Sequence[Sequence[Value]] = ()
        self._shown_rows: Sequence[Sequence[Value]] = ()
        self._grid = SqliteRowsGrid(self._sort_rows)
        with add_toolbar():
            self._pager = Pager(self._show_current_page)
            ui.space()
            self._download_button = add_download_button(SUFFIXES_BY_DOWNLOAD_FORMAT, self._download_rows)
        self.show_note(note)

    def show_note(self, text: str) -> None:
        """Replace the result with a text."""
        self.show((), ())
        self._grid.show_note(text)

    def show(self, columns: Sequence[str], rows: Sequence[Sequence[Value]]) -> None:
        """Show a new query result in the grid. Several columns may have the same name."""
        self._column_names = columns
        self._unsorted_rows = rows
        self._shown_rows = rows
        self._pager.reset_to_first_page()
        self._download_button.enabled = bool(columns)
        self._grid.set_columns_and_rows([*map(Column, columns)], self._current_page_rows() if columns else {})

    def _current_page_rows(self) -> dict[str, Sequence[Value]]:
        offset = self._pager.offset
        rows = self._shown_rows[offset : offset + ROWS_PER_PAGE]
        self._pager.show_row_range(
            len(rows), len(self._shown_rows), has_more=offset + ROWS_PER_PAGE < len(self._shown_rows)
        )
        return {str(number): row for number, row in enumerate(rows, offset)}

    async def _show_current_page(self) -> None:
        self._grid.replace_displayed_rows(self._current_page_rows())
        self._grid.scroll_to_top()

    async def _sort_rows(self, sort: SortOrder | None) -> None:
        self._shown_rows = self._unsorted_rows
        self._pager.offset = 0
        if sort is not None and sort.column_index < len(self._column_names):
            self._shown_rows = sorted(
                self._shown_rows,
                key=lambda row: sqlite_value_sort_key(row[sort.column_index]),
                reverse=sort.descending,
            )
        await self._show_current_page()

    async def _download_rows(self, form: str) -> None:
        write = partial(write_rows_to_file, form=form, columns=self._column_names, batches=[self._shown_rows])
        await self._pending_downloads.start_download(
            f"{self._download_filename}.{SUFFIXES_BY_DOWNLOAD_FORMAT[form]}", write
        )
