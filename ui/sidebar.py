"""The sidebar that lists a database's tables and views."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from nicegui import ui

from raylite.protocol.errors import Error
from raylite.protocol.sql.tokens import quote_identifier
from raylite.ui.location import TABS_WITH_A_TABLE, Location
from raylite.ui.parts import INPUT_FIELD_STYLE_PROPS, LOADING_TEXT
from raylite.ui.table_sql import BoundSql, DatabaseOrPastState, fetch_rows

MAX_LISTED_TABLES: Final = 100
"""The number of tables that the sidebar lists at once. A search finds the others."""
MAX_COUNTED_ROWS: Final = 10_000
"""The row at which counting stops, so that opening a page does not scan a large database."""
_COUNT_TIMEOUT_SECONDS: Final = 5.0


def count_rows(source: DatabaseOrPastState, tables: Sequence[str]) -> dict[str, str]:
    """Return the row count of each table as text, such as `12` or `10,000+`."""
    counts = (f"(SELECT count(*) FROM (SELECT 1 FROM {quote_identifier(name)} LIMIT ?1))" for name in tables)
    sql = BoundSql(f"SELECT {', '.join(counts)}", (MAX_COUNTED_ROWS + 1,))
    found = (int(count or 0) for count in fetch_rows(source, sql, _COUNT_TIMEOUT_SECONDS)[0])
    return {
        name: f"{MAX_COUNTED_ROWS:,}+" if count > MAX_COUNTED_ROWS else f"{count:,}"
        for name, count in zip(tables, found, strict=True)
    }


class TableSidebar:
    """A searchable list of links to tables. In a narrow window, it is hidden until the user opens it."""

    def __init__(self, source: DatabaseOrPastState) -> None:
        self._source = source
        self._location = Location()
        self._kinds: Mapping[str, str] = {}
        self._row_counts: dict[str, str] = {}
        self._entries: dict[str, tuple[ui.link, ui.label]] = {}
        # Without a value, NiceGUI asks the browser for one, and logs an error if the answer takes a second.
        self.drawer = ui.left_drawer(value=False, bordered=True).props("show-if-above :width=230")
        with self.drawer.classes("p-3 gap-2"):
            self._search = ui.input("Find a table", on_change=self._on_search)
            self._search.props(f"{INPUT_FIELD_STYLE_PROPS} clearable debounce=200").classes("w-full")
            self._list = ui.element("nav").props('aria-label="Tables"').classes("w-full empty:hidden")
            self._note = ui.label(LOADING_TEXT).classes("muted px-2")
        self._list.on("click", self.drawer.hide, js_handler="() => Quasar.Screen.lt.md && emit()")

    def show(self, source: DatabaseOrPastState, table_kinds: Mapping[str, str], location: Location) -> None:
        """List the tables of a database state, and mark the table of `location`."""
        if source is not self._source:
            self.forget_row_counts()
        self._source = source
        self._kinds = table_kinds
        self._location = location
        self._draw()

    def show_note(self, text: str) -> None:
        """Replace the list with the reason why it is not available."""
        self.show(self._source, {}, self._location)
        self._note.text = text

    def forget_row_counts(self) -> None:
        """Make `load_row_counts` count all listed tables again."""
        self._row_counts = {}

    async def load_row_counts(self) -> None:
        """Count the rows of the listed tables that have no count yet. Views and virtual tables can be too slow."""
        counts = self._row_counts
        if names := [one for one in self._entries if self._kinds[one] == "table" and one not in counts]:
            with suppress(Error):  # the links work without counts
                counts.update(await asyncio.to_thread(count_rows, self._source, names))
                self._draw()

    async def _on_search(self) -> None:
        if self._kinds:
            self._draw()
            await self.load_row_counts()

    def _draw(self) -> None:
        part = (self._search.value or "").casefold()
        here = self._location
        names = [name for name in self._kinds if part in name.casefold()]
        if names[:MAX_LISTED_TABLES] != [*self._entries]:  # new links would lose the keyboard's focus
            self._list.clear()
            self._entries = {name: self._add_entry(name) for name in names[:MAX_LISTED_TABLES]}
        tab = here.tab if here.tab in TABS_WITH_A_TABLE else "tables"
        for name, (link, detail) in self._entries.items():
            link.props["href"] = Location(tab, name, at=here.at).url
            link.props["aria-current"] = "page" if (tab, name) == (here.tab, here.table) else None
            kind = self._kinds[name]
            detail.text = self._row_counts.get(name, "") if kind == "table" else kind
        if len(names) > MAX_LISTED_TABLES:
            self._note.text = f"Search to find {len(names) - MAX_LISTED_TABLES:,} more."
        else:
            self._note.text = "" if names else "No tables"

    def _add_entry(self, name: str) -> tuple[ui.link, ui.label]:
        with self._list, ui.link().classes("table-link items-baseline") as link:
            ui.label(name).classes("flex-1 truncate").props["title"] = name
            return link, ui.label().classes("muted text-xs")
