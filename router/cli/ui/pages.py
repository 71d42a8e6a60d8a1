"""The pages: all databases, and one of them with its copies."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from nicegui import ui

from raylite.policies import limits
from raylite.policies.errors import Error
from raylite.policies.regions import Regions
from raylite.policies.status import ActorStatus
from raylite.router.cli.dataset import cities
from raylite.router.cli.top import Load, Rate, total_queries
from raylite.router.cli.ui.parts import (
    GRAY,
    draw,
    figure,
    frame,
    grid_of,
    lines,
    show_problems,
)
from raylite.router.cli.ui.watched import Watched
from raylite.router.cli.ui.work import console, queries, table_names, tables, time_travel
from raylite.router.cli.wording import UNCOUNTED_READS, fault_tolerance
from raylite.router.client.sync import Database

_EVERY: Final = 2.0


class Pages:
    """connect: gives a database by its name; regions: where those of the system are."""

    def __init__(self, watched: Watched, connect: Callable[[str], Database], regions: Regions) -> None:
        self._watched, self._connect, self._regions = watched, connect, regions
        ui.page("/", title="raylite")(self.overview)
        ui.page("/database/{name}", title="raylite", response_timeout=limits.START_SECONDS)(self.database)

    def overview(self) -> None:
        """All databases, the busiest first."""
        watched = self._watched
        frame("")
        figures, problems = ui.row().classes("w-full gap-8"), ui.column().classes("w-full gap-1")
        tolerance = ui.label().classes("text-sm")
        chart = ui.echart(lines("Queries per second, by region", {})).classes("w-full h-56")
        ui.label(UNCOUNTED_READS).classes("text-xs")
        self._list()

        def show() -> None:
            show_problems(problems, watched.problems)
            figures.clear()
            with figures:
                total = total_queries(watched.looks[-1].rates if watched.looks else ())
                figure(f"{total:,.0f}", "queries per second")
                figure(f"{watched.status.databases:,}", "databases")
                figure(f"{watched.status.hosted:,}", "in hosts")
                figure(f"{watched.status.asleep:,}", "hibernating")
            if watched.status.actors:  # there are none until the first status arrives
                tolerance.set_text(fault_tolerance(watched.status.tolerated_nodes))
            draw(chart, lines("Queries per second, by region", watched.series("", lambda one: one.queries)))

        ui.timer(_EVERY, show)

    def _list(self) -> None:
        """The searchable list of databases, one page at a time."""
        search = ui.input("Find a database").props("clearable dense debounce=300").classes("w-64")
        grid = ui.aggrid(grid_of(LOADS, [])).classes("w-full h-96")
        with ui.row():
            previous, following = ui.button("Previous").props("flat"), ui.button("Next").props("flat")
        starts, next_after = [""], ""  # the name after which each page up to the shown one starts

        async def show() -> None:
            nonlocal next_after
            wanted = search.value or "", starts[-1]
            listing = await self._watched.listing(*wanted)
            if wanted != (search.value or "", starts[-1]):  # a newer request is running
                return
            next_after = listing.next_after
            previous.set_enabled(len(starts) > 1)
            following.set_enabled(bool(next_after))
            grid.options["rowData"] = [_shown(load, place) for load, place in listing.rows]
            grid.update()

        async def go_to(pages: list[str]) -> None:
            nonlocal next_after
            starts[:], next_after = pages or [""], ""
            await show()

        search.on_value_change(lambda: go_to([]))
        previous.on_click(lambda: go_to(starts[:-1]))
        following.on_click(lambda: go_to([*starts, next_after]) if next_after else None)
        grid.on("cellClicked", lambda event: ui.navigate.to(f"/database/{event.args['data']['database']}"))
        ui.timer(_EVERY, show)

    async def database(self, name: str) -> None:
        """One database."""
        frame(name)
        try:
            database = await asyncio.to_thread(self._connect, name)
            names = await asyncio.to_thread(table_names, database)
        except Error as error:
            show_problems(ui.column(), [str(error)])
            return
        with ui.tabs().classes("w-full") as tabs:
            for title in ("Overview", "Queries", "Tables", "SQL", "Time travel"):
                ui.tab(title)
        with ui.tab_panels(tabs, value="Overview").classes("w-full"):
            with ui.tab_panel("Overview"):
                self._copies(name)
            with ui.tab_panel("Queries"):
                queries(name)
            with ui.tab_panel("Tables"):
                await tables(database, names)
            with ui.tab_panel("SQL"):
                console(database)
            with ui.tab_panel("Time travel"):
                time_travel(database, names)

    def _copies(self, name: str) -> None:
        watched = self._watched
        problems = ui.column().classes("w-full gap-1")
        with ui.row().classes("w-full"):
            world = ui.echart(self._map([])).classes("grow h-72 min-w-[18rem]")
            grid = ui.aggrid(grid_of(COPIES, [])).classes("grow h-72 min-w-[18rem]")
        charts: dict[str, Callable[[Rate], float]] = {
            "Queries per second": lambda one: one.queries,
            "Mean latency (ms)": lambda one: 1000 * one.seconds / one.queries if one.queries else 0.0,
            "Rows read per second": lambda one: one.read,
            "Rows written per second": lambda one: one.written,
        }
        with ui.row().classes("w-full"):
            drawn = {
                title: ui.echart(lines(title, {})).classes("grow h-56 min-w-[18rem]") for title in charts
            }
        ui.label(UNCOUNTED_READS).classes("text-xs")

        def show() -> None:
            copies = watched.copies(name)
            show_problems(problems, [f"{one.actor}: {problem}" for one in copies for problem in one.problems])
            draw(world, self._map(copies))
            grid.options["rowData"] = [
                {
                    "role": one.role, "region": one.region, "state": one.state, "queries": one.work.queries,
                    "lag": None if one.lag_ms is None else round(one.lag_ms, 1), "bookmark": one.bookmark,
                }
                for one in copies
            ]  # fmt: skip
            grid.update()
            for title, value in charts.items():
                draw(drawn[title], lines(title, watched.series(name, value)))

        ui.timer(_EVERY, show)

    def _map(self, copies: Sequence[ActorStatus]) -> dict[str, Any]:
        """The world as its cities draw it, and the copies on it."""
        sizes = {one.region: 11 for one in copies} | {
            one.region: 20 for one in copies if one.role == "primary"
        }
        placed = [(name, size, self._regions.place(name)) for name, size in sizes.items()]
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
                {"type": "scatter", "data": WORLD, "symbolSize": 2, "silent": True, "itemStyle": {"color": GRAY}},
                {"type": "scatter", "data": places, "label": label},
            ],
        }  # fmt: skip


WORLD: Final = [[round(one[4], 1), round(one[3], 1)] for one in cities()]


LOADS: Final = (
    ("database", "database"), ("region", "primary region"), ("place", "runs in"), ("queries", "queries/s"),
    ("near", "% from replicas"),
    ("ms", "mean latency (ms)"), ("read", "rows read/s"), ("written", "rows written/s"), ("failed", "failed/s"),
    ("lag", "max lag (ms)"),
)  # fmt: skip
COPIES: Final = (
    ("role", "role"), ("region", "region"), ("state", "state"), ("queries", "queries"), ("lag", "lag (ms)"),
    ("bookmark", "bookmark"),
)  # fmt: skip


def _shown(one: Load, place: str) -> dict[str, object]:
    return {
        "database": one.database, "region": one.region, "place": place, "queries": round(one.queries, 1),
        "near": round(100 * one.near), "ms": round(1000 * one.seconds, 2), "read": round(one.read),
        "written": round(one.written), "failed": round(one.failed, 1), "lag": round(one.lag_ms, 1),
    }  # fmt: skip
