"""Charts, which show a note instead of bare axes while they have no data."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from nicegui import ui

from raylite.ui.parts import LOADING_TEXT
from raylite.ui.theme import CHART_COLORS, CHART_GRAY_COLOR

_COMMON_OPTIONS: Final = {
    "color": CHART_COLORS,
    "legend": {"bottom": 0, "type": "scroll", "icon": "roundRect", "itemWidth": 12, "itemHeight": 12},
    "tooltip": {"trigger": "axis", "confine": True},
    "grid": {"left": 40, "right": 12, "top": 12, "bottom": 48},
    "yAxis": {
        "type": "value",
        "splitNumber": 3,
        "splitLine": {"lineStyle": {"color": CHART_GRAY_COLOR}},
        "axisLabel": {":formatter": "n => n.toLocaleString('en-US', {notation: 'compact'})"},
    },
}


class Chart:
    """A card with a title and a chart."""

    def __init__(self, title: str) -> None:
        with ui.column().classes("card w-full h-60 gap-0"):
            self.title = ui.label(title).classes("font-medium")
            with ui.element().classes("relative w-full flex-1"):
                # The style sheet can colour the text of an SVG, but not of a canvas.
                self._chart = ui.echart({}, renderer="svg").classes("absolute inset-0 h-full")
                self._note = ui.label(LOADING_TEXT)
                self._note.classes("muted absolute inset-0 grid place-items-center empty:hidden")

    def show(self, options: Mapping[str, Any], note: str = "") -> None:
        """Draw a chart from ECharts options."""
        self._note.text = note
        options = {"animation": False, **options}
        if self._chart.options != options:  # the map has thousands of points, and rarely changes
            self._chart.options.clear()
            self._chart.options.update(options)
            self._chart.update()

    def show_note(self, note: str) -> None:
        """Replace the chart with a text."""
        self.show({}, note)

    def show_lines(self, series: Mapping[str, Sequence[tuple[float, float]]], empty_note: str) -> None:
        """Draw named lines of (Unix time in milliseconds, value) points, once a line has two points."""
        if all(len(points) < 2 for points in series.values()):
            self.show_note(empty_note)
            return
        lines = [
            {"type": "line", "showSymbol": False, "name": name, "data": data} for name, data in series.items()
        ]
        axis = {"type": "time", "splitNumber": 3, "axisLabel": {"hideOverlap": True}}
        self.show({**_COMMON_OPTIONS, "xAxis": axis, "series": lines})

    def show_bars(
        self, labels: Sequence[str], series: Mapping[str, Sequence[float]], empty_note: str
    ) -> None:
        """Draw one stack of bars for each label."""
        if not series:
            self.show_note(empty_note)
            return
        bars = [{"type": "bar", "stack": "all", "name": name, "data": data} for name, data in series.items()]
        self.show({**_COMMON_OPTIONS, "xAxis": {"type": "category", "data": labels}, "series": bars})
