"""The top of the Overview tab: a database's size, limits and usage history."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from typing import Final

from nicegui import ui
from rich.filesize import decimal

from raylite.client.sync import Database
from raylite.protocol.errors import Error
from raylite.ui.charts import Chart
from raylite.ui.grids import Grid, make_number_column_definition, make_text_column_definition
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    LOADING_TEXT,
    Statistic,
    add_heading,
    add_toolbar,
    show_error_messages,
)
from raylite.ui.usage_history import MEASURES, PERIODS

_TOTALS: Final = ("Queries", "Rows read", "Rows written")
_GRID_COLUMNS: Final = (
    make_text_column_definition("region", "region", minWidth=90),
    *(make_number_column_definition(name, name.lower()) for name in _TOTALS),
)
_NO_USAGE: Final = "No usage in this period"


class UsageView:
    """Shows the size and limits of a database, and its usage in a period that the user chooses."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._refresh_lock = asyncio.Lock()  # the latest choice is drawn last
        self._error_panel = ui.column().classes("w-full empty:hidden")
        with ui.element().classes("w-full grid grid-cols-2 md:grid-cols-5 gap-3"):
            self._size = Statistic("Size")
            self._totals = {name: Statistic(name) for name in _TOTALS}
            self._access = Statistic("Access")
            self._access.card.classes("max-md:col-span-2")
        with add_toolbar().classes("mt-2"):
            add_heading("Usage by region")
            ui.space()
            self._measure = ui.select(
                [*MEASURES], label="Measure", value="Queries", on_change=self._on_choice
            )
            self._measure.props(INPUT_FIELD_STYLE_PROPS).classes("w-44")
            self._period = ui.toggle([*PERIODS], value="24 hours", on_change=self._on_choice)
            self._period.props("no-caps unelevated")
        with ui.element().classes(
            "w-full grid grid-cols-1 xl:grid-cols-[minmax(0,3fr)_minmax(29rem,2fr)] gap-3"
        ):
            self._chart = Chart("")
            self._grid = Grid(_GRID_COLUMNS, _NO_USAGE)

    async def _on_choice(self) -> None:
        self._chart.show_note(LOADING_TEXT)
        self._grid.show_loading()
        await self.refresh()

    async def refresh(self) -> None:
        """Read the figures again. This does not wake a hibernating database."""
        async with self._refresh_lock:
            try:
                await self._load(self._period.value, self._measure.value)
            except Error as error:
                show_error_messages(self._error_panel, [str(error)])
                self._chart.show_note("The usage could not be read.")
                for one in (self._size, self._access, *self._totals.values()):
                    one.show("Unknown")
                self._grid.ag_grid_element.visible = False
            else:
                show_error_messages(self._error_panel, [])
                self._grid.ag_grid_element.visible = True

    async def _load(self, period_name: str, measure: str) -> None:
        period = PERIODS[period_name]
        start = period.start(datetime.now(UTC))
        info = await asyncio.to_thread(self._database.info)
        usage = await asyncio.to_thread(self._database.usage, start)
        size_bytes = (
            next((one.database_bytes for one in info.actors if one.role == "primary"), 0) or usage.size_bytes
        )
        max_bytes = info.limits.max_bytes
        self._size.show(
            decimal(size_bytes) if size_bytes else "Unknown",
            f"{size_bytes / max_bytes:.0%} of the {decimal(max_bytes)} limit"
            if max_bytes
            else "No limit set",
        )
        self._access.show(
            "Read-only" if info.limits.read_only else "Read-write",
            "Protected from delete and restore" if info.limits.protected else "Not protected",
        )
        rows: dict[str, dict[str, object]] = {}
        for name, statistic in self._totals.items():
            statistic.show(f"{MEASURES[name](usage.total):,}", f"Last {period_name}")
            for region, values in period.sum_by_region(start, usage.hours, name).items():
                rows.setdefault(region, {"region": region})[name] = sum(values)
        self._grid.set_rows([*rows.values()])
        self._chart.title.text = f"{measure} per {period.step_name} (UTC)"
        self._chart.show_bars(
            period.labels(start), period.sum_by_region(start, usage.hours, measure), _NO_USAGE
        )
