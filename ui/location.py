"""The part of a database page's state that its URL holds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol
from urllib.parse import parse_qs, quote, urlencode

from raylite.ui.table_sql import SQL_TEMPLATE_BY_FILTER_OPERATOR

TAB_TITLES: Final = {
    "overview": "Overview",
    "tables": "Tables",
    "schema": "Schema",
    "sql": "SQL",
    "queries": "Queries",
    "time-travel": "Time travel",
    "settings": "Settings",
}
TABS_WITH_A_TABLE: Final = ("tables", "schema")


def database_path(name: str, database_id: str) -> str:
    """Return the path of a database's page. With the id in it, no reload can lead to a later database of that name."""
    return f"/database/{quote(name, safe='')}/{quote(database_id, safe='')}"


class Condition(NamedTuple):
    """A row filter as the user typed it. The field names are also the names of the URL's parameters."""

    column: str
    operator: str
    value: str


@dataclass(frozen=True)
class Location:
    """What the page of a database shows.

    Attributes:
        tab: A key of `TAB_TITLES`.
        table: The chosen table, or None for the first one.
        conditions: The filters of the Tables tab.
        at: The time or bookmark that the Tables tab shows, or "" for the present.
    """

    tab: str = "overview"
    table: str | None = None
    conditions: tuple[Condition, ...] = ()
    at: str = ""

    @classmethod
    def parse(cls, query: str) -> Location:
        """Read a URL's query string. An unknown tab or operator is ignored."""
        values = parse_qs(query.removeprefix("?"), keep_blank_values=True)
        first = {name: found[0] for name, found in values.items()}
        conditions = map(Condition, *(values.get(name, ()) for name in Condition._fields))
        return cls(
            first["tab"] if first.get("tab") in TAB_TITLES else "overview",
            first.get("table"),
            tuple(one for one in conditions if one.operator in SQL_TEMPLATE_BY_FILTER_OPERATOR),
            first.get("at", ""),
        )

    @property
    def url(self) -> str:
        """The URL, relative to the page of the database."""
        pairs = [("tab", self.tab), ("table", self.table), ("at", self.at or None)]
        pairs += [pair for one in self.conditions for pair in one._asdict().items()]
        return "?" + urlencode([pair for pair in pairs if pair[1] is not None])


class Navigator(Protocol):
    """What a tab can ask of its page."""

    async def go_to(self, location: Location) -> None:
        """Show a location, and add it to the browser's history."""

    async def reload(self) -> None:
        """Read the list of tables, their row counts and the open tab again."""
