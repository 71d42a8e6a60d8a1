"""The Overview tab: a database's size and usage, its primary and replicas, and its current load."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from nicegui import ui

from raylite.client.monitoring.load import ActorQueryRates, actor_query_rates
from raylite.client.sync import Database
from raylite.files.dataset import cities
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.errors import Error
from raylite.protocol.operations import SetReadReplication
from raylite.protocol.regions import Regions
from raylite.protocol.status import ActorStatus, with_zero_lag_if_caught_up
from raylite.ui.charts import Chart
from raylite.ui.dialogs import confirm
from raylite.ui.grids import Grid, make_number_column_definition, make_text_column_definition
from raylite.ui.location import Location
from raylite.ui.monitor import MAX_LOAD_SAMPLES, QueryLoadSample, query_load_chart_series
from raylite.ui.parts import (
    LOADING_TEXT,
    PAGE_REFRESH_INTERVAL_SECONDS,
    add_heading,
    add_toolbar,
    run_or_show_error,
    show_error_messages,
)
from raylite.ui.system import System
from raylite.ui.theme import CHART_COLORS
from raylite.ui.usage_view import UsageView

_USAGE_REFRESH_INTERVAL_SECONDS: Final = 30.0
_NOT_RUNNING: Final = "No primary or replica is running"
_LOAD_MEASURES: Final[dict[str, Callable[[ActorQueryRates], float]]] = {
    "Queries per second": lambda one: one.queries_per_second,
    "Mean latency (ms)": lambda one: (
        1000 * one.seconds / one.queries_per_second if one.queries_per_second else 0.0
    ),
    "Rows read per second": lambda one: one.rows_read_per_second,
    "Rows written per second": lambda one: one.rows_written_per_second,
}
WORLD_MAP_CITY_COORDINATES: Final = [[round(one[4], 1), round(one[3], 1)] for one in cities()]
ACTOR_GRID_COLUMNS: Final = (
    make_text_column_definition("role", "role", minWidth=90),
    make_text_column_definition("region", "region", minWidth=90),
    make_text_column_definition("state", "state"),
    make_number_column_definition("queries", "queries"),
    make_number_column_definition("lag", "lag (ms)"),
    make_text_column_definition(
        "bookmark", "bookmark", flex=5, minWidth=260, wrapText=False, tooltipField="bookmark"
    ),
)


class OverviewTab:
    """The first tab of a database. It refreshes itself while `panel` is visible."""

    def __init__(self, database: Database, system: System, panel: ui.column) -> None:
        self._name = database.name
        self._database = database
        self._system = system
        self._history: deque[QueryLoadSample] = deque(
            system.monitor.query_load_history if system.monitor else (), MAX_LOAD_SAMPLES
        )
        self._copies: Sequence[ActorStatus] = ()
        self._polled_at = 0.0
        self._info: DatabaseInfo | None = None
        self._error_panel = ui.column().classes("w-full gap-1 empty:hidden")
        self._usage = UsageView(database)
        with add_toolbar().classes("mt-2"):
            add_heading("Primary and replicas")
            ui.space()
            self._replica_label = ui.label().classes("muted")
            self._replication_switch = ui.switch("Read replication", value=None)
            self._replication_switch.on("update:model-value", self._switch_replication).disable()
        with ui.element().classes("w-full grid grid-cols-1 xl:grid-cols-[2fr_1fr] gap-3"):
            self._grid = Grid(ACTOR_GRID_COLUMNS, _NOT_RUNNING, **{":getRowId": "p => p.data.actor"})
            self._map = Chart("Regions")
        add_heading("Current load").classes("mt-2")
        with ui.element().classes("w-full grid grid-cols-1 md:grid-cols-2 gap-3"):
            self._load_charts = {title: Chart(title) for title in _LOAD_MEASURES}
        for timer in (
            ui.timer(PAGE_REFRESH_INTERVAL_SECONDS, self._show_status),
            ui.timer(_USAGE_REFRESH_INTERVAL_SECONDS, self._usage.refresh, immediate=False),
        ):
            panel.bind_visibility_to(timer, "active")

    async def show(self, location: Location) -> None:
        """Read the replication setting and the usage again."""
        self._show_replication(await run_or_show_error(self._database.info))
        await self._usage.refresh()

    def _show_replication(self, info: DatabaseInfo | None) -> None:
        self._info = info
        self._replication_switch.enabled = info is not None and self._system.permits(SetReadReplication.rule)
        self._replica_label.text = ""
        if info is not None:
            self._replication_switch.value = info.replication != "disabled"
            regions = ", ".join(info.replicas)
            self._replica_label.text = f"Replicas in {regions}" if regions else "No replicas"

    async def _switch_replication(self) -> None:
        if (info := self._info) is None:
            return
        self._replication_switch.disable()
        replicated = info.replication == "disabled"
        question = f"Turn off read replication for {self._name}? The primary will serve all reads."
        if info.replication != "auto":
            question += f" The choice of regions ({info.replication}) is not kept."
        if replicated or await confirm(question, "Turn off"):
            self._replica_label.text = "Switching…"
            operation = SetReadReplication("auto" if replicated else "disabled")
            info = await run_or_show_error(partial(self._system.send_to, self._database, operation)) or info
        self._show_replication(info)

    async def _show_status(self) -> None:
        try:
            info = await asyncio.to_thread(self._database.info)
        except Error as error:
            show_error_messages(self._error_panel, [f"The status could not be refreshed: {error.summary}"])
            return
        copies = [*with_zero_lag_if_caught_up(info.actors)]
        now = time.monotonic()
        if self._copies:
            rates = actor_query_rates(self._copies, copies, now - self._polled_at)
            self._history.append(QueryLoadSample(time.time(), rates))
        self._copies = copies
        self._polled_at = now
        show_error_messages(
            self._error_panel, [f"{one.actor}: {text}" for one in copies for text in one.problems]
        )
        self._map.show(_world_map_chart_options(copies, self._system.regions))
        self._grid.set_rows([_actor_grid_row(one) for one in copies])
        for title, value in _LOAD_MEASURES.items():
            series = query_load_chart_series(self._history, self._name, value)
            self._load_charts[title].show_lines(series, LOADING_TEXT if copies else _NOT_RUNNING)


def _world_map_chart_options(copies: Sequence[ActorStatus], regions: Regions) -> dict[str, Any]:
    """Return the chart options for a world map, drawn from city locations, that marks the primary and replicas."""
    sizes = {one.region: 11 for one in copies} | {one.region: 20 for one in copies if one.role == "primary"}
    placed = [(name, size, regions.coordinates(name)) for name, size in sizes.items()]
    places = [
        {"name": name, "value": [place[1], place[0]], "symbolSize": size}
        for name, size, place in placed
        if place
    ]
    label = {"show": True, "formatter": "{b}", "position": "right", "fontWeight": "bold"}
    hidden = {"show": False}
    return {
        "grid": {"left": 0, "right": 0, "top": 0, "bottom": 0},
        "xAxis": {"min": -180, "max": 180, **hidden},
        "yAxis": {"min": -60, "max": 75, **hidden},
        "series": [
            {"type": "scatter", "data": WORLD_MAP_CITY_COORDINATES, "symbolSize": 2, "silent": True, "large": True,
            "progressive": 0,
            "itemStyle": {"color": "#8889"}},
            {"type": "scatter", "data": places, "label": label, "itemStyle": {"color": CHART_COLORS[0], "opacity": 1}},
        ],
    }  # fmt: skip


def _actor_grid_row(one: ActorStatus) -> dict[str, object]:
    return {
        "actor": one.actor, "role": one.role, "region": one.region, "state": one.state, "queries": one.work.queries,
        "lag": None if one.lag_ms is None else round(one.lag_ms, 1), "bookmark": one.bookmark,
    }  # fmt: skip
