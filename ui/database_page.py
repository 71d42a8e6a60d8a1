"""The page of one database: its sidebar, its tabs, and the navigation between them."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Final, Protocol

from nicegui import ui

from raylite.client.sync import Database
from raylite.protocol.errors import Error
from raylite.protocol.tokens import Scope
from raylite.ui.downloads import PendingDownloads
from raylite.ui.edits import PendingEdits
from raylite.ui.location import TAB_TITLES, TABS_WITH_A_TABLE, Location
from raylite.ui.overview_tab import OverviewTab
from raylite.ui.parts import add_page_header_and_layout, clear_error
from raylite.ui.queries_tab import QueriesTab
from raylite.ui.schema_tab import SchemaTab
from raylite.ui.settings_tab import SettingsTab
from raylite.ui.sidebar import TableSidebar
from raylite.ui.sql_tab import SqlTab
from raylite.ui.system import System
from raylite.ui.table_sql import list_tables
from raylite.ui.tables_tab import TablesTab
from raylite.ui.time_travel_tab import TimeTravelTab

# Links within the page, and the Back button, do not reload it. A reload would lose unsaved edits.
_NAVIGATION_SCRIPT: Final = """<script>
addEventListener("popstate", () => emitEvent("history_moved", location.search));
addEventListener("click", (event) => {
  const link = event.target.closest('a[href^="?"]');
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  emitEvent("link_followed", link.search);
});
</script>"""


class _Tab(Protocol):
    async def show(self, location: Location) -> None:
        """Read and show the tab's data. `location.table` is None if no table could be listed."""


class DatabasePage:
    """The page of a database. Implements `Navigator`. A tab is built when it first opens."""

    def __init__(
        self, database: Database, system: System, downloads: PendingDownloads, location: Location
    ) -> None:
        self._database = database
        edits = PendingEdits()
        self._tab_makers: dict[str, Callable[[], _Tab]] = {
            "overview": lambda: OverviewTab(database, system, self._panels["overview"]),
            "tables": lambda: TablesTab(database, system, downloads, edits, self),
            "schema": lambda: SchemaTab(database, system, downloads, edits, self),
            "sql": lambda: SqlTab(database, downloads, self),
            "queries": lambda: QueriesTab(database, self),
            "time-travel": lambda: TimeTravelTab(database, system, self),
            "settings": lambda: SettingsTab(database, system),
        }
        if not system.has_scope(Scope.ADMIN):
            del self._tab_makers["time-travel"]
        self._location = location = self._permitted(location)
        self._tabs: dict[str, _Tab] = {}
        self._panels = {name: ui.column().classes("w-full flex-1 gap-2") for name in TAB_TITLES}
        self._sidebar = TableSidebar(database)
        with add_page_header_and_layout(database.name, system.caption):
            menu = ui.button(icon="menu", color=None, on_click=self._sidebar.drawer.toggle)
            menu.props('flat dense aria-label="List of tables"').move(target_index=0)
            with ui.tabs().props("no-caps outside-arrows").classes("max-w-full") as self._tab_bar:
                for name in self._tab_makers:
                    ui.tab(name, TAB_TITLES[name])
        self._open_tab(location.tab)
        self._tab_bar.on(
            "update:model-value", lambda event: self.go_to(replace(self._location, tab=event.args))
        )
        ui.add_head_html(_NAVIGATION_SCRIPT)
        ui.on("history_moved", lambda event: self._show(Location.parse(event.args)))
        ui.on("link_followed", lambda event: self.go_to(Location.parse(event.args)))
        ui.timer(0, self.reload, once=True)

    async def go_to(self, location: Location) -> None:
        """Show a location, and add it to the browser's history."""
        if location != self._location:
            ui.navigate.history.push(location.url)
        await self._show(location)

    async def reload(self) -> None:
        """Read the list of tables, their row counts and the open tab again."""
        self._sidebar.forget_row_counts()
        await self._show(self._location)

    def _permitted(self, location: Location) -> Location:
        return location if location.tab in self._tab_makers else Location()

    def _open_tab(self, name: str) -> _Tab:
        self._tab_bar.value = name
        for key, panel in self._panels.items():
            panel.visible = key == name
        if name not in self._tabs:
            with self._panels[name]:
                self._tabs[name] = self._tab_makers[name]()
        return self._tabs[name]

    async def _show(self, location: Location) -> None:
        self._location = location = self._permitted(location)
        tab = self._open_tab(location.tab)
        with self._panels[location.tab]:
            clear_error()
            if location.tab in TABS_WITH_A_TABLE:
                if listed := await self._list_tables(location):
                    await tab.show(listed)
            else:  # the overview must appear even if the database does not answer queries
                listing = asyncio.create_task(self._list_tables(location))
                await tab.show(location)
                await listing
        await self._sidebar.load_row_counts()

    async def _list_tables(self, location: Location) -> Location | None:
        """Fill the sidebar. Return the location with a table chosen, or None if the user has left the location."""
        database = self._database
        moment = location.at if location.tab == "tables" else ""
        try:
            if location.tab in ("overview", "settings") and (await asyncio.to_thread(database.info)).asleep:
                self._sidebar.show_note("The database is hibernating. Opening the Tables tab wakes it.")
                return location
            source = await asyncio.to_thread(database.at, moment) if moment else database
            tables = await asyncio.to_thread(list_tables, source)
        except Error as error:
            if location != self._location:
                return None
            self._sidebar.show_note(f"The tables could not be listed: {error.summary}")
            return location
        if location != self._location:
            return None
        if location.table is None and location.tab in TABS_WITH_A_TABLE:
            self._location = replace(location, table=next(iter(tables), None))
            ui.navigate.history.replace(self._location.url)
        self._sidebar.show(source, tables, self._location)
        return self._location
