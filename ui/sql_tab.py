"""The SQL tab: an editor and the result of its statements."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from nicegui import ui

from raylite.client.execution.results import Result
from raylite.client.sync import Database
from raylite.integrations.scripts import Script
from raylite.protocol.errors import Error
from raylite.protocol.wording import count_with_noun
from raylite.ui.downloads import PendingDownloads
from raylite.ui.location import Location, Navigator
from raylite.ui.parts import add_toolbar, add_toolbar_button, show_error_messages
from raylite.ui.result_view import ResultView
from raylite.ui.scripts import run_sql
from raylite.ui.sql_editor import add_sql_editor, offer_completions, pass_sql_on_click, read_completions
from raylite.ui.system import id_of

_INITIAL_EDITOR_SQL: Final = "SELECT name, sql FROM sqlite_schema"
_HINT: Final = (
    "Ctrl+Enter runs the selection, or else everything. Outside BEGIN and COMMIT, each statement commits."
)


class SqlTab:
    """The tab with a SQL editor and its results."""

    def __init__(self, database: Database, downloads: PendingDownloads, navigator: Navigator) -> None:
        self._database = database
        self._navigator = navigator
        self._results: list[Result] = []
        add_sql_editor(_INITIAL_EDITOR_SQL, id_of(database), self._run_editor_sql)
        with add_toolbar():
            self._run_button = ui.button("Run", icon="play_arrow").props("no-caps")
            plan_button = add_toolbar_button("Show query plan", "account_tree", None)
            pass_sql_on_click(self._run_button, self._run_editor_sql)
            pass_sql_on_click(plan_button, partial(self._run_editor_sql, explain=True))
            self._result_dropdown = ui.select({}, on_change=self._show_selected_result).props(
                "dense outlined options-dense"
            )
            ui.space()
            ui.label(_HINT).classes("muted text-xs")
        self._error_panel = ui.column().classes("w-full empty:hidden")
        self._summary_label = ui.label().classes("text-sm [overflow-wrap:anywhere] empty:hidden")
        self._result_view = ResultView(downloads, "result", "Run a statement to see its rows here.")
        self._set_results([], "")

    async def show(self, location: Location) -> None:
        """Read the names that the editor completes. Opening the tab does not run its statements."""
        with suppress(Error):  # the editor works without completions
            offer_completions(await asyncio.to_thread(read_completions, self._database))

    async def _run_editor_sql(self, sql: str, *, explain: bool = False) -> None:
        if not self._run_button.enabled:
            return
        self._run_button.enabled = False
        self._set_results([], "")
        self._result_view.show_note("Running…")
        show_error_messages(self._error_panel, [])
        try:
            self._set_results(*await asyncio.to_thread(run_sql, self._database, sql, explain=explain))
            if Script(sql).has_rollback:
                self._summary_label.text = (
                    f"Includes changes that were rolled back. {self._summary_label.text}"
                )
        except Error as error:
            show_error_messages(self._error_panel, [str(error)])
        finally:
            self._run_button.enabled = True
        if self._result_dropdown.value is None:
            self._result_view.show_note("No rows were returned.")
        if not self._results or any(one.meta.changed_db or not one.columns for one in self._results):
            await self._navigator.reload()  # a script can change tables before it fails

    def _set_results(self, results: list[Result], bookmark: str) -> None:
        """Show the last statement result that has columns, and list the other such results in a drop-down menu."""
        self._summary_label.text = _summarize_results(results, bookmark) if results else ""
        self._results = results
        options = {
            index: f"Statement {index + 1}: {count_with_noun(len(one.rows), 'row')}"
            for index, one in enumerate(results)
            if one.columns
        }
        self._result_dropdown.visible = len(options) > 1
        self._result_dropdown.set_options(options, value=max(options, default=None))

    def _show_selected_result(self) -> None:
        if self._result_dropdown.value is not None:
            result = self._results[self._result_dropdown.value]
            self._result_view.show(result.columns, result.rows)


def _summarize_results(results: list[Result], bookmark: str) -> str:
    meta = results[-1].meta
    returned = sum(len(one.rows) for one in results)
    changes = sum(one.meta.changes for one in results)
    sqlite_ms = sum(one.meta.duration for one in results)
    return (
        f"{count_with_noun(len(results), 'statement')} on {meta.served_by}: "
        f"{count_with_noun(returned, 'row')} returned, "
        f"{changes:,} changed, in {meta.timings.round_trip_ms:.2f} ms ({sqlite_ms:.2f} ms in SQLite). "
        f"Bookmark: {bookmark}"
    )
