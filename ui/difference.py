"""Shows the difference between two states of a database, on a page or in a dialog that asks for confirmation."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from nicegui import background_tasks, ui

from raylite.client.features.undo.wording import (
    describe_counts,
    describe_omitted_rows,
    describe_schema_change,
)
from raylite.protocol.errors import Error, UndoConflict
from raylite.protocol.features.undo import Difference, RowDifference, TableDifference
from raylite.ui.dialogs import await_answer
from raylite.ui.history import find_tables_to_leave_out
from raylite.ui.parts import add_heading, add_warning, show_error_messages
from raylite.ui.values import format_value_for_grid, mark_line_breaks

SAMPLE_ROWS: Final = 50
_ROWS_PER_PAGE: Final = 10
_OPEN_TABLES: Final = 5
"""The number of changed tables up to which their rows are shown at once."""


class DifferenceView:
    """Lists the changes of the schema and of every table. A table opens to a sample of its rows."""

    def __init__(self) -> None:
        self._column = (
            ui.column(wrap=False).classes("w-full gap-2").props('role=region aria-label="Differences"')
        )

    def show_note(self, text: str) -> None:
        """Replace the content with a text."""
        with self._column.clear():
            ui.label(text).classes("muted empty:hidden")

    def show(self, difference: Difference) -> None:
        """Replace the content with a difference."""
        self.show_note("" if difference else "No differences")
        with self._column:
            if len(tables := difference.tables) > 1:
                ui.label(f"{describe_counts(*tables)}, in {len(tables):,} tables").classes("font-medium")
            for change in difference.schema:
                with _add_section(describe_schema_change(change), is_open=False):
                    for title, sql in (("Before", change.before), ("After", change.after)):
                        if sql is not None:
                            ui.label(f"{title}: {sql}").classes("code w-full text-xs whitespace-pre-wrap")
            for table in difference.tables:
                title = f"{table.table}: {describe_counts(table)}"
                with _add_section(title, is_open=len(difference.tables) <= _OPEN_TABLES):
                    _add_sample(table)
            for name in difference.indexes:
                ui.label(f"{name}: index changed").classes("card w-full")


def _add_section(title: str, *, is_open: bool) -> ui.expansion:
    section = ui.expansion(title, value=is_open).props('dense header-class="font-medium"')
    return section.classes("card w-full shrink-0 !p-0 [overflow-wrap:anywhere]")


def _add_sample(table: TableDifference) -> None:
    if table.rows:
        columns = [
            {"name": str(number), "field": str(number), "label": name, "align": "left"}
            for number, name in enumerate(("change", *table.columns))
        ]
        rows = [
            {"id": number, **{str(n): text for n, text in enumerate(format_row(table, row))}}
            for number, row in enumerate(table.rows)
        ]
        pagination = _ROWS_PER_PAGE if len(rows) > _ROWS_PER_PAGE else None
        ui.table(columns=columns, rows=rows, pagination=pagination).props("dense flat").classes("w-full")
    ui.label(describe_omitted_rows(table)).classes("muted text-xs empty:hidden")


def format_row(table: TableDifference, row: RowDifference) -> list[str]:
    """Return the kind of change, and the text of each column. An updated value reads `old → new`."""
    cells: list[str] = [row.change]
    for number, name in enumerate(table.columns):
        values = [format_value_for_grid(one[number]) for one in (row.before, row.after) if one is not None]
        cells.append(mark_line_breaks(" → ".join(values) if name in row.changed else values[0]))
    return cells


class _PreviewDialog:
    """Asks whether to make the changes that it shows. The button that confirms is disabled until they are known."""

    def __init__(self, question: str, verb: str, warning: str = "") -> None:
        with ui.dialog() as self.dialog, ui.card().classes("w-[60rem] !max-w-[95vw] gap-3 flex-nowrap"):
            add_heading(question).classes("shrink-0 [overflow-wrap:anywhere]", remove="truncate")
            self.warning = add_warning(warning)
            self.problems = ui.column().classes("w-full empty:hidden")
            self._lead = ui.label(f"The {verb.lower()} makes these changes to the current database:").classes(
                "muted"
            )
            with ui.element().classes("w-full overflow-y-auto"):
                self._view = DifferenceView()
            with ui.row().classes("w-full justify-end shrink-0"):
                ui.button("Cancel", on_click=lambda: self.dialog.submit(None)).props("flat no-caps")
                self.button = ui.button(verb, on_click=lambda: self.dialog.submit(True), color="negative")
        self.button.props("no-caps").disable()
        self._view.show_note("Comparing…")

    def show(self, changes: Difference | None) -> None:
        """Show the changes, or nothing after an error."""
        self._lead.visible = changes is not None
        if changes is None:
            self._view.show_note("")
        else:
            self._view.show(changes)

    async def ask(self, load: Callable[[], Awaitable[None]]) -> bool:
        """Open the dialog, run `load` while it is open, and return whether the user confirms."""
        loading = background_tasks.create(load())
        try:
            return bool(await await_answer(self.dialog))
        finally:
            loading.cancel()


async def confirm_restore(question: str, warning: str, preview: Callable[[], Difference]) -> bool:
    """Show the changes that `preview` finds on another thread, and return whether the user confirms them.

    The user can confirm even if the preview fails, as it does for a corrupt database.
    """

    async def load() -> None:
        try:
            form.show(await asyncio.to_thread(preview))
        except Error as error:
            form.show(None)
            with form.problems:
                add_warning(f"The changes could not be listed: {error.summary}")
        form.button.enable()

    form = _PreviewDialog(question, "Restore", warning)
    return await form.ask(load)


async def confirm_undo(question: str, dry_run: Callable[[Sequence[str]], Difference]) -> list[str] | None:
    """Preview an undo. Return the tables that the user leaves out of it, or None on cancel.

    Args:
        question: The dialog's heading.
        dry_run: Tries the undo without some tables, and returns its changes. It runs on another thread.
    """
    excluded: list[str] = []

    def offer(tables: list[str], changes: Difference) -> None:
        excluded[:] = tables
        form.warning.text = f"These tables stay as they are: {', '.join(tables)}" if tables else ""
        form.problems.clear()
        form.show(changes)
        form.button.enabled = bool(changes)

    async def load() -> None:
        try:
            offer([], await asyncio.to_thread(dry_run, ()))
        except UndoConflict as conflict:
            found = await asyncio.to_thread(find_tables_to_leave_out, dry_run, conflict)
            if found is None and conflict.advice == UndoConflict.advice:
                conflict.advice = "Fork from before the changes, and copy the rows that you need."
            form.show(None)
            show_error_messages(form.problems, [str(conflict)])
            if found:
                with form.problems:
                    button = ui.button(f"Leave out {', '.join(found[0])}", on_click=partial(offer, *found))
                    button.props("flat dense no-caps")
        except Error as error:
            form.show(None)
            show_error_messages(form.problems, [str(error)])

    form = _PreviewDialog(question, "Undo")
    return excluded if await form.ask(load) else None
