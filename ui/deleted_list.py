"""The list of deleted databases, from which a user undeletes or erases one."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from functools import partial
from typing import Final

from nicegui import ui

from raylite.client.moments import format_time_us
from raylite.client.monitoring.erasure import describe_outcome, describe_remains
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.erasure import DeletedDatabaseInfo, Erasure
from raylite.protocol.names import checked_database_name
from raylite.ui.database_list import search_pattern
from raylite.ui.dialogs import FormDialog, await_answer
from raylite.ui.location import database_path
from raylite.ui.parts import INPUT_FIELD_STYLE_PROPS, add_heading, add_warning, run_or_show_error
from raylite.ui.system import System

_MAX_ROWS: Final = 100


class DeletedList:
    """Shows the deleted databases whose names contain a text."""

    def __init__(self, system: System) -> None:
        self._system = system
        add_heading("Deleted databases")
        self._search = ui.input("Find a deleted database", on_change=self._show)
        self._search.props(f"{INPUT_FIELD_STYLE_PROPS} clearable debounce=300 maxlength=64").classes("w-64")
        self._rows = ui.column().classes("w-full max-w-4xl gap-2")
        ui.timer(0, self._show, once=True)

    async def _show(self) -> None:
        text = self._search.value
        listing = ops.ListDeletedDatabases(search_pattern(text or ""), limit=_MAX_ROWS + 1)
        page = await run_or_show_error(partial(self._system.send, listing))
        if page is None or text != self._search.value:
            return
        with self._rows.clear():
            for one in page.databases[:_MAX_ROWS]:
                self._add_row(one)
            if not page.databases:
                ui.label("No deleted databases found").classes("muted")
            elif len(page.databases) > _MAX_ROWS:
                ui.label(f"These are the first {_MAX_ROWS}. Search for the others.").classes("muted")

    def _add_row(self, one: DeletedDatabaseInfo) -> None:
        state = f"Deleted {_format_time(one.deleted_us)}."
        if one.is_erasing:
            state += " Its erasure is not complete."
        elif one.undelete_until_us:
            state += f" Can be undeleted until {_format_time(one.undelete_until_us)}."
        with ui.row().classes("card w-full items-center"):
            with ui.column().classes("gap-0 flex-1 min-w-48 [overflow-wrap:anywhere]"):
                ui.label(one.name).classes("font-medium")
                ui.label(one.database_id).classes("muted text-xs")
                ui.label(state).classes("muted text-xs")
            if one.undelete_until_us:
                ui.button("Undelete", on_click=partial(self._undelete, one)).props("no-caps outline")
            ui.button("Erase", color="negative", on_click=partial(self._erase, one)).props("no-caps outline")

    async def _undelete(self, one: DeletedDatabaseInfo) -> None:
        def undelete() -> DatabaseInfo:
            name = checked_database_name((typed.value or "").strip())
            return self._system.send(ops.UndeleteDatabase(name, database=one.database_id))

        form = FormDialog(f"Undelete {one.name}")
        with form.fields:
            typed = form.add_input("Name")
            typed.value = one.name
        if info := await form.ask("Undelete", undelete):
            ui.navigate.to(database_path(info.name, info.database_id))

    async def _erase(self, one: DeletedDatabaseInfo) -> None:
        def erase() -> Erasure:
            if typed.value != one.name:
                raise ParameterError("the name does not match", f"Type {one.name} to erase this database.")
            # The registry checks too, but its error does not say what has happened.
            listed = self._system.send(ops.ListDeletedDatabases(one.name)).databases
            if one.database_id not in {other.database_id for other in listed}:
                raise ParameterError(
                    "the database has been undeleted or erased meanwhile", "Reload the page."
                )
            return self._system.send(ops.EraseDatabase(database=one.database_id, database_id=one.database_id))

        form = FormDialog(f"Erase {one.name}")
        with form.fields:
            add_warning("This removes its data from the nodes and cold storage, and cannot be undone.")
            typed = form.add_input("Name of the database")
        if erasure := await form.ask("Erase", erase, "negative"):
            await show_erasure(erasure)
            await self._show()


async def show_erasure(erasure: Erasure) -> None:
    """Show what remains of an erased database, until the user closes the dialog."""
    with ui.dialog() as dialog, ui.card().classes("w-[32rem] gap-3 [overflow-wrap:anywhere]"):
        add_heading("Erased" if erasure.is_complete else "Not yet erased")
        (ui.label if erasure.is_complete else add_warning)(describe_outcome(erasure))
        for line in describe_remains(erasure):
            ui.label(line)
        ui.button("Close", on_click=dialog.close).props("no-caps unelevated").classes("self-end")
    await await_answer(dialog)


def _format_time(time_us: int) -> str:
    return format_time_us(time_us)[: len("2000-01-01T00:00")].replace("T", " ") + " UTC"
