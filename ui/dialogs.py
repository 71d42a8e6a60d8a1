"""Dialogs that ask the user before a change."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TypeVar, cast

from nicegui import app, ui

from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.errors import Error
from raylite.protocol.names import checked_database_name
from raylite.protocol.operations import CreateDatabase
from raylite.protocol.query import Value
from raylite.ui.parts import INPUT_FIELD_STYLE_PROPS, add_heading, add_warning, show_error_messages
from raylite.ui.system import System
from raylite.ui.table_sql import Table
from raylite.ui.values import CELL_INPUT_HINT, parse_cell_input

ResultT = TypeVar("ResultT")


class FormDialog:
    """A dialog that stays open with its values after an error. Add its content to `fields`."""

    def __init__(self, title: str) -> None:
        self._inputs: list[ui.input] = []
        with ui.dialog() as self._dialog:
            self.fields = ui.card().classes("w-[32rem] gap-3 flex-nowrap")
        with self.fields:
            add_heading(title).classes("shrink-0")

    def add_input(self, label: str, placeholder: str | None = None) -> ui.input:
        """Add a text field in which Enter submits the form."""
        field = ui.input(label, placeholder=placeholder).props(f"{INPUT_FIELD_STYLE_PROPS} stack-label")
        field.props["autofocus"] = not self._inputs
        self._inputs.append(field)
        return field.classes("w-full")

    async def ask(self, verb: str, work: Callable[[], ResultT], color: str = "primary") -> ResultT | None:
        """Run `work` on another thread when the user submits the form. Return its result, or None on cancel."""

        async def submit() -> None:
            if not button.enabled:  # a double click
                return
            button.props("loading").disable()
            try:
                self._dialog.submit(await asyncio.to_thread(work))
            except Error as error:
                show_error_messages(problems, [str(error)])
                button.props(remove="loading").enable()

        with self.fields:
            problems = ui.column().classes("w-full empty:hidden")
            button = _add_cancel_and_submit_buttons(self._dialog, verb, submit, color)
        for field in self._inputs:
            field.on("keydown.enter", submit)
        return cast("ResultT | None", await await_answer(self._dialog))


async def confirm(question: str, verb: str, warnings: Sequence[str] = ()) -> bool:
    """Return whether the user confirms a destructive action."""
    with ui.dialog() as dialog, ui.card():
        ui.label(question).classes("[overflow-wrap:anywhere]")
        for one in warnings:
            add_warning(one)
        _add_cancel_and_submit_buttons(dialog, verb, lambda: dialog.submit(True), "negative")
    return bool(await await_answer(dialog))


async def ask_for_new_row_and_insert(table: Table, insert: Callable[[dict[str, Value]], int]) -> int | None:
    """Ask the user for the values of a new row, and pass them to `insert`. Return its result, or None on cancel.

    After an error, the dialog stays open with its values.
    """

    def insert_row() -> int:
        return insert(
            {
                one.name: parse_cell_input(field.value, is_text=one.has_text_affinity)
                for one, field in fields
                if field.value
            }
        )

    form = FormDialog(f"Add a row to {table.name}")
    with form.fields:
        ui.label(f"An empty field gets the column's default. {CELL_INPUT_HINT}").classes("muted text-xs")
        fields = [
            (one, form.add_input(f"{one.name} {one.type}".strip(), placeholder=one.default))
            for one in table.columns
            if not one.is_generated
        ]
    return await form.ask("Add", insert_row)


async def ask_for_database_and_create(system: System) -> DatabaseInfo | None:
    """Ask the user for the settings of a new database, and create it. Return None on cancel."""

    def create() -> DatabaseInfo:
        checked = checked_database_name((name.value or "").strip())
        return system.send(
            CreateDatabase(checked, region.value or "", "auto" if replicated.value else "disabled")
        )

    form = FormDialog("Create a database")
    with form.fields:
        name = form.add_input("Name")
        region: ui.select | ui.input
        if regions := system.region_names():
            region = ui.select(
                {"": "Nearest", **{one: one for one in regions}}, label="Primary region", value=""
            )
            region.props(INPUT_FIELD_STYLE_PROPS).classes("w-full")
        else:
            region = form.add_input("Primary region", "Nearest")
        replicated = ui.switch("Read replication", value=True)
    return await form.ask("Create", create)


def _add_cancel_and_submit_buttons(
    dialog: ui.dialog, verb: str, submit: Callable[[], object], color: str = "primary"
) -> ui.button:
    with ui.row().classes("w-full justify-end"):
        ui.button("Cancel", on_click=lambda: dialog.submit(None)).props("flat no-caps")
        return ui.button(verb, on_click=submit, color=color).props("no-caps")


async def await_answer(dialog: ui.dialog) -> object:
    """Open a dialog, wait for its result, and remove it from the page.

    The second click of a double click neither dismisses the dialog nor opens another: while one dialog is open, any
    other returns None at once.
    """
    page = app.storage.client
    try:
        if page.setdefault("dialog", dialog.id) != dialog.id:
            return None
        try:
            return await dialog.props("no-backdrop-dismiss")
        finally:
            page.pop("dialog", None)
    finally:
        if not dialog.is_deleted:
            dialog.delete()
