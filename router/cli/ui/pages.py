"""The web pages: an overview of all databases, and a page for each database with its primary and replicas."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from nicegui import ui

from raylite.policies import limits
from raylite.policies.errors import Error
from raylite.policies.regions import Regions
from raylite.policies.status import ActorStatus
from raylite.router.cli.dataset import cities
from raylite.router.cli.printing.wording import fault_tolerance_summary
from raylite.router.cli.status.top import ActorQueryRates, DatabaseQueryLoad, total_queries_per_second
from raylite.router.cli.ui.downloads import PendingDownloads
from raylite.router.cli.ui.grids import (
    GRID_CSS,
    Grid,
    make_number_column_definition,
    make_text_column_definition,
)
from raylite.router.cli.ui.monitor import SystemMonitor
from raylite.router.cli.ui.parts import (
    CHART_GRAY_COLOR,
    INPUT_FIELD_STYLE_PROPS,
    add_large_statistic,
    add_page_header_and_layout,
    add_toolbar,
    line_chart_options,
    show_error_messages,
    update_chart,
)
from raylite.router.cli.ui.queries_tab import QueriesTab
from raylite.router.cli.ui.schema_tab import SchemaTab
from raylite.router.cli.ui.sql_tab import SqlTab
from raylite.router.cli.ui.tables_tab import TablesTab
from raylite.router.cli.ui.time_travel_tab import TimeTravelTab
from raylite.router.client.sync import Database

_PAGE_REFRESH_INTERVAL_SECONDS: Final = 2.0
_PANEL_CSS_CLASSES: Final = "w-full flex-1 gap-2"


class _Tab(Protocol):
    async def refresh(self) -> None:
        """Read the tab's data. The page calls this each time the tab opens."""


class WebPages:
    """The pages of the web UI. `connect` opens a database by name, and `regions` has the system's regions."""

    def __init__(
        self,
        monitor: SystemMonitor,
        connect: Callable[[str], Database],
        regions: Regions,
        downloads: PendingDownloads,
    ) -> None:
        self._pending_downloads = downloads
        ui.add_css(GRID_CSS, shared=True)
        self._system_monitor, self._connect_to_database, self._region_coordinates = monitor, connect, regions
        ui.page("/", title="raylite")(self.build_overview_page)
        ui.page("/database/{name}", title="raylite", response_timeout=limits.ACTOR_START_TIMEOUT_SECONDS)(
            self.build_database_page
        )

    def build_overview_page(self) -> None:
        """Build the page that lists all databases, busiest first."""
        monitor = self._system_monitor
        add_page_header_and_layout("")
        figures, problems = ui.row().classes("w-full gap-8"), ui.column().classes("w-full gap-1 empty:hidden")
        tolerance = ui.label().classes("text-sm")
        chart = ui.echart(line_chart_options("Queries per second, by region", {})).classes("w-full h-48")
        self._add_database_list()

        def show() -> None:
            show_error_messages(problems, monitor.problems)
            figures.clear()
            with figures:
                total = total_queries_per_second(
                    monitor.query_load_history[-1].query_rates_per_actor if monitor.query_load_history else ()
                )
                add_large_statistic(f"{total:,.0f}", "queries per second")
                add_large_statistic(f"{monitor.status.databases:,}", "databases")
                add_large_statistic(f"{monitor.status.hosted:,}", "in hosts")
                add_large_statistic(f"{monitor.status.asleep:,}", "hibernating")
            if monitor.status.actors:  # there are none until the first status arrives
                tolerance.set_text(
                    fault_tolerance_summary(monitor.status.tolerated_nodes, monitor.status.head)
                )
            update_chart(
                chart,
                line_chart_options(
                    "Queries per second, by region",
                    monitor.query_load_chart_series("", lambda one: one.queries_per_second),
                ),
            )

        ui.timer(_PAGE_REFRESH_INTERVAL_SECONDS, show)

    def _add_database_list(self) -> None:
        """Add the searchable list of databases, which shows one page at a time."""
        with add_toolbar():
            search = (
                ui.input("Find a database")
                .props(f"{INPUT_FIELD_STYLE_PROPS} clearable debounce=300")
                .classes("w-64")
            )
            ui.space()
            previous, following = (ui.button(title).props("flat no-caps") for title in ("Previous", "Next"))
        grid = Grid(
            DATABASE_LIST_GRID_COLUMNS, rowClass="cursor-pointer", **{":getRowId": "p => p.data.database"}
        )
        starts, next_after = [""], ""  # the name after which each page up to the shown one starts

        async def show() -> None:
            nonlocal next_after
            wanted = search.value or "", starts[-1]
            listing = await self._system_monitor.list_databases(*wanted)
            if wanted != (search.value or "", starts[-1]):  # a newer request is running
                return
            next_after = listing.next_page_cursor
            previous.set_enabled(len(starts) > 1)
            following.set_enabled(bool(next_after))
            grid.set_rows([_database_list_grid_row(load, place) for load, place in listing.rows])

        async def go_to(pages: list[str]) -> None:
            nonlocal next_after
            starts[:], next_after = pages or [""], ""
            await show()

        search.on_value_change(lambda: go_to([]))
        previous.on_click(lambda: go_to(starts[:-1]))
        following.on_click(lambda: go_to([*starts, next_after]) if next_after else None)
        grid.ag_grid_element.on(
            "cellClicked", lambda event: ui.navigate.to(f"/database/{event.args['rowId']}")
        )
        ui.timer(_PAGE_REFRESH_INTERVAL_SECONDS, show)

    async def build_database_page(self, name: str) -> None:
        """Build the page of one database."""
        header = add_page_header_and_layout(name)
        try:
            database = await asyncio.to_thread(self._connect_to_database, name)
        except Error as error:
            show_error_messages(ui.column(), [str(error)])
            return
        makers: dict[str, Callable[[], _Tab]] = {
            "Tables": lambda: TablesTab(database, self._pending_downloads),
            "Schema": lambda: SchemaTab(database, self._pending_downloads),
            "SQL": lambda: SqlTab(database, self._pending_downloads),
            "Queries": lambda: QueriesTab(name),
            "Time travel": lambda: TimeTravelTab(database, self._pending_downloads),
        }
        panels = {title: ui.column().classes(_PANEL_CSS_CLASSES) for title in ("Overview", *makers)}
        with panels["Overview"] as panel:
            self._add_database_overview(name, panel)
        _add_tabs(header, panels, makers)

    def _add_database_overview(self, name: str, panel: ui.column) -> None:
        monitor = self._system_monitor
        problems = ui.column().classes("w-full gap-1 empty:hidden")
        with ui.row().classes("w-full items-stretch"):
            world = ui.echart(self._world_map_chart_options([])).classes(
                "flex-1 self-center h-48 min-w-[18rem]"
            )
            with ui.column().classes("flex-[2.6] min-w-[18rem]"):
                grid = Grid(ACTOR_GRID_COLUMNS, **{":getRowId": "p => p.data.actor"})
        charts: dict[str, Callable[[ActorQueryRates], float]] = {
            "Queries per second": lambda one: one.queries_per_second,
            "Mean latency (ms)": lambda one: (
                1000 * one.seconds / one.queries_per_second if one.queries_per_second else 0.0
            ),
            "Rows read per second": lambda one: one.rows_read_per_second,
            "Rows written per second": lambda one: one.rows_written_per_second,
        }
        with ui.element().classes("w-full flex-1 grid grid-cols-1 md:grid-cols-2 gap-4"):
            drawn = {
                title: ui.echart(line_chart_options(title, {})).classes("h-full min-h-[13rem] [contain:size]")
                for title in charts
            }

        def show() -> None:
            copies = monitor.primary_and_replica_statuses(name)
            if not panel.visible:
                return
            show_error_messages(
                problems, [f"{one.actor}: {problem}" for one in copies for problem in one.problems]
            )
            update_chart(world, self._world_map_chart_options(copies))
            grid.set_rows([_actor_grid_row(one) for one in copies])
            for title, value in charts.items():
                update_chart(
                    drawn[title], line_chart_options(title, monitor.query_load_chart_series(name, value))
                )

        ui.timer(_PAGE_REFRESH_INTERVAL_SECONDS, show)

    def _world_map_chart_options(self, copies: Sequence[ActorStatus]) -> dict[str, Any]:
        """Return the chart options for a world map, drawn from city locations, that marks the primary and replicas."""
        sizes = {one.region: 11 for one in copies} | {
            one.region: 20 for one in copies if one.role == "primary"
        }
        placed = [(name, size, self._region_coordinates.coordinates(name)) for name, size in sizes.items()]
        places = [
            {"name": name, "value": [place[1], place[0]], "symbolSize": size}
            for name, size, place in placed
            if place
        ]
        label = {"show": True, "formatter": "{b}", "position": "right"}
        hidden = {"show": False}
        return {
            "animation": False,
            "grid": {"left": 0, "right": 0, "top": 0, "bottom": 0},
            "xAxis": {"min": -180, "max": 180, **hidden},
            "yAxis": {"min": -60, "max": 75, **hidden},
            "series": [
                {"type": "scatter", "data": WORLD_MAP_CITY_COORDINATES, "symbolSize": 2, "silent": True,
                "itemStyle": {"color": CHART_GRAY_COLOR}},
                {"type": "scatter", "data": places, "label": label},
            ],
        }  # fmt: skip


WORLD_MAP_CITY_COORDINATES: Final = [[round(one[4], 1), round(one[3], 1)] for one in cities()]


DATABASE_LIST_GRID_COLUMNS: Final = (
    make_text_column_definition("database", "database", flex=2, minWidth=160),
    make_text_column_definition("region", "primary region", minWidth=140),
    make_text_column_definition("place", "runs in"),
    make_number_column_definition("queries", "queries/s"),
    make_number_column_definition("near", "% from replicas"),
    make_number_column_definition("ms", "latency (ms)"),
    make_number_column_definition("read", "rows read/s"),
    make_number_column_definition("written", "rows written/s"),
    make_number_column_definition("failed", "failed/s"),
    make_number_column_definition("lag", "max lag (ms)"),
)
ACTOR_GRID_COLUMNS: Final = (
    make_text_column_definition("role", "role", minWidth=90),
    make_text_column_definition("region", "region", minWidth=90),
    make_text_column_definition("state", "state"),
    make_number_column_definition("queries", "queries"),
    make_number_column_definition("lag", "lag (ms)"),
    make_text_column_definition("bookmark", "bookmark", flex=5, minWidth=280),
)


def _add_tabs(
    header: ui.header, panels: Mapping[str, ui.column], makers: Mapping[str, Callable[[], _Tab]]
) -> None:
    """Add a tab bar and its panels to the page. A tab is built when it first opens, so a closed tab runs no query."""
    built: dict[str, _Tab] = {}

    async def open_tab() -> None:
        title = str(tabs.value)
        with panels[title]:
            if title in makers and title not in built:
                built[title] = makers[title]()
            if title in built:
                await built[title].refresh()

    with header, ui.tabs().props("no-caps").classes("max-w-full") as tabs:
        for title, panel in panels.items():
            ui.tab(title)
            panel.bind_visibility_from(tabs, "value", value=title)
    tabs.set_value("Overview")
    tabs.on_value_change(open_tab)


def _actor_grid_row(one: ActorStatus) -> dict[str, object]:
    return {
        "actor": one.actor, "role": one.role, "region": one.region, "state": one.state, "queries": one.work.queries,
        "lag": None if one.lag_ms is None else round(one.lag_ms, 1), "bookmark": one.bookmark,
    }  # fmt: skip


def _database_list_grid_row(one: DatabaseQueryLoad, place: str) -> dict[str, object]:
    return {
        "database": one.database, "region": one.region, "place": place, "queries": round(one.queries_per_second, 1),
        "near": round(100 * one.replica_query_fraction), "ms": round(1000 * one.seconds, 2),
        "read": round(one.rows_read_per_second),
        "written": round(one.rows_written_per_second), "failed": round(one.failures_per_second, 1),
        "lag": round(one.lag_ms, 1),
    }  # fmt: skip
