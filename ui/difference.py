"""Shows the difference between two states of a database, on a page or in a dialog that asks for confirmation."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from nicegui import ui

from raylite.client.features.undo.wording import (
    describe_counts,
    describe_omitted_rows,
    describe_schema_change,
)
from raylite.protocol.errors import Error, UndoConflict
from raylite.protocol.features.undo import Difference, RowDifference, TableDifference
from raylite.ui.dialogs import await_answer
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


async def confirm_with_preview(
    question: str, verb: str, preview: Callable[[], Difference], excluded: list[str] | None = None
) -> bool:
    """Show the changes that `preview` finds on another thread, and return whether the user confirms them.

    Args:
        question: The dialog's heading.
        verb: The text of the button that confirms.
        preview: Returns the changes.
        excluded: For an undo, the list to which the user can add the table of a conflict. `preview` is then called
            again. Without it, the user can confirm even if the preview fails, as it does for a corrupt database.
    """

    async def load() -> None:
        button.disable()
        problems.clear()
        lead.visible = True
        view.show_note("Comparing…")
        try:
            found = await asyncio.to_thread(preview)
        except Error as error:
            if not dialog.is_deleted:
                show_failure(error)
            return
        if not dialog.is_deleted:
            view.show(found)
            button.enabled = bool(found) or excluded is None

    def show_failure(error: Error) -> None:
        view.show_note("")
        lead.visible = False
        if excluded is None:
            with problems:
                add_warning(f"The changes could not be listed: {error.summary}")
            button.enable()
            return
        show_error_messages(problems, [str(error)])
        if isinstance(error, UndoConflict) and (table := error.table) and table not in excluded:

            async def leave_out() -> None:
                excluded.append(table)
                remark.text = f"These tables stay as they are: {', '.join(excluded)}"
                with dialog:  # `load` deletes this handler's button
                    await load()

            with problems:
                ui.button(f"Leave out {table}", on_click=leave_out).props("flat dense no-caps")

    with ui.dialog() as dialog, ui.card().classes("w-[60rem] !max-w-[95vw] gap-3 flex-nowrap"):
        add_heading(question).classes("shrink-0 [overflow-wrap:anywhere]", remove="truncate")
        lead = ui.label(f"The {verb.lower()} makes these changes to the current database:").classes("muted")
        remark = add_warning("")
        problems = ui.column().classes("w-full empty:hidden")
        with ui.element().classes("w-full overflow-y-auto"):
            view = DifferenceView()
        with ui.row().classes("w-full justify-end shrink-0"):
            ui.button("Cancel", on_click=lambda: dialog.submit(None)).props("flat no-caps")
            button = ui.button(verb, on_click=lambda: dialog.submit(True), color="negative").props("no-caps")
        button.disable()
        ui.timer(0, load, once=True)
    return bool(await await_answer(dialog))
