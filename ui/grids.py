"""Grids that fill the window, and the buttons that page through their rows."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

from nicegui import ui

from raylite.protocol.query import Value
from raylite.ui.constraints import ForeignKey
from raylite.ui.edits import PendingEdits
from raylite.ui.parts import LOADING_TEXT
from raylite.ui.table_sql import Column, SortOrder
from raylite.ui.values import (
    format_value_for_editing,
    format_value_for_grid,
    mark_line_breaks,
    value_type_name,
)

ROWS_PER_PAGE: Final = 100
_MAX_VISIBLE_CHARACTERS: Final = 60
_CURRENT_CELL_JS_EXPRESSION: Final = "p.data.cells[p.colDef.colId]"
_AG_GRID_SQLITE_COLUMN_OPTIONS: Final = {
    ":comparator": "() => 0",  # the rows arrive in order
    ":valueGetter": f"p => {_CURRENT_CELL_JS_EXPRESSION}.edit ?? {_CURRENT_CELL_JS_EXPRESSION}.text",
    ":valueFormatter": f"p => {_CURRENT_CELL_JS_EXPRESSION}.text",
    ":tooltipValueGetter": f"p => {_CURRENT_CELL_JS_EXPRESSION}.tooltip",
    ":equals": "() => false",  # NULL and the text NULL can have the same value
    ":editable": f"p => {_CURRENT_CELL_JS_EXPRESSION}.edit !== null",
    "cellClassRules": {
        f":cell-{kind}": f"p => {_CURRENT_CELL_JS_EXPRESSION}.kind === '{kind}'"
        for kind in ("null", "number", "text", "blob")
    }
    | {":cell-edited": "p => p.data.edited.includes(p.colDef.colId)"},
    ":cellEditorSelector": f"""p => {_CURRENT_CELL_JS_EXPRESSION}.edit.includes('\\n')
        ? {{component: 'agLargeTextCellEditor', popup: true, params: {{maxLength: 1e6}}}}
        : {{component: 'agTextCellEditor'}}""",
    ":suppressKeyboardEvent": "p => !p.editing && ['Delete', 'Backspace'].includes(p.event.key)",
}
# Only the arrow is a link, so that a double click on the value still edits it.
_FOREIGN_KEY_CELL_JS: Final = """p => {
    const {text, kind, links} = p.data.cells[p.colDef.colId], cell = document.createElement('span');
    const arrows = links.map(({href, title}) => Object.assign(document.createElement('a'),
        {href, title, ariaLabel: title, className: 'reference material-icons', textContent: 'arrow_forward'}));
    cell.append(...(kind === 'number' ? [text, ...arrows] : [...arrows, text]));
    return cell;
}"""


def make_text_column_definition(field: str, title: str, **options: object) -> dict[str, object]:
    """Return the AG Grid definition of a text column, which wraps long text and widens to fill the grid."""
    wrapping = {"wrapText": True, "autoHeight": True, "cellClass": "cell-wrapped", "flex": 1, "minWidth": 110}
    return {"field": field, "headerName": title, **wrapping, **options}


def make_number_column_definition(field: str, title: str) -> dict[str, object]:
    """Return the AG Grid definition of a numeric column that is as wide as its title."""
    shown = "p => p.value?.toLocaleString('en-US') ?? ''"
    width = max(100, 7 * len(title) + 50)
    return {
        "field": field,
        "headerName": title,
        "type": "rightAligned",
        "width": width,
        ":valueFormatter": shown,
    }


class Grid:
    """An AG Grid whose rows can be replaced without losing the scroll position, sorting and column widths.

    The grid says that it is loading until it first gets rows. It shows `empty_text` if there are none.
    """

    def __init__(
        self, columns: Sequence[Mapping[str, object]], empty_text: str, /, **options: object
    ) -> None:
        self._is_loading = True
        self._rows: Sequence[Mapping[str, object]] = ()
        defaults = {
            "columnDefs": [*columns],
            "rowData": [],
            "loading": True,
            "localeText": {"loadingOoo": LOADING_TEXT, "noRowsToShow": empty_text},
            "rowHeight": 30,
            "headerHeight": 34,
            "animateRows": False,
            "enableCellTextSelection": True,
            "ensureDomOrder": True,
            "defaultColDef": {"cellDataType": False},
        }
        self.ag_grid_element = ui.aggrid(defaults | options, auto_size_columns=False)
        self.ag_grid_element.classes("w-full flex-1 h-auto min-h-[14rem]")
        self.ag_grid_element.on("gridReady", self._send_rows_to_browser, [])
        self._api_js = f"getElement({self.ag_grid_element.id}).api"

    def on_sort(self, handler: Callable[[str, bool], Awaitable[None]]) -> None:
        """Call the handler with the id of the sorted column, or "" for none, and whether the order descends."""
        self.ag_grid_element.on(
            "sortChanged",
            lambda event: handler(event.args.get("colId", ""), event.args.get("sort") == "desc"),
            js_handler=f"() => emit({self._api_js}.getColumnState().find(one => one.sort) ?? {{}})",
        )

    def set_rows(self, rows: Sequence[Mapping[str, object]]) -> None:
        """Replace the grid's rows, and send them to the browser."""
        self._rows = rows
        self._is_loading = False
        self._send_rows_to_browser()

    def show_loading(self) -> None:
        """Say that the grid is loading, until it next gets rows."""
        self._is_loading = True
        self.ag_grid_element.run_grid_method("setGridOption", "loading", True)

    def scroll_to_top(self) -> None:
        if self._rows:
            self.ag_grid_element.run_grid_method("ensureIndexVisible", 0)

    def _send_rows_to_browser(self) -> None:
        self.ag_grid_element.run_grid_method("setGridOption", "rowData", [*self._rows])
        self.ag_grid_element.run_grid_method("setGridOption", "loading", self._is_loading)


class SqliteRowsGrid(Grid):
    """A grid of SQLite values that never sorts its rows itself. A click on a column header calls `on_sort` instead."""

    def __init__(
        self, on_sort: Callable[[SortOrder | None], Awaitable[None]], edits: PendingEdits | None = None
    ) -> None:
        super().__init__(
            (),
            "",
            defaultColDef={"cellDataType": False, **_AG_GRID_SQLITE_COLUMN_OPTIONS},
            suppressMultiSort=True,
            tooltipShowDelay=500,
            readOnlyEdit=True,
            stopEditingWhenCellsLoseFocus=True,
            **{":getRowId": "p => p.data.id"},
        )
        self._edits = edits
        self._columns: Sequence[Column] = ()
        self._foreign_keys: Sequence[ForeignKey] = ()
        self._is_editable = False
        self._moment = ""
        self.on_sort(
            lambda column, descending: on_sort(SortOrder(int(column), descending) if column else None)
        )

    def on_row_selection_change(self, handler: Callable[[list[str]], object]) -> None:
        """Call the handler with the ids of the selected rows whenever they change."""
        ids = f"() => emit({{ids: {self._api_js}.getSelectedRows().map(row => row.id)}})"
        self.ag_grid_element.on("selectionChanged", lambda event: handler(event.args["ids"]), js_handler=ids)

    def on_click_after_edit(self, button: ui.button, handler: Callable[[], object]) -> None:
        """Make a button end the open cell's edit, and call the handler after the grid has reported that edit."""
        # AG Grid sends its events from a timer.
        button.on(
            "click",
            handler,
            js_handler=f"() => {{ {self._api_js}.stopEditing(); setTimeout(() => emit()); }}",
        )

    def show_note(self, text: str) -> None:
        """Replace the grid's columns and rows with a text."""
        self.set_columns_and_rows((), {})
        self.ag_grid_element.options["localeText"]["noRowsToShow"] = text

    def set_columns_and_rows(
        self,
        columns: Sequence[Column],
        rows: Mapping[str, Sequence[Value]],
        *,
        editable: bool = False,
        foreign_keys: Sequence[ForeignKey] = (),
        at: str = "",
    ) -> None:
        """Replace the grid's columns and rows, and fit the column widths to the rows. `rows` is keyed by row id.

        The values of `foreign_keys` link to their parent rows, at the time or bookmark `at`.
        """
        self._columns = columns
        self._is_editable = editable
        self._is_loading = False
        self._foreign_keys = foreign_keys
        self._moment = at
        details = [_describe_column(column, foreign_keys) for column in columns]
        self.ag_grid_element.options["headerHeight"] = 48 if any(details) else 34 if columns else 0
        self.ag_grid_element.options["localeText"]["noRowsToShow"] = "No rows"
        self._rows = self._encode_rows_for_browser(rows)  # the browser builds a new grid, which asks for them
        self.ag_grid_element.options["columnDefs"] = [
            _ag_grid_column_definition(
                index, column.name, details[index], [row[index] for row in rows.values()]
            )
            | (
                {":cellRenderer": _FOREIGN_KEY_CELL_JS}
                if any(column.name in key.columns for key in foreign_keys)
                else {}
            )
            for index, column in enumerate(columns)
        ]
        self.ag_grid_element.options.pop("rowSelection", None)
        if editable:
            self.ag_grid_element.options["rowSelection"] = {"mode": "multiRow"}
        self.ag_grid_element.update()

    def replace_displayed_rows(self, rows: Mapping[str, Sequence[Value]]) -> None:
        """Replace the grid's rows, and keep its columns."""
        self.set_rows(self._encode_rows_for_browser(rows))

    def _encode_rows_for_browser(self, rows: Mapping[str, Sequence[Value]]) -> list[dict[str, object]]:
        encoded: list[dict[str, object]] = []
        for key, row in rows.items():
            new = self._edits.new_values(key) if self._edits and self._is_editable else {}
            values = [new.get(one.name, value) for one, value in zip(self._columns, row, strict=True)]
            edited = [str(index) for index, one in enumerate(self._columns) if one.name in new]
            encoded.append({"id": key, "cells": self._encode_cells_for_browser(values), "edited": edited})
        return encoded

    def _encode_cells_for_browser(self, row: Sequence[Value]) -> list[dict[str, object]]:
        cells = [*zip(self._columns, row, strict=True)]
        values = {column.name: value for column, value in cells}
        links: dict[str, list[dict[str, str]]] = {}
        for key in self._foreign_keys:
            if parent := key.parent_location(values, self._moment):
                for name in key.columns:
                    links.setdefault(name, []).append(
                        {"href": parent.url, "title": f"Open the row in {key.parent}"}
                    )
        return [
            {**self._encode_cell_for_browser(column, value), "links": links.get(column.name, [])}
            for column, value in cells
        ]

    def _encode_cell_for_browser(self, column: Column, value: Value) -> dict[str, str | None]:
        is_editable = self._is_editable and not column.is_generated
        edit = format_value_for_editing(value, is_text=column.has_text_affinity) if is_editable else None
        text = format_value_for_grid(value)
        line = mark_line_breaks(text)
        tooltip = text if line != text or len(text) > _MAX_VISIBLE_CHARACTERS else None
        return {"text": line, "tooltip": tooltip, "kind": value_type_name(value), "edit": edit}


def _describe_column(column: Column, foreign_keys: Sequence[ForeignKey]) -> str:
    parents = [f"FK {key.parent}" for key in foreign_keys if column.name in key.columns]
    return " · ".join(filter(None, [column.type, "PK" if column.primary_key_position else "", *parents]))


def _ag_grid_column_definition(
    index: int, name: str, details: str, values: Sequence[Value]
) -> dict[str, object]:
    """Return the AG Grid definition of a column that is wide enough for these values.

    The columns also share any spare width, because later pages can have longer values.
    """
    longest = max(len(name) + 3, max((len(format_value_for_grid(value)) for value in values), default=0))
    width = min(max(8 * longest + 36, 6 * len(details) + 48, 100), 520)
    is_numeric = {value_type_name(value) for value in values} - {"null"} == {"number"}
    return {
        "colId": str(index),
        "headerName": f"{name}\n{details}" if details else name,
        "headerClass": ["column-header", *(["ag-right-aligned-header"] if is_numeric else [])],
        "minWidth": width,
        "flex": width,
    }


class Pager:
    """Buttons that move through pages, and a label that says which rows are shown.

    Attributes:
        offset: The number of rows before the current page.
    """

    def __init__(self, load: Callable[[], Awaitable[None]]) -> None:
        self.offset = 0
        self._last_page_offset = 0
        self._load_page = load
        self._first_page_button = self._add_button("First page", "first_page", lambda: 0)
        self._previous_page_button = self._add_button(
            "Previous page", "chevron_left", lambda: self.offset - ROWS_PER_PAGE
        )
        self._next_page_button = self._add_button(
            "Next page", "chevron_right", lambda: self.offset + ROWS_PER_PAGE
        )
        self._last_page_button = self._add_button("Last page", "last_page", lambda: self._last_page_offset)
        self._row_range_label = ui.label().classes("text-sm")
        self.reset_to_first_page()

    def _add_button(self, title: str, icon: str, offset: Callable[[], int]) -> ui.button:
        async def go() -> None:
            self.offset = max(0, offset())
            await self._load_page()

        return ui.button(icon=icon, on_click=go).props(f'flat dense aria-label="{title}" title="{title}"')

    def show_row_range(self, rows: int, total: int | None, *, has_more: bool) -> None:
        """Update the label and buttons for the current page. `total` is None while the total row count is unknown."""
        self._last_page_offset = max(0, (total or 0) - 1) // ROWS_PER_PAGE * ROWS_PER_PAGE
        self._first_page_button.enabled = self._previous_page_button.enabled = self.offset > 0
        self._next_page_button.enabled = has_more
        self._last_page_button.enabled = has_more and total is not None
        of_total = "" if total is None else f" of {total:,}"
        self._row_range_label.text = (
            f"Rows {self.offset + 1:,}\N{EN DASH}{self.offset + rows:,}{of_total}" if rows else "No rows"
        )

    def reset_to_first_page(self) -> None:
        """Return to the first page, disable the buttons and empty the label."""
        self.offset = 0
        self.show_row_range(0, None, has_more=False)
        self._row_range_label.text = ""
