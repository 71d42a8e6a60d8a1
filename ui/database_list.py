"""The list of all databases. The catalogue searches, sorts and pages it, so it wakes no database."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from typing import Final, cast, get_args
from urllib.parse import urlencode

from msgspec.structs import replace
from nicegui import ui
from rich.filesize import decimal

from raylite.client.moments import format_period
from raylite.protocol.errors import Error
from raylite.protocol.features.usage import Usage
from raylite.protocol.limits import USAGE_DAYS
from raylite.protocol.operations import CreateDatabase, DatabaseSize, ListSizes, SizeOrder, SizePage
from raylite.protocol.patterns import glob_for_names_containing
from raylite.ui.dialogs import ask_for_database_and_create
from raylite.ui.grids import (
    ROWS_PER_PAGE,
    Grid,
    Pager,
    make_number_column_definition,
    make_text_column_definition,
)
from raylite.ui.location import database_path
from raylite.ui.parts import INPUT_FIELD_STYLE_PROPS, add_toolbar, show_error_messages
from raylite.ui.system import System

_REFRESH_INTERVAL_SECONDS: Final = 30.0
_PERIODS: Final = {
    1: "Last hour",
    24: "Last 24 hours",
    7 * 24: "Last 7 days",
    24 * USAGE_DAYS: f"Last {USAGE_DAYS} days",
}
"""The labels of the periods that the usage can cover, by their hours."""
_DEFAULT_HOURS: Final = 24
_NEARLY_FULL: Final = 0.9
_LINK_JS: Final = """p => Object.assign(
    document.createElement('a'), {href: '/database/' + encodeURIComponent(p.value), textContent: p.value})"""
DATABASE_NAME_COLUMN: Final = make_text_column_definition(
    "name", "database", flex=2, minWidth=130, **{":cellRenderer": _LINK_JS}
)
_LARGEST_FIRST: Final = {"sortingOrder": ["desc", "asc", None], "flex": 1, "minWidth": 100}
_GRID_COLUMNS: Final = (
    DATABASE_NAME_COLUMN,
    make_number_column_definition("requests", "requests") | _LARGEST_FIRST,
    make_number_column_definition("query_seconds", "time (s)") | _LARGEST_FIRST,
    make_number_column_definition("mean_ms", "mean (ms)") | _LARGEST_FIRST,
    make_number_column_definition("p95_ms", "p95 (ms)") | _LARGEST_FIRST,
    make_number_column_definition("size_bytes", "size") | _LARGEST_FIRST,
    make_number_column_definition("max_bytes", "limit") | _LARGEST_FIRST,
    make_number_column_definition("used", "used")
    | _LARGEST_FIRST
    | {"cellClassRules": {":cell-warning": "p => p.data.is_nearly_full"}},
    make_text_column_definition("state", "state", sortable=False),
    make_text_column_definition("region", "primary region", minWidth=140, sortable=False),
)


class DatabaseList:
    """Shows one page of databases with their load, latency, sizes and limits.

    The page's URL holds the search, the order, the period and the page, so that Back returns to them.
    """

    def __init__(self, system: System, query: Mapping[str, str]) -> None:
        self._system = system
        self._listing = ListSizes(
            search_pattern(query.get("find", "")),
            _order_of(query.get("sort", "")),
            "descending" in query,
            ROWS_PER_PAGE,
            with_usage=True,
        )
        hours = next((one for one in _PERIODS if str(one) == query.get("hours")), _DEFAULT_HOURS)
        with add_toolbar():
            self._search_input = ui.input(
                "Find a database",
                value=query.get("find", ""),
                on_change=lambda event: self._search(event.value or ""),
            )
            self._search_input.props(
                f"{INPUT_FIELD_STYLE_PROPS} clearable debounce=300 maxlength=64"
            ).classes("flex-1 min-w-36 max-w-64")
            self._period = ui.select(
                _PERIODS, label="Load and latency", value=hours, on_change=self._show_from_top
            )
            self._period.props(INPUT_FIELD_STYLE_PROPS).classes("w-44")
            if system.permits(CreateDatabase.rule):
                ui.button("Create database", icon="add", on_click=self._create).props("no-caps unelevated")
        self._error_panel = ui.column().classes("w-full empty:hidden")
        sort = {"initialSort": "desc" if self._listing.descending else "asc"}
        self._grid = Grid(
            [one | sort if one["field"] == query.get("sort") else one for one in _GRID_COLUMNS],
            "No databases found",
            defaultColDef={"cellDataType": False, ":comparator": "() => 0"},  # the rows arrive in order
            suppressMultiSort=True,
            **{":getRowId": "p => p.data.name"},
        )
        self._grid.on_sort(self._sort)
        with add_toolbar():
            self._pager = Pager(self._show_from_top)
            if re.fullmatch("[1-9][0-9]{0,5}", query.get("page", "")):
                self._pager.offset = (int(query["page"]) - 1) * ROWS_PER_PAGE
            ui.space()
            ui.label("Figures are collected once a minute.").classes("muted text-xs")
        ui.timer(_REFRESH_INTERVAL_SECONDS, self._show)

    async def _create(self) -> None:
        if info := await ask_for_database_and_create(self._system):
            ui.navigate.to(database_path(info.name, info.database_id))

    async def _search(self, part: str) -> None:
        self._listing = replace(self._listing, pattern=search_pattern(part))
        self._pager.offset = 0
        await self._show_from_top()

    async def _sort(self, column: str, descending: bool) -> None:
        self._listing = replace(self._listing, order=_order_of(column), descending=descending)
        self._pager.offset = 0
        await self._show_from_top()

    async def _show_from_top(self) -> None:
        listing = self._listing
        values = {
            "find": self._search_input.value,
            "sort": listing.order if listing.order != "name" or listing.descending else "",
            "descending": int(listing.descending),
            "hours": self._period.value if self._period.value != _DEFAULT_HOURS else "",
            "page": self._pager.offset and self._pager.offset // ROWS_PER_PAGE + 1,
        }
        query = urlencode({name: value for name, value in values.items() if value})
        ui.navigate.history.replace(f"/?{query}" if query else "/")
        self._grid.show_loading()
        await self._show()
        self._grid.scroll_to_top()

    async def _show(self) -> None:
        since, _ = format_period(f"{self._period.value} hours ago", None)
        listing = self._listing = replace(self._listing, offset=self._pager.offset, since=since)
        page = SizePage((), 0)
        problems = []
        try:
            page = await asyncio.to_thread(self._system.send, listing)
        except Error as error:
            problems = [f"The databases could not be listed: {error}"]
        if listing != self._listing:  # a newer request is running
            return
        show_error_messages(self._error_panel, problems)
        self._grid.ag_grid_element.visible = not problems
        self._grid.set_rows([*map(_grid_row, page.databases)])
        self._pager.show_row_range(
            len(page.databases), page.total, has_more=listing.offset + listing.limit < page.total
        )


def search_pattern(text: str) -> str:
    """Return a GLOB pattern for the names that contain a typed text, in any case and without its outer spaces."""
    pattern = glob_for_names_containing(text.strip())
    return re.sub("[A-Za-z]", lambda letter: f"[{letter[0].lower()}{letter[0].upper()}]", pattern)


def _order_of(column: str) -> SizeOrder:
    return cast("SizeOrder", column) if column in get_args(SizeOrder) else "name"


def _usage_cells(used: Usage) -> dict[str, object]:
    times = {"query_seconds": used.total.query_seconds, "mean_ms": used.mean_ms, "p95_ms": used.p95_ms}
    return {
        "requests": used.requests,
        **{name: f"{one:,.2f}" for name, one in times.items() if used.requests},
    }


def _grid_row(one: DatabaseSize) -> dict[str, object]:
    used = one.size_bytes / one.max_bytes if one.size_bytes and one.max_bytes else 0
    return {
        "name": one.name,
        **(_usage_cells(one.usage) if one.usage else {}),
        "size_bytes": decimal(one.size_bytes) if one.size_bytes else "unknown",
        "max_bytes": decimal(one.max_bytes) if one.max_bytes else "none",
        "used": f"{used:.0%}" if used else "",
        "is_nearly_full": used >= _NEARLY_FULL,
        "state": "hibernating" if one.asleep else "awake",
        "region": one.region,
    }
