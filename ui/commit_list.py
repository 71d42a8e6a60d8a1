"""The list of a database's commits, with a line about what each has changed."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from nicegui import background_tasks, ui
from rich.filesize import decimal

from raylite.client.features.undo.wording import format_commit_time
from raylite.client.sync import Database
from raylite.protocol.errors import Error
from raylite.protocol.features.undo import Commit
from raylite.ui.history import CommitSummary, is_cheap_to_describe, summarize_commit
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    add_heading,
    add_toolbar,
    add_toolbar_button,
    run_or_show_error,
    text_of,
)

_COMMITS_PER_PAGE: Final = 15


class CommitList:
    """One page of a database's commits. Those in the compared range are marked.

    The list appears at once, and the commits' summaries follow one at a time. A large database has a button for that.
    """

    def __init__(self, database: Database, on_click: Callable[[Commit], Awaitable[None]]) -> None:
        self._database = database
        self._on_click = on_click
        self._commits: list[Commit] = []
        self._range = ("", "")
        self._summaries: dict[str, CommitSummary] = {}
        self._summary_labels: dict[str, ui.label] = {}
        self._describing_lock = asyncio.Lock()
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
            self._describe_button = add_toolbar_button("Describe", "notes", partial(self._describe, True))
        self._describe_button.visible = False
        self._older.disable()

    async def go_to(self, until: str) -> None:
        """Show the commits up to a time or bookmark, or the newest for ""."""
        self._until.value = until
        await self.load()

    async def load(self) -> None:
        """Read the page again."""
        until = text_of(self._until)
        found = await run_or_show_error(
            lambda: self._database.commits(until=until or None, limit=_COMMITS_PER_PAGE + 1)
        )
        if found is not None and until == text_of(self._until):
            self._commits = found[:_COMMITS_PER_PAGE]
            self._older.enabled = len(found) > _COMMITS_PER_PAGE
            self._draw()
            background_tasks.create(self._describe(False))

    async def _describe(self, is_asked: bool) -> None:
        """Summarize the commits of this page, until the user leaves it."""
        commits = self._commits
        self._describe_button.visible = False
        async with self._describing_lock:
            with suppress(Error):  # a click on the commit shows the error
                if is_asked or await asyncio.to_thread(is_cheap_to_describe, self._database):
                    await self._fetch_summaries(commits)
        if commits is self._commits and not self._list.is_deleted:
            self._describe_button.visible = any(one.bookmark not in self._summaries for one in commits)

    async def _fetch_summaries(self, commits: list[Commit]) -> None:
        for commit in commits:
            if commits is not self._commits or self._list.is_deleted:
                return
            if commit.bookmark not in self._summaries:
                self._summaries[commit.bookmark] = await asyncio.to_thread(
                    summarize_commit, self._database, commit
                )
                self._show_summary(commit.bookmark)

    def _show_summary(self, bookmark: str) -> None:
        if (label := self._summary_labels.get(bookmark)) and (summary := self._summaries.get(bookmark)):
            label.text = label.props["title"] = summary.text
            label.classes(add="text-negative font-medium" if summary.removes_rows else "muted")

    def mark(self, start: str, end: str) -> None:
        """Mark the commits between two bookmarks."""
        self._range = (min(start, end), max(start, end))
        for button, commit in zip(self._list, self._commits, strict=False):
            is_marked = self._range[0] < commit.bookmark <= self._range[1]
            button.props(**{"add" if is_marked else "remove": "aria-current=true"})

    def _draw(self) -> None:
        self._summary_labels = {}
        with self._list.clear():
            for commit in self._commits:
                with ui.element("button").classes("table-link commit") as button:
                    ui.label(format_commit_time(commit).replace("T", " ").removesuffix("Z"))
                    ui.label(decimal(commit.size_bytes)).classes("muted ml-auto")
                    # The line has its height from the start, so that no commit moves under the pointer.
                    self._summary_labels[commit.bookmark] = ui.label().classes("w-full h-4 text-xs truncate")
                self._show_summary(commit.bookmark)
                button.props["title"] = commit.bookmark
                button.on("click", partial(self._on_click, commit))
            if not self._commits:
                ui.label("No commits").classes("muted")
        self.mark(*self._range)
