"""The Queries tab: the statements that cost a database the most time."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from functools import partial
from typing import Final

from raylite.client.monitoring.insights import fetch_query_insights
from raylite.client.sync import Database
from raylite.protocol.sql.abbreviation import shorten_lists
from raylite.protocol.sql.redaction import UI_QUERY_MARKER_COMMENT
from raylite.ui.grids import Grid, make_number_column_definition, make_text_column_definition
from raylite.ui.location import Location, Navigator
from raylite.ui.parts import add_toolbar, add_toolbar_button, run_or_show_error

_VISIBLE_CHARACTERS: Final = 160
# The text is selected, because the clipboard API is missing on a page without TLS, unless its host is loopback.
_QUERY_CELL_JS: Final = """p => {
    const add = (parent, tag, values) => parent.appendChild(Object.assign(document.createElement(tag), values));
    const cell = document.createElement('div');
    add(cell, 'div', {textContent: p.value, className: 'line-clamp-5'});
    if (p.data.scans) add(cell, 'div', {textContent: 'Full scans: ' + p.data.scans, className: 'muted'});
    if (p.data.index) {
        add(cell, 'div', {textContent: 'Suggested index:', className: 'muted'});
        const row = add(cell, 'div', {className: 'flex no-wrap items-center gap-2 my-1'});
        const sql = add(row, 'span', {textContent: p.data.index, className: 'code flex-1 min-w-0'});
        const button = add(row, 'button', {
            className: 'flex p-1 cursor-pointer',
            ariaLabel: 'Copy the suggested index', title: 'Copy the suggested index',
            onclick: () => {
                getSelection().selectAllChildren(sql);
                if (document.execCommand('copy')) Quasar.Notify.create('Copied');
            },
        });
        add(button, 'span', {textContent: 'content_copy', className: 'material-icons text-primary text-xl'});
    }
    return cell;
}"""
_GRID_COLUMNS: Final = (
    make_text_column_definition("query", "query", flex=4, minWidth=280, tooltipField="sql")
    | {":cellRenderer": _QUERY_CELL_JS, "cellClass": "cell-wrapped cell-whole"},
    make_number_column_definition("runs", "runs"),
    make_number_column_definition("mean", "mean (ms)"),
    make_number_column_definition("slowest", "slowest (ms)"),
    make_number_column_definition("read", "rows read"),
    make_number_column_definition("written", "rows written"),
)


class QueriesTab:
    """The web UI tab that lists a database's most expensive queries, as `raylite insights` does."""

    def __init__(self, database: Database, navigator: Navigator) -> None:
        self._database = database
        with add_toolbar():
            add_toolbar_button("Refresh", "refresh", navigator.reload)
        self._grid = Grid(_GRID_COLUMNS, "No queries to show")

    async def show(self, location: Location) -> None:
        """Fetch the database's query statistics again, and show them in the grid."""
        self._grid.show_loading()
        self._grid.set_rows(
            [
                {
                    "query": shorten_lists(one.text, _VISIBLE_CHARACTERS), "sql": one.text,
                    "runs": one.runs, "mean": round(one.mean_ms, 2),
                    "slowest": round(one.slowest_ms, 2), "read": one.rows_read, "written": one.rows_written,
                    "scans": ", ".join(one.scans), "index": one.index,
                }
                for one in await run_or_show_error(partial(fetch_query_insights, self._database)) or ()
                if not one.text.startswith(UI_QUERY_MARKER_COMMENT)
            ]
        )  # fmt: skip
