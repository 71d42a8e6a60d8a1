"""Widgets and helpers that the web pages share."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from nicegui import ui

from raylite.policies.errors import Error

ResultT = TypeVar("ResultT")
CHART_GRAY_COLOR: Final = "#8888"
INPUT_FIELD_STYLE_PROPS: Final = "dense outlined options-dense"
"""The style properties of the web UI's input fields, in the syntax of Quasar, the component library of NiceGUI."""


def add_page_header_and_layout(name: str) -> ui.header:
    """Set up the layout of a web UI page, and return its header, which shows `name` as the title.

    The rest of the page is a column that fills the window.
    """
    ui.dark_mode(None)
    ui.query(".q-page").classes("flex flex-col")
    ui.query(".nicegui-content").classes("flex-1 gap-2 p-3")
    with ui.header().classes("items-center gap-x-4 gap-y-0 py-0 min-h-12") as header:
        ui.link("raylite", "/").classes("text-lg font-bold text-white no-underline")
        ui.label(name).classes("text-lg")
    return header


def add_toolbar() -> ui.row:
    """Add a toolbar to the page: a horizontal row for buttons and input fields."""
    return ui.row().classes("w-full items-center gap-2")


def add_toolbar_button(title: str, icon: str, on_click: Callable[[], object]) -> ui.button:
    """Add a button to a toolbar."""
    return ui.button(title, icon=icon, on_click=on_click).props("flat dense no-caps").classes("px-2")


def add_table_dropdown() -> ui.select:
    """Add a searchable drop-down list for choosing a table. The caller fills in the table names."""
    return ui.select([], label="Table", with_input=True).props(INPUT_FIELD_STYLE_PROPS).classes("w-64")


def add_large_statistic(value: str, title: str) -> None:
    """Add a number in large type, with a caption."""
    with ui.column().classes("gap-0"):
        ui.label(value).classes("text-2xl font-bold")
        ui.label(title).classes("text-xs")


def show_error_messages(place: ui.column, problems: Sequence[str]) -> None:
    """Replace the contents of a page element with the first ten of these error messages."""
    place.clear()
    with place:
        for one in problems[:10]:
            ui.label(one).classes("w-full rounded px-3 py-1 bg-negative text-white")


def line_chart_options(title: str, series: dict[str, list[tuple[float, float]]]) -> dict[str, Any]:
    """Return the options of a line chart over time. `series` has the points of each line, by name."""
    line = {"type": "line", "showSymbol": False}
    return {
        "animation": False,
        "title": {
            "text": title,
            "left": 0,
            "top": 6,
            "padding": 0,
            "textStyle": {"fontSize": 12, "color": "#888"},
        },
        "legend": {"bottom": 0, "textStyle": {"color": "#888"}, "type": "scroll"},
        "tooltip": {"trigger": "axis"},
        "grid": {"left": 48, "right": 12, "top": 32, "bottom": 48},
        "xAxis": {"type": "time", "axisLabel": {"hideOverlap": True}},
        "yAxis": {"type": "value", "splitLine": {"lineStyle": {"color": CHART_GRAY_COLOR}}},
        "series": [{**line, "name": name, "data": points} for name, points in series.items()],
    }


def update_chart(chart: ui.echart, options: dict[str, Any]) -> None:
    """Update a chart if its options have changed."""
    if chart.options == options:  # the map has thousands of points, and rarely changes
        return
    chart.options.clear()
    chart.options.update(options)
    chart.update()


async def run_or_show_error(work: Callable[[], ResultT]) -> ResultT | None:
    """Run a function on another thread and return its result. After an error, show the error and return None."""
    try:
        return await asyncio.to_thread(work)
    except (Error, OSError) as error:
        close = {"label": "Close", "color": "white"}
        ui.notify(str(error), type="negative", actions=[close], timeout=0, multi_line=True)
        return None
