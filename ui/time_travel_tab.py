"""The Time travel tab: lists commits, compares two states, and undoes, restores or forks."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from nicegui import ui
from rich.filesize import decimal

from raylite.client.features.undo.wording import format_commit_time
from raylite.client.moments import describe_point_in_time, format_time_us
from raylite.client.sync import Database
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.undo import Commit
from raylite.protocol.operations import Fork
from raylite.ui.dialogs import ask_for_text
from raylite.ui.difference import SAMPLE_ROWS, DifferenceView, confirm_with_preview
from raylite.ui.location import Location, Navigator
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    add_heading,
    add_toolbar,
    add_toolbar_button,
    run_or_show_error,
)
from raylite.ui.system import System

_INSTRUCTION: Final = "Click a commit to see what it changed, or type a time and compare."
_COMMITS_PER_PAGE: Final = 15


class CommitList:
    """One page of a database's commits. Those in the compared range are marked."""

    def __init__(self, database: Database, on_click: Callable[[Commit], Awaitable[None]]) -> None:
        self._database = database
        self._on_click = on_click
        self._commits: list[Commit] = []
        self._range = ("", "")
        add_heading("Commits")
        self._until = ui.input("Up to (UTC time or bookmark)", placeholder="Now")
        self._until.props(f"{INPUT_FIELD_STYLE_PROPS} stack-label").classes("w-full").on(
            "keydown.enter", self.load
        )
        self._list = ui.column().classes("w-full gap-0").props('role=group aria-label="Commits"')
        with add_toolbar():
            add_toolbar_button("Newest", "first_page", partial(self.go_to, ""))
            self._older = add_toolbar_button(
                "Older", "chevron_right", lambda: self.go_to(self._commits[-1].previous)
            )
        self._older.disable()

    async def go_to(self, until: str) -> None:
        """Show the commits up to a time or bookmark, or the newest for ""."""
        self._until.value = until
        await self.load()

    async def load(self) -> None:
        """Read the page again."""
        until = _text_of(self._until)
        found = await run_or_show_error(
            lambda: self._database.commits(until=until or None, limit=_COMMITS_PER_PAGE + 1)
        )
        if found is not None and until == _text_of(self._until):
            self._commits = found[:_COMMITS_PER_PAGE]
            self._older.enabled = len(found) > _COMMITS_PER_PAGE
            self._draw()

    def mark(self, start: str, end: str) -> None:
        """Mark the commits between two bookmarks."""
        self._range = (min(start, end), max(start, end))
        for button, commit in zip(self._list, self._commits, strict=False):
            is_marked = self._range[0] < commit.bookmark <= self._range[1]
            button.props(**{"add" if is_marked else "remove": "aria-current=true"})

    def _draw(self) -> None:
        with self._list.clear():
            for commit in self._commits:
                with ui.element("button").classes("table-link w-full tabular-nums cursor-pointer") as button:
                    ui.label(format_commit_time(commit).replace("T", " ").removesuffix("Z"))
                    ui.label(decimal(commit.size_bytes)).classes("muted ml-auto")
                button.props["title"] = commit.bookmark
                button.on("click", partial(self._on_click, commit))
            if not self._commits:
                ui.label("No commits").classes("muted")
        self.mark(*self._range)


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
            self._range_label.text = f"The earliest restore point is\n{format_time_us(span.oldest_us)}."
            await self._commits.load()

    @property
    def _points(self) -> tuple[str, str]:
        return _text_of(self._start), _text_of(self._end)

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
        name = await ask_for_text("Name of the new database", "Fork")
        if name and (fork := await run_or_show_error(partial(self._database.fork, name, points[0]))):
            ui.navigate.to(f"/database/{fork.name}")

    async def _undo(self, start: str, end: str) -> None:
        if not (points := await run_or_show_error(partial(self._resolve, start, end))):
            return
        excluded: list[str] = []
        undo = partial(self._database.undo, *points, exclude=excluded, rows=SAMPLE_ROWS)
        question = f"Undo the changes in {self._database.name}, and keep the later writes?"
        if await confirm_with_preview(question, "Undo", lambda: undo(dry_run=True).changes, excluded) and (
            done := await run_or_show_error(undo)
        ):
            reverse = partial(self._undo, done.previous, done.bookmark)
            await self._report(
                "The changes were undone. Later writes were kept.", "Reverse the undo", reverse
            )

    async def _restore(self, point: str) -> None:
        if not (points := await run_or_show_error(partial(self._resolve, point))):
            return
        goal, now = points
        question = f"Restore all tables of {self._database.name} to {describe_point_in_time(point)}?"
        preview = partial(self._database.diff, now, goal, rows=SAMPLE_ROWS)
        if await confirm_with_preview(question, "Restore", preview) and (
            done := await run_or_show_error(partial(self._database.restore, goal))
        ):
            text = f"The database was restored. Its previous state has the bookmark {done.undo}."
            await self._report(text, "Undo the restore", partial(self._restore, done.undo))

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


def _text_of(field: ui.input) -> str:
    return str(field.value or "").strip()
