"""What a page does with a database: its tables, SQL, and its past."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

from nicegui import ui

from raylite.policies.errors import StatementError
from raylite.router.cli.insights import insights
from raylite.router.cli.results import fetch_table
from raylite.router.cli.ui.parts import ROWID, result_grid, rows_grid, tried
from raylite.router.cli.ui.rows import Difference, Row, cell, difference
from raylite.router.cli.wording import UNCOUNTED_READS, counted
from raylite.router.client.moments import as_text
from raylite.router.client.sync import Database, Past
from raylite.router.transfer.dump import quoted

_TABLES: Final = (
    "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*' ORDER BY name"
)
_ROWS: Final = 500
"""Rows of a table that a page shows."""
_COMPARED: Final = 50_000
"""Rows of a table that are compared."""


class _Contents:
    """Some rows of a table. key: the columns that tell one from all others."""

    def __init__(self, source: Database | Past, table: str, most: int = _ROWS) -> None:
        try:
            found = source.prepare(f'SELECT rowid AS "{ROWID}", * FROM {quoted(table)} LIMIT {most}').all()
            self.key = [ROWID]
        except StatementError as error:
            if "rowid" not in str(error):
                raise
            found = source.prepare(f"SELECT * FROM {quoted(table)} LIMIT {most}").all()
            keys = (
                source.prepare("SELECT name FROM pragma_table_info(?) WHERE pk ORDER BY pk").bind(table).raw()
            )
            self.key = [str(row[0]) for row in keys]
        self.rows: Sequence[Row] = found.results


def queries(name: str) -> None:
    """The texts that cost the database most."""
    place = ui.column().classes("w-full")

    async def show() -> None:
        found = await tried(partial(insights, name))
        place.clear()
        with place:
            rows_grid(
                [
                    {
                        "query": one.text, "runs": one.runs, "mean (ms)": round(one.ms / one.runs, 2),
                        "slowest (ms)": round(one.slowest_ms, 2), "rows read": one.rows_read,
                        "rows written": one.rows_written, "full scans": ", ".join(one.scans),
                        "suggested index": one.index,
                    }
                    for one in found or ()
                ]
            )  # fmt: skip

    ui.label(UNCOUNTED_READS).classes("text-xs")
    ui.button("Refresh", on_click=show).props("outline")
    ui.timer(0, show, once=True)


def table_names(database: Database) -> list[str]:
    """Of its tables, in order."""
    return [str(row[0]) for row in database.prepare(_TABLES).raw()]


async def tables(database: Database, names: Sequence[str]) -> None:
    """Tables of these names to look into, and to change cell by cell."""
    chosen = ui.select([*names], label="Table", value=names[0] if names else None).classes("w-64")
    place = ui.column().classes("w-full")

    async def show() -> None:
        if not chosen.value:
            return
        table = str(chosen.value)
        contents = await tried(partial(_Contents, database, table))
        if contents is None:
            return
        place.clear()
        with place:
            grid = rows_grid(contents.rows, editable=contents.key == [ROWID])
            partial_note = f"Showing the first {_ROWS} rows. Sorting applies only to these rows."
            ui.label(partial_note if len(contents.rows) == _ROWS else counted(len(contents.rows), "row"))

        async def change(event: Any) -> None:
            column, value, row = event.args["colId"], event.args["newValue"], event.args["data"][ROWID]
            text = f"UPDATE {quoted(table)} SET {quoted(column)} = ? WHERE rowid = ?"
            former = next(each[column] for each in contents.rows if cell(each[ROWID]) == row)
            if cell(former) != former:
                ui.notify(
                    "Not saved: blobs, very long strings and very large integers cannot be edited here. "
                    "Use the SQL tab."
                )
            elif await tried(database.prepare(text).bind(_typed(value, former), row).run):
                ui.notify("Saved")
            await show()

        grid.on("cellValueChanged", change)

    chosen.on_value_change(show)
    await show()


def _typed(value: object, former: object) -> str | int | float | None:
    """What was typed, as a number if there was one."""
    text = str(value) if value is not None else None
    if text is None or not isinstance(former, int | float):
        return text
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            continue
    return text


# SQL


def console(database: Database) -> None:
    """SQL in a session of its own."""
    session = database.with_session()
    first = "SELECT name, sql FROM sqlite_schema"
    editor = ui.codemirror(first, language="SQLite", theme="oneDark", line_wrapping=True)
    editor.classes("w-full h-32 border")
    with ui.row():
        ui.button("Run", on_click=lambda: run(""))
        ui.button("Show query plan", on_click=lambda: run("EXPLAIN QUERY PLAN ")).props("outline")
    said, place = ui.label().classes("text-sm"), ui.column().classes("w-full")

    async def run(before: str) -> None:
        place.clear()
        table = await tried(lambda: fetch_table(session.prepare(f"{before}{editor.value}")))
        if table is None:
            return
        did = table.result.meta
        said.text = (
            f"Served by {did.served_by} in {did.served_by_region}: {counted(len(table.rows), 'row')} returned, "
            f"{did.changes:,} changed, in {did.timings.round_trip_ms:.2f} ms ({did.duration:.2f} ms in SQLite). "
            f"Bookmark: {session.bookmark}"
        )
        with place:
            result_grid(table)


# The past


def time_travel(database: Database, names: Sequence[str]) -> None:
    """Earlier states: what is different now in tables of these names, a fork, and the way back."""
    place = ui.column().classes("w-full")

    async def begin() -> None:
        span = await tried(database.span)
        if span is None:
            return
        place.clear()
        with place:
            table = ui.select([*names], label="Table", value=names[0] if names else None).classes("w-64")
            first, last = span.oldest_us / 1e6, span.newest_us / 1e6
            slider = ui.slider(min=first, max=max(last, first + 1), step=1, value=last)
            moment, buttons, result = (
                ui.label(as_text(span.newest_us)),
                ui.row(),
                ui.column().classes("w-full"),
            )
        slider.on_value_change(lambda: moment.set_text(as_text(int(1e6 * chosen()))))

        def chosen() -> float:
            return float(slider.value or last)

        def then() -> datetime:
            return datetime.fromtimestamp(min(chosen(), last), UTC)

        async def compare() -> None:
            name = str(table.value)
            before = await tried(lambda: _Contents(database.at(then()), name, _COMPARED))
            after = await tried(partial(_Contents, database, name, _COMPARED)) if before else None
            if before and after:
                result.clear()
                with result:
                    if _COMPARED in (len(before.rows), len(after.rows)):
                        ui.label(f"Only the first {_COMPARED:,} rows of the table were compared.")
                    _show_difference(difference(before.rows, after.rows, before.key))

        async def fork() -> None:
            with ui.dialog() as dialog, ui.card():
                name = ui.input("Name of the new database")
                ui.button("Fork", on_click=lambda: dialog.submit(name.value))
            if await dialog and name.value:
                made = await tried(partial(database.fork, name.value, then()))
                if made is not None:
                    ui.navigate.to(f"/database/{made.name}")

        async def restore() -> None:
            with ui.dialog() as dialog, ui.card():
                ui.label(f"Restore all tables of {database.name} to {moment.text}? You can undo the restore.")
                ui.button("Restore", on_click=lambda: dialog.submit(True), color="negative")
            if await dialog and (done := await tried(lambda: database.restore(then()))):
                undo = f"raylite time-travel restore {database.name} --bookmark {done.undo}"
                ui.notify(
                    f"The database was restored. To undo the restore, run: {undo}",
                    close_button=True,
                    timeout=0,
                )

        with buttons:
            ui.button("Compare with now", on_click=compare)
            ui.button("Fork from this time", on_click=fork).props("outline")
            ui.button("Restore to this time", on_click=restore, color="negative").props("outline")

    ui.button("Show restore points", on_click=begin)


def _show_difference(found: Difference) -> None:
    for title, rows in (("Deleted since then", found.removed), ("Added since then", found.added)):
        ui.label(f"{title}: {counted(len(rows), 'row')}")
        if rows:
            rows_grid(rows)
    ui.label(f"Changed since then: {counted(len(found.changed), 'row')}")
    if found.changed:
        both = [
            {name: f"{cell(old[name])} → {cell(value)}" if old[name] != value else value for name, value in new.items()}
            for old, new in found.changed
        ]  # fmt: skip
        rows_grid(both)
