"""Parts that pages have in common."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from nicegui import ui

from raylite.policies.errors import Error
from raylite.router.cli.results import ResultTable
from raylite.router.cli.ui.rows import Row, cell

T = TypeVar("T")
ROWID: Final = "(rowid)"
GRAY: Final = "#8888"


Columns = Sequence[tuple[str, str]]


def grid_of(columns: Columns, rows: Sequence[object]) -> dict[str, Any]:
    """What a grid shows: columns as (field, title)."""
    defined = [{"field": field, "headerName": title} for field, title in columns]
    return {
        "columnDefs": defined,
        "rowData": rows,
        "suppressFieldDotNotation": True,  # a column may have a dot in its name
        "defaultColDef": {"flex": 1, "minWidth": 110, "resizable": True, "sortable": True},
    }


def rows_grid(rows: Sequence[Row], *, editable: bool = False) -> ui.aggrid:
    """A grid of rows, in which values can be changed if it is editable."""
    columns = list(rows[0]) if rows else []
    options = grid_of(
        [(name, name) for name in columns], [{name: cell(row[name]) for name in columns} for row in rows]
    )
    options["defaultColDef"]["editable"] = editable
    for column in options["columnDefs"]:
        if column["field"] == ROWID:
            column["editable"] = False
    return ui.aggrid(options, auto_size_columns=False).classes("w-full h-80")


def result_grid(table: ResultTable) -> ui.aggrid:
    """Show a query result. Fields are numbered, because columns may share a name."""
    columns = [(str(index), name) for index, name in enumerate(table.columns)]
    rows = [{str(index): cell(value) for index, value in enumerate(row)} for row in table.rows]
    return ui.aggrid(grid_of(columns, rows), auto_size_columns=False).classes("w-full h-80")


def frame(name: str) -> None:
    """What all pages have above."""
    ui.dark_mode(None)
    with ui.header().classes("items-center gap-4 py-2"):
        ui.link("raylite", "/").classes("text-lg font-bold text-white no-underline")
        ui.label(name).classes("text-lg")


def figure(value: str, title: str) -> None:
    """A large number."""
    with ui.column().classes("gap-0"):
        ui.label(value).classes("text-2xl font-bold")
        ui.label(title).classes("text-xs")


def show_problems(place: ui.column, problems: Sequence[str]) -> None:
    """Puts the first of them there in place of what was."""
    place.clear()
    with place:
        for one in problems[:10]:
            ui.label(one).classes("w-full rounded px-3 py-1 bg-negative text-white")


def lines(title: str, series: dict[str, list[tuple[float, float]]]) -> dict[str, Any]:
    """What a chart over time shows, by name of its lines."""
    line = {"type": "line", "showSymbol": False}
    return {
        "animation": False,
        "title": {"text": title, "textStyle": {"fontSize": 12, "color": "#888"}},
        "legend": {"bottom": 0, "textStyle": {"color": "#888"}, "type": "scroll"},
        "tooltip": {"trigger": "axis"},
        "grid": {"left": 48, "right": 12, "top": 28, "bottom": 48},
        "xAxis": {"type": "time"},
        "yAxis": {"type": "value", "splitLine": {"lineStyle": {"color": GRAY}}},
        "series": [{**line, "name": name, "data": points} for name, points in series.items()],
    }


def draw(chart: ui.echart, options: dict[str, Any]) -> None:
    """Has the chart show this."""
    chart.options.clear()
    chart.options.update(options)
    chart.update()


async def tried(work: Callable[[], T]) -> T | None:
    """What it comes to, outside the event loop; an error is shown, and gives None."""
    try:
        return await asyncio.to_thread(work)
    except Error as error:
        ui.notify(str(error), type="negative", close_button=True, timeout=0, multi_line=True)
        return None
