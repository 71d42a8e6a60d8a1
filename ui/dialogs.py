"""Dialogs that ask the user before a change."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from nicegui import ui

from raylite.client import api
from raylite.protocol.errors import Error
from raylite.protocol.names import checked_database_name
from raylite.protocol.query import Value
from raylite.ui.parts import INPUT_FIELD_STYLE_PROPS, add_heading, add_warning, show_error_messages
from raylite.ui.table_sql import Table
from raylite.ui.values import CELL_INPUT_HINT, parse_cell_input


async def confirm(question: str, verb: str, warnings: Sequence[str] = ()) -> bool:
    """Return whether the user confirms a destructive action."""
    with ui.dialog() as dialog, ui.card():
        ui.label(question).classes("[overflow-wrap:anywhere]")
        for one in warnings:
            add_warning(one)
        _add_cancel_and_submit_buttons(dialog, verb, lambda: dialog.submit(True), "negative")
    return bool(await _await_answer(dialog))


async def ask_for_text(label: str, verb: str) -> str:
    """Return the text that the user enters, or "" if the user cancels."""
    with ui.dialog() as dialog, ui.card():
        field = ui.input(label).props(f"{INPUT_FIELD_STYLE_PROPS} autofocus").classes("w-64")
        _add_cancel_and_submit_buttons(dialog, verb, lambda: dialog.submit(field.value))
    return str(await _await_answer(dialog) or "")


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

    with ui.dialog().props("no-backdrop-dismiss") as dialog, ui.card().classes("w-[32rem] gap-2 flex-nowrap"):
        add_heading(f"Add a row to {table.name}").classes("shrink-0")
        ui.label(f"An empty field gets the column's default. {CELL_INPUT_HINT}").classes("muted text-xs")
        fields = [
            (one, ui.input(f"{one.name} {one.type}".strip(), placeholder=one.default))
            for one in table.columns
            if not one.is_generated
        ]
        for _, field in fields:
            field.props(f"{INPUT_FIELD_STYLE_PROPS} stack-label").classes("w-full")
        _add_form_submission(dialog, "Add", insert_row, [field for _, field in fields])
    changes = await _await_answer(dialog)
    return changes if isinstance(changes, int) else None


async def ask_for_database_and_create(regions: Sequence[str]) -> str:
    """Ask the user for the settings of a new database, and create it. Return its name, or "" on cancel."""

    def create() -> str:
        return api.create_database(
            checked_database_name((name.value or "").strip()),  # and so not a URL
            location_hint=region.value,
            replication="auto" if replicated.value else "disabled",
        ).name

    with ui.dialog().props("no-backdrop-dismiss") as dialog, ui.card().classes("w-96 gap-3 flex-nowrap"):
        add_heading("Create a database")
        name = ui.input("Name").props(f"{INPUT_FIELD_STYLE_PROPS} autofocus").classes("w-full")
        region = ui.select({"": "Nearest", **{one: one for one in regions}}, label="Primary region", value="")
        region.props(INPUT_FIELD_STYLE_PROPS).classes("w-full")
        replicated = ui.switch("Read replication", value=True)
        _add_form_submission(dialog, "Create", create, [name])
    return str(await _await_answer(dialog) or "")


def _add_form_submission(
    dialog: ui.dialog, verb: str, work: Callable[[], object], fields: Sequence[ui.input]
) -> None:
    """Add the buttons of a form. The result of `work` closes the dialog, and an error appears inside it."""

    async def submit() -> None:
        if not button.enabled:  # a double click
            return
        button.props("loading").disable()
        try:
            dialog.submit(await asyncio.to_thread(work))
        except Error as error:
            show_error_messages(problems, [str(error)])
            button.props(remove="loading").enable()

    problems = ui.column().classes("w-full empty:hidden")
    button = _add_cancel_and_submit_buttons(dialog, verb, submit)
    for field in fields:
        field.on("keydown.enter", submit)


def _add_cancel_and_submit_buttons(
    dialog: ui.dialog, verb: str, submit: Callable[[], object], color: str = "primary"
) -> ui.button:
    with ui.row().classes("w-full justify-end"):
        ui.button("Cancel", on_click=lambda: dialog.submit(None)).props("flat no-caps")
        return ui.button(verb, on_click=submit, color=color).props("no-caps")


async def _await_answer(dialog: ui.dialog) -> object:
    answer = await dialog
    if not dialog.is_deleted:
        dialog.delete()
    return answer
