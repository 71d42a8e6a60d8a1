"""The routes of the web UI, and its home page, which lists all databases."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from typing import Final

from nicegui import ui
from starlette.requests import Request

from raylite.client import api
from raylite.client.monitoring.load import DatabaseQueryLoad, total_queries_per_second
from raylite.client.monitoring.wording import fault_tolerance_summary
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.ui.charts import Chart
from raylite.ui.database_page import DatabasePage
from raylite.ui.dialogs import ask_for_database_and_create
from raylite.ui.downloads import PendingDownloads
from raylite.ui.grids import Grid, make_number_column_definition, make_text_column_definition
from raylite.ui.location import Location
from raylite.ui.monitor import SystemMonitor
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    LOADING_TEXT,
    PAGE_REFRESH_INTERVAL_SECONDS,
    Statistic,
    add_page_header_and_layout,
    add_toolbar,
    show_error_messages,
)
from raylite.ui.theme import STYLE_SHEET


class WebPages:
    """The pages of the web UI."""

    def __init__(self, monitor: SystemMonitor, downloads: PendingDownloads) -> None:
        self._system_monitor = monitor
        self._pending_downloads = downloads
        ui.add_css(STYLE_SHEET, shared=True)
        ui.page("/")(self.build_home_page)
        ui.page("/database/{name}", response_timeout=limits.ACTOR_START_TIMEOUT_SECONDS)(
            self.build_database_page
        )

    def build_home_page(self) -> None:
        """Build the page that lists all databases, busiest first."""
        monitor = self._system_monitor
        add_page_header_and_layout("")
        problems = ui.column().classes("w-full gap-1 empty:hidden")
        with ui.row(wrap=False).classes(
            "notice-warning w-full items-center gap-2 rounded px-3 py-2"
        ) as warning:
            ui.icon("warning", size="sm")
            warning_text = ui.label().props("role=alert")
        warning.bind_visibility_from(warning_text, "text", bool)
        tolerance = ui.label().classes("muted empty:hidden")
        with ui.element().classes("w-full grid grid-cols-2 md:grid-cols-4 gap-3"):
            figures = [*map(Statistic, ("Databases", "In hosts", "Hibernating", "Queries per second"))]
        self._add_database_list()
        chart = Chart("Queries per second, by region")

        def show() -> None:
            show_error_messages(problems, monitor.problems)
            status = monitor.status
            history = monitor.query_load_history
            if not history:
                return
            rate = total_queries_per_second(history[-1].query_rates_per_actor)
            for figure, value in zip(
                figures, (status.databases, status.hosted, status.asleep, rate), strict=True
            ):
                figure.show(f"{value:,.0f}")
            summary = fault_tolerance_summary(status.tolerated_nodes, status.head)
            tolerance.text, warning_text.text = (summary, "") if status.tolerated_nodes > 0 else ("", summary)
            series = monitor.query_load_chart_series("", lambda one: one.queries_per_second)
            chart.show_lines(series, LOADING_TEXT if series else "No database is running")

        ui.timer(PAGE_REFRESH_INTERVAL_SECONDS, show)

    async def _create_database(self) -> None:
        running = {one.region for one in self._system_monitor.status.actors if one.region}
        if name := await ask_for_database_and_create(
            sorted(api.settings().simulated_region_names or running)
        ):
            ui.navigate.to(f"/database/{name}")

    def _add_database_list(self) -> None:
        """Add the searchable list of databases, which shows one page at a time."""
        with add_toolbar():
            search = (
                ui.input("Find a database")
                .props(f"{INPUT_FIELD_STYLE_PROPS} clearable debounce=300")
                .classes("flex-1 min-w-36 max-w-64")
            )
            ui.button("Create database", icon="add", on_click=self._create_database).props(
                "no-caps unelevated"
            )
            ui.space()
            previous, following = (ui.button(title).props("flat no-caps") for title in ("Previous", "Next"))
        grid = Grid(DATABASE_LIST_GRID_COLUMNS, "No databases found", **{":getRowId": "p => p.data.database"})
        starts = [""]  # the name after which each page up to the shown one starts
        next_after = ""

        async def show() -> None:
            nonlocal next_after
            wanted = search.value or "", starts[-1]
            listing = await self._system_monitor.list_databases(*wanted)
            if wanted != (search.value or "", starts[-1]):  # a newer request is running
                return
            next_after = listing.next_page_cursor
            previous.visible = following.visible = len(starts) > 1 or bool(next_after)
            previous.set_enabled(len(starts) > 1)
            following.set_enabled(bool(next_after))
            grid.set_rows([_database_list_grid_row(load, place) for load, place in listing.rows])

        async def go_to(pages: list[str]) -> None:
            nonlocal next_after
            starts[:] = pages or [""]
            next_after = ""
            await show()

        search.on_value_change(lambda: go_to([]))
        previous.on_click(lambda: go_to(starts[:-1]))
        following.on_click(lambda: go_to([*starts, next_after]) if next_after else None)
        ui.timer(PAGE_REFRESH_INTERVAL_SECONDS, show)

    async def build_database_page(self, name: str, request: Request) -> None:
        """Build the page of one database, at the location that the URL names."""
        try:
            database = await asyncio.to_thread(api.connect, name)
        except Error as error:
            add_page_header_and_layout(name)
            show_error_messages(ui.column(), [str(error)])
            return
        DatabasePage(
            database, self._system_monitor, self._pending_downloads, Location.parse(request.url.query)
        )


_DATABASE_LINK_JS: Final = """p => Object.assign(
    document.createElement('a'), {href: '/database/' + encodeURIComponent(p.value), textContent: p.value})"""
DATABASE_LIST_GRID_COLUMNS: Final = (
    make_text_column_definition(
        "database", "database", flex=2, minWidth=160, **{":cellRenderer": _DATABASE_LINK_JS}
    ),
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


def _database_list_grid_row(one: DatabaseQueryLoad, place: str) -> dict[str, object]:
    return {
        "database": one.database, "region": one.region, "place": place, "queries": round(one.queries_per_second, 1),
        "near": round(100 * one.replica_query_fraction), "ms": round(1000 * one.seconds, 2),
        "read": round(one.rows_read_per_second),
        "written": round(one.rows_written_per_second), "failed": round(one.failures_per_second, 1),
        "lag": round(one.lag_ms, 1),
    }  # fmt: skip
