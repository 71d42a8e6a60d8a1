"""The Time travel tab: lists commits, compares two states, and undoes, restores or forks."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from nicegui import ui

from raylite.client.features.undo.wording import format_commit_time
from raylite.client.moments import describe_point_in_time, format_restore_time
from raylite.client.sync import Database
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.undo import Commit
from raylite.protocol.operations import Fork
from raylite.ui.commit_list import CommitList
from raylite.ui.dialogs import FormDialog
from raylite.ui.difference import SAMPLE_ROWS, DifferenceView, confirm_restore, confirm_undo
from raylite.ui.location import Location, Navigator, database_path
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    add_heading,
    add_toolbar,
    add_toolbar_button,
    run_or_show_error,
    text_of,
)
from raylite.ui.system import System, id_of

_INSTRUCTION: Final = "Click a commit to see what it changed, or type a time and compare."
_DISCARDS: Final = "The restore discards all later writes, also those that arrive while this dialog is open."


class TimeTravelTab:
    """The web UI tab for a database's history.

    Every action uses the two fields "From" and "To". A click on a commit fills them.
    """

    def __init__(self, database: Database, system: System, navigator: Navigator) -> None:
        self._database = database
        self._navigator = navigator
        self._reverse_last_change: Callable[[], Awaitable[None]] | None = None
        with ui.row().classes("w-full gap-6 items-start lg:flex-nowrap"):
            with ui.column().classes("w-80 max-w-full shrink-0 gap-2"):
                self._commits = CommitList(database, self._show_commit)
                self._range_label = ui.label().classes("muted text-xs whitespace-pre-line")
            with ui.column().classes("w-full min-w-0 gap-2"):
                add_heading("Changes")
                with add_toolbar():
                    self._start = self._add_point_input("From (UTC time or bookmark)", "10 minutes ago")
                    self._end = self._add_point_input("To (UTC time or bookmark)", "Now")
                    add_toolbar_button("Compare", "difference", self._compare)
                with add_toolbar():
                    add_toolbar_button("Undo these changes", "undo", lambda: self._undo(*self._points))
                    ui.space()
                    if system.permits(Fork.rule):
                        add_toolbar_button("Fork from before them", "fork_right", self._fork)
                    add_toolbar_button(
                        "Restore to before them", "history", lambda: self._restore(self._points[0])
                    ).props("color=negative")
                with add_toolbar().classes("card") as self._notice:
                    self._notice_label = ui.label().classes("flex-1 text-sm [overflow-wrap:anywhere]")
                    self._reverse_button = add_toolbar_button("", "undo", self._reverse)
                self._notice.visible = False
                self._caption = ui.label().classes("muted text-xs empty:hidden [overflow-wrap:anywhere]")
                self._view = DifferenceView()
        self._view.show_note(_INSTRUCTION)

    def _add_point_input(self, label: str, placeholder: str) -> ui.input:
        field = ui.input(label, placeholder=placeholder).props(f"{INPUT_FIELD_STYLE_PROPS} stack-label")
        return field.classes("flex-1 min-w-[14rem]").on("keydown.enter", self._compare)

    async def show(self, location: Location) -> None:
        """Read the commits and the range of restore points again."""
        if (span := await run_or_show_error(self._database.span)) is not None:
            self._range_label.text = f"The earliest restore point is\n{format_restore_time(span.oldest_us)}"
            await self._commits.load()

    @property
    def _points(self) -> tuple[str, str]:
        return text_of(self._start), text_of(self._end)

    def _resolve(self, start: str, end: str = "") -> tuple[str, str]:
        """Return two bookmarks, because "10 minutes ago" must not move while a question waits. Blocks."""
        if not start:
            raise ParameterError("the field From is empty", "Click a commit, or type a time or a bookmark.")
        database = self._database
        return database.at(start).bookmark, database.at(end).bookmark if end else database.span().newest

    async def _show_commit(self, commit: Commit) -> None:
        self._start.value, self._end.value = commit.previous, commit.bookmark
        await self._compare(f"The commit of {format_commit_time(commit)}")

    async def _compare(self, caption: str = "") -> None:
        start, end = points = self._points
        self._caption.text = ""
        self._view.show_note("Comparing…")
        found = await run_or_show_error(
            lambda: self._database.diff(*self._resolve(*points), rows=SAMPLE_ROWS)
        )
        if points != self._points:
            return
        if found is None:
            self._view.show_note(_INSTRUCTION)
            return
        period = f"From {describe_point_in_time(start)} to {describe_point_in_time(end) if end else 'now'}"
        self._caption.text = caption or period
        self._commits.mark(found.start, found.end)
        self._view.show(found)
        if not caption:
            await self._commits.go_to(end)

    async def _fork(self) -> None:
        if not (points := await run_or_show_error(partial(self._resolve, self._points[0]))):
            return
        form = FormDialog(f"Fork {self._database.name}")
        with form.fields:
            name = form.add_input("Name of the new database")
        if fork := await form.ask("Fork", lambda: self._database.fork(text_of(name), points[0])):
            ui.navigate.to(database_path(fork.name, id_of(fork)))

    async def _undo(self, start: str, end: str) -> None:
        if not (points := await run_or_show_error(partial(self._resolve, start, end))):
            return
        undo = partial(self._database.undo, *points, rows=SAMPLE_ROWS)
        question = f"Undo the changes in {self._database.name}, and keep the later writes?"
        excluded = await confirm_undo(question, lambda tables: undo(exclude=tables, dry_run=True).changes)
        if excluded is not None and (done := await run_or_show_error(partial(undo, exclude=excluded))):
            exception = f", except in {', '.join(excluded)}" if excluded else ""
            reverse = partial(self._undo, done.previous, done.bookmark)
            await self._report(
                f"The changes were undone{exception}. Later writes were kept.", "Reverse the undo", reverse
            )

    async def _restore(self, point: str) -> None:
        database = self._database
        if not (points := await run_or_show_error(partial(self._resolve, point))):
            return
        goal, previewed = points
        question = f"Restore all tables of {database.name} to {describe_point_in_time(point)}?"
        if not await confirm_restore(
            question, _DISCARDS, partial(database.diff, previewed, goal, rows=SAMPLE_ROWS)
        ):
            return
        # A second question is the last one, because a busy database changes during each.
        if (newer := await run_or_show_error(partial(database.commits, previewed, limit=1))) is None:
            return
        if newer:
            previewed = newer[0].bookmark
            warning = f"Nothing was restored, because the data has changed. {_DISCARDS}"
            if not await confirm_restore(
                question, warning, partial(database.diff, previewed, goal, rows=SAMPLE_ROWS)
            ):
                return
        if done := await run_or_show_error(partial(database.restore, goal)):
            text = f"The database was restored. Its previous state has the bookmark {done.undo}."
            await self._report(text, "Undo the restore", partial(self._restore, done.undo))
            await self._show_unlisted_writes(previewed, done.undo)

    async def _show_unlisted_writes(self, previewed: str, replaced: str) -> None:
        """Show the writes that a restore has discarded, although they came after its preview."""
        compare = partial(self._database.diff, previewed, replaced, rows=SAMPLE_ROWS)
        if previewed != replaced and (found := await run_or_show_error(compare)):
            self._notice_label.text += (
                " The restore also discarded the writes below, which came after its preview."
            )
            self._view.show(found)

    async def _report(self, text: str, title: str, reverse: Callable[[], Awaitable[None]]) -> None:
        self._notice_label.text, self._reverse_button.text = text, title
        self._reverse_last_change = reverse
        self._notice.visible = True
        self._caption.text = ""
        self._view.show_note(_INSTRUCTION)
        await self._commits.go_to("")
        await self._navigator.reload()

    async def _reverse(self) -> None:
        if self._reverse_last_change is not None:
            await self._reverse_last_change()
