"""The Time travel tab: compares, forks or restores an earlier state."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Final

from nicegui import ui

from raylite.client.moments import describe_point_in_time, format_time_us
from raylite.client.sync import Database
from raylite.protocol.operations import Fork
from raylite.protocol.wording import count_with_noun
from raylite.ui.dialogs import ask_for_text, confirm
from raylite.ui.difference import MAX_COMPARED_ROWS, diff_table_versions
from raylite.ui.downloads import PendingDownloads
from raylite.ui.location import Location, Navigator
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    add_heading,
    add_toolbar,
    add_toolbar_button,
    run_or_show_error,
)
from raylite.ui.result_view import ResultView
from raylite.ui.system import System

_INSTRUCTION: Final = "Choose a table and a time, then compare."


class TimeTravelTab:
    """The web UI tab that compares, forks or restores an earlier state of a database.

    The user enters a time or bookmark in a text field. The time slider only fills that field.
    """

    def __init__(
        self, database: Database, system: System, downloads: PendingDownloads, navigator: Navigator
    ) -> None:
        self._database = database
        self._undo_bookmark = ""
        self._navigator = navigator
        self._table_name: str | None = None
        with add_toolbar():
            self._point_input = (
                ui.input("Time (UTC) or bookmark")
                .props(INPUT_FIELD_STYLE_PROPS)
                .classes("w-[34rem] max-w-full")
            )
            self._slider = ui.slider(min=0, max=1, step=1).classes("flex-1 min-w-[12rem] mx-3")
            self._slider.on("update:model-value", lambda event: self._set_restore_time(1000 * event.args))
        self._range_label = ui.label().classes("muted text-xs")
        with add_toolbar():
            self._heading = add_heading()
            self._compare_button = add_toolbar_button(
                "Compare with now", "difference", self._compare_with_present
            )
            ui.space()
            if system.permits(Fork.rule):
                add_toolbar_button("Fork from this point", "fork_right", self._fork_from_entered_point)
            add_toolbar_button("Restore to this point", "history", self._restore_to_entered_point).props(
                "color=negative"
            )
        with add_toolbar() as self._undo_toolbar:
            self._undo_label = ui.label().classes("text-sm [overflow-wrap:anywhere]")
            add_toolbar_button("Undo the restore", "undo", self._undo_restore)
        self._undo_toolbar.visible = False
        self._difference_label = ui.label().classes("text-sm empty:hidden")
        self._table_diff_view = ResultView(downloads, "changes", _INSTRUCTION)
        self._compare_button.disable()

    async def show(self, location: Location) -> None:
        """Choose the table to compare, and read the range of restore points again."""
        if location.table != self._table_name:
            self._table_name = location.table
            self._heading.text = location.table or ""
            self._compare_button.enabled = location.table is not None
            self._difference_label.text = ""
            self._table_diff_view.show_note(_INSTRUCTION)
        if (span := await run_or_show_error(self._database.span)) is None:
            return
        self._range_label.text = (
            f"Restore points range from {format_time_us(span.oldest_us)} to {format_time_us(span.newest_us)}."
        )
        # Rounding up keeps the first and the last entry within the slider's milliseconds.
        oldest_ms = span.oldest_us // 1000 + 1
        newest_ms = span.newest_us // 1000 + 1
        self._slider.props.update(min=oldest_ms, max=max(newest_ms, oldest_ms + 1))
        if not self._point_input.value:
            self._slider.value = newest_ms
            self._set_restore_time(1000 * newest_ms)

    def _set_restore_time(self, time_us: int) -> None:
        self._point_input.value = format_time_us(time_us)

    @property
    def _entered_restore_point(self) -> str:
        return str(self._point_input.value or "").strip()

    async def _compare_with_present(self) -> None:
        name = self._table_name
        point = self._entered_restore_point
        database = self._database
        if name is None:
            return
        self._difference_label.text = ""
        self._table_diff_view.show_note("Comparing…")
        found = await run_or_show_error(lambda: diff_table_versions(database.at(point), database, name))
        if name != self._table_name:
            return
        if found is None:
            self._table_diff_view.show_note(_INSTRUCTION)
            return
        counts = Counter(row[0] for row in found.rows)
        limit = f" Only the first {MAX_COMPARED_ROWS:,} rows were compared." if found.is_partial else ""
        self._difference_label.text = (
            f"Since {describe_point_in_time(point)}: {count_with_noun(counts['deleted'], 'row')} "
            f"deleted, {counts['added']:,} added, "
            f"{counts['changed']:,} changed.{limit}"
        )
        if found.rows:
            self._table_diff_view.show(["change", *found.columns], found.rows)
        else:
            self._table_diff_view.show_note("No differences")

    async def _fork_from_entered_point(self) -> None:
        name = await ask_for_text("Name of the new database", "Fork")
        if name and (
            fork := await run_or_show_error(partial(self._database.fork, name, self._entered_restore_point))
        ):
            ui.navigate.to(f"/database/{fork.name}")

    async def _restore_to_entered_point(self) -> None:
        await self._confirm_and_restore(self._entered_restore_point)

    async def _undo_restore(self) -> None:
        await self._confirm_and_restore(self._undo_bookmark)

    async def _confirm_and_restore(self, point: str) -> None:
        if (understood := await run_or_show_error(partial(describe_point_in_time, point))) is None:
            return
        question = f"Restore all tables of {self._database.name} to {understood}? You can undo the restore."
        if await confirm(question, "Restore") and (
            done := await run_or_show_error(partial(self._database.restore, point))
        ):
            self._undo_bookmark = done.undo
            self._undo_toolbar.visible = True
            self._difference_label.text = ""
            self._undo_label.text = (
                f"The database was restored. Its previous state has the bookmark {done.undo}."
            )
            self._table_diff_view.show_note(_INSTRUCTION)
            await self._navigator.reload()
