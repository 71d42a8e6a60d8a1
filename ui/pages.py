"""The routes of the web UI, and its home page, which lists all databases."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from typing import Final

from nicegui import ui
from starlette.requests import Request
from starlette.responses import RedirectResponse

from raylite.client.monitoring.load import (
    DatabaseQueryLoad,
    query_load_per_database,
    total_queries_per_second,
)
from raylite.client.monitoring.wording import describe_primary_placement, fault_tolerance_summary
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseNotFound, Error, Unauthorized
from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.operations import ListDeletedDatabases
from raylite.protocol.tokens import Scope
from raylite.ui.charts import Chart
from raylite.ui.database_list import DATABASE_NAME_COLUMN, DatabaseList
from raylite.ui.database_page import DatabasePage
from raylite.ui.deleted_list import DeletedList
from raylite.ui.downloads import PendingDownloads
from raylite.ui.grids import Grid, make_number_column_definition, make_text_column_definition
from raylite.ui.location import Location, database_path
from raylite.ui.monitor import SystemMonitor, query_load_chart_series
from raylite.ui.parts import (
    LOADING_TEXT,
    PAGE_REFRESH_INTERVAL_SECONDS,
    Statistic,
    add_heading,
    add_page_header_and_layout,
    show_error_messages,
)
from raylite.ui.system import System, id_of
from raylite.ui.theme import STYLE_SHEET
from raylite.ui.token_list import TokenList

_MAX_BUSIEST_DATABASES: Final = 200
_RESPONSE_SECONDS: Final = 2 * limits.ACTOR_START_TIMEOUT_SECONDS


class WebPages:
    """The pages of the web UI."""

    def __init__(self, system: System, downloads: PendingDownloads) -> None:
        self._system = system
        self._pending_downloads = downloads
        ui.add_css(STYLE_SHEET, shared=True)
        ui.page("/", response_timeout=_RESPONSE_SECONDS)(self.build_home_page)
        ui.page("/deleted")(self.build_deleted_page)
        ui.page("/tokens")(self.build_tokens_page)
        ui.page("/database/{name}", response_timeout=_RESPONSE_SECONDS)(self.redirect_to_database)
        ui.page("/database/{name}/{database_id}", response_timeout=_RESPONSE_SECONDS)(
            self.build_database_page
        )

    async def build_home_page(self, request: Request) -> RedirectResponse | None:
        """Build the page that lists all databases. A token for one database leads to that database instead."""
        if self._system.only_database:
            try:
                return RedirectResponse(
                    f"/database/{await asyncio.to_thread(self._system.find_only_database)}"
                )
            except Error as error:
                is_deleted = isinstance(error, DatabaseNotFound)
                self._add_refusal("", "The token's database has been deleted." if is_deleted else str(error))
                return None
        header = add_page_header_and_layout("", self._system.caption)
        if self._system.has_scope(Scope.ADMIN):
            with header:
                ui.link("Tokens", "/tokens").classes("text-white")
        if self._system.monitor:
            self._add_list_with_status(self._system.monitor, request)
        else:
            self._add_database_list(request)
        return None

    def _add_database_list(self, request: Request) -> None:
        DatabaseList(self._system, request.query_params)
        if self._system.permits(ListDeletedDatabases.rule):
            ui.link("Deleted databases", "/deleted")

    def _add_list_with_status(self, monitor: SystemMonitor, request: Request) -> None:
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
        with ui.column().classes("w-full min-h-[28rem] gap-2"):
            self._add_database_list(request)
        add_heading("Busiest databases")
        busiest = Grid(_LOAD_GRID_COLUMNS, "No database is running", **{":getRowId": "p => p.data.name"})
        chart = Chart("Queries per second, by region")

        def show() -> None:
            show_error_messages(problems, monitor.problems)
            status = monitor.status
            history = monitor.query_load_history
            if status is None or not history:
                return
            loads = query_load_per_database(
                one for one in history[-1].query_rates_per_actor if one.role != "host"
            )
            busiest.set_rows([*map(_load_grid_row, loads[:_MAX_BUSIEST_DATABASES])])
            rate = total_queries_per_second(history[-1].query_rates_per_actor)
            for figure, value in zip(
                figures, (status.databases, status.hosted, status.asleep, rate), strict=True
            ):
                figure.show(f"{value:,.0f}")
            summary = fault_tolerance_summary(status.tolerated_nodes, status.head)
            tolerance.text, warning_text.text = (summary, "") if status.tolerated_nodes > 0 else ("", summary)
            series = query_load_chart_series(history, "", lambda one: one.queries_per_second)
            chart.show_lines(series, LOADING_TEXT if series else "No database is running")

        ui.timer(PAGE_REFRESH_INTERVAL_SECONDS, show)

    def build_deleted_page(self) -> None:
        """Build the page that lists the deleted databases."""
        add_page_header_and_layout("", self._system.caption)
        DeletedList(self._system)

    def build_tokens_page(self) -> None:
        """Build the page that manages the tokens of all databases, or of the user's pattern."""
        add_page_header_and_layout("Tokens", self._system.caption)
        with ui.column().classes("w-full max-w-3xl gap-2"):
            ui.timer(0, TokenList(None, self._system).refresh, once=True)

    async def redirect_to_database(self, name: str, request: Request) -> RedirectResponse | None:
        """Lead to the page of the database that has a name now."""
        try:
            database = await asyncio.to_thread(self._system.connect, name)
        except Error as error:
            self._add_refusal(name, str(error))
            return None
        query = request.url.query
        return RedirectResponse(database_path(name, id_of(database)) + (query and f"?{query}"))

    async def build_database_page(self, name: str, database_id: str, request: Request) -> None:
        """Build the page of one database, at the location that the URL names. Refuse a database with another id."""
        try:
            database = await asyncio.to_thread(self._system.connect, name, database_id)
        except Error as error:
            await self._explain_missing_database(name, database_id, error)
            return
        DatabasePage(database, self._system, self._pending_downloads, Location.parse(request.url.query))

    async def _explain_missing_database(self, name: str, database_id: str, error: Error) -> None:
        found = None
        if isinstance(error, DatabaseNotFound | Unauthorized) and is_database_id(database_id):
            found = await asyncio.to_thread(self._system.find_by_id, database_id)
        if found and (found.name, found.database_id) != (name, database_id):
            # The user may also have edited the name in the address.
            state = (
                f"is named {found.name}, not {name}" if found.name != name else "was deleted and undeleted"
            )
            self._add_refusal(name, f"This tab's database {state}.")
            ui.link(f"Open it as {found.name}", database_path(found.name, found.database_id))
        elif isinstance(error, DatabaseNotFound):
            self._add_refusal(name, "This tab's database was deleted or renamed.")
        else:
            self._add_refusal(name, str(error))
        if isinstance(error, DatabaseNotFound) and error.other not in ("", found and found.database_id):
            ui.link(f"Open the other database that is now named {name}", database_path(name, error.other))

    def _add_refusal(self, name: str, reason: str) -> None:
        add_page_header_and_layout(name, self._system.caption)
        show_error_messages(ui.column(), [reason])


_LOAD_GRID_COLUMNS: Final = (
    DATABASE_NAME_COLUMN,
    make_text_column_definition("place", "runs in"),
    make_number_column_definition("queries", "queries/s"),
    make_number_column_definition("near", "% from replicas"),
    make_number_column_definition("ms", "latency (ms)"),
    make_number_column_definition("read", "rows read/s"),
    make_number_column_definition("written", "rows written/s"),
    make_number_column_definition("failed", "failed/s"),
    make_number_column_definition("lag", "max lag (ms)"),
)


def _load_grid_row(one: DatabaseQueryLoad) -> dict[str, object]:
    place = describe_primary_placement(one.host_actor_name, asleep=False) if one.region else ""
    return {
        "name": one.database, "place": place, "queries": round(one.queries_per_second, 1),
        "near": round(100 * one.replica_query_fraction), "ms": round(1000 * one.seconds, 2),
        "read": round(one.rows_read_per_second),
        "written": round(one.rows_written_per_second), "failed": round(one.failures_per_second, 1),
        "lag": round(one.lag_ms, 1),
    }  # fmt: skip
