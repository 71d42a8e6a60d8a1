"""The Settings tab: a database's URL, limits and tokens, and its renaming and deletion."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio

from nicegui import ui

from raylite.client.sync import Database
from raylite.protocol import operations as ops
from raylite.protocol.database_limits import DatabaseLimits
from raylite.protocol.errors import Error, ParameterError
from raylite.protocol.features.erasure import Erasure
from raylite.protocol.sizes import parse_size_bytes
from raylite.protocol.tokens import Scope
from raylite.router.remote.address import DatabaseUrl
from raylite.ui.deleted_list import show_erasure
from raylite.ui.dialogs import FormDialog
from raylite.ui.location import Location, database_path
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    LOADING_TEXT,
    add_copyable_text,
    add_heading,
    add_toolbar,
    add_warning,
    run_or_show_error,
    show_error_messages,
)
from raylite.ui.system import System, id_of
from raylite.ui.token_list import TokenList


class SettingsTab:
    """Shows the settings of a database without waking it, and changes those that the user may change."""

    def __init__(self, database: Database, system: System) -> None:
        self._database = database
        self._system = system
        self._limits = DatabaseLimits()
        with _add_section("URL"):
            self._urls = ui.column().classes("w-full gap-1")
            with self._urls:
                ui.label(LOADING_TEXT).classes("muted")
        with _add_section("Limits"):
            with add_toolbar() as self._limits_form:
                self._max_size = ui.input("Size limit", placeholder="None, or such as 100MB")
                self._max_size.props(f"{INPUT_FIELD_STYLE_PROPS} stack-label").classes("w-48")
                self._read_only = ui.switch("Read-only")
                self._protected = ui.switch("Protected from delete and restore")
                if system.permits(ops.SetLimits.rule):
                    ui.space()
                    ui.button("Save limits", on_click=self._save_limits).props("no-caps unelevated")
                else:
                    self._max_size.props("readonly placeholder=None")
                    self._read_only.disable()
                    self._protected.disable()
                    ui.label("Changing limits needs an admin token for all databases.").classes(
                        "muted w-full"
                    )
            self._limits_form.visible = False
        with _add_section("Tokens"):
            self._tokens = TokenList(database, system) if system.has_scope(Scope.ADMIN) else None
            if self._tokens is None:
                ui.label("Managing tokens needs an admin token.").classes("muted")
        with ui.row():
            if system.permits(ops.RenameDatabase.rule):
                ui.button("Rename database", on_click=self._rename).props("no-caps outline")
            if system.permits(ops.DeleteDatabase.rule):
                ui.button("Delete database", color="negative", on_click=self._delete).props("no-caps outline")

    async def show(self, location: Location) -> None:
        """Read the settings again."""
        if info := await run_or_show_error(self._database.info):
            self._show_limits(info.limits)
        if self._tokens:
            await self._tokens.refresh()
        try:
            gateways = await asyncio.to_thread(self._system.list_gateways)
        except Error as error:
            show_error_messages(self._urls, [str(error)])
            return
        with self._urls.clear():
            for one in gateways:
                add_copyable_text(str(DatabaseUrl(one, self._database.name)), "URL")
            if not gateways:
                ui.label("No gateway responds. Start one with `raylite serve`.").classes("muted")

    def _show_limits(self, limits: DatabaseLimits) -> None:
        self._limits = limits
        self._max_size.value = _format_exact_size(limits.max_bytes) if limits.max_bytes else ""
        self._read_only.value = limits.read_only
        self._protected.value = limits.protected
        self._limits_form.visible = True

    async def _save_limits(self) -> None:
        def save() -> DatabaseLimits:
            text = (self._max_size.value or "").strip()
            if (size := parse_size_bytes(text)) is None and text.lower() not in ("", "none"):
                raise ParameterError(f"{text!r} is not a size", "Write it as in 100MB, or leave it empty.")
            entered = {
                "max_bytes": size,
                "read_only": self._read_only.value,
                "protected": self._protected.value,
            }
            # Someone else may have changed the other limits since they were shown.
            changes = {name: one for name, one in entered.items() if one != getattr(self._limits, name)}
            return self._system.send_to(self._database, ops.SetLimits(changes))

        if limits := await run_or_show_error(save):
            self._show_limits(limits)
            ui.notify("Saved the limits")

    async def _rename(self) -> None:
        def rename() -> str:
            return self._system.send_to(self._database, ops.RenameDatabase((typed.value or "").strip())).name

        form = FormDialog(f"Rename {self._database.name}")
        with form.fields:
            add_warning("Clients must connect again with the new name. The history and the tokens stay.")
            typed = form.add_input("New name")
        if name := await form.ask("Rename", rename):
            ui.navigate.to(database_path(name, id_of(self._database)))

    async def _delete(self) -> None:
        name = self._database.name

        def delete() -> Erasure | bool:
            if typed.value != name:
                raise ParameterError("the name does not match", f"Type {name} to delete this database.")
            if erases.value:
                return self._system.send_to(self._database, ops.EraseDatabase())
            self._system.send_to(self._database, ops.DeleteDatabase())
            return True

        form = FormDialog(f"Delete {name}")
        with form.fields:
            add_warning("This deletes all of its data. Only with cold storage can an undelete recover it.")
            typed = form.add_input("Name of the database")
            erases = ui.checkbox("Also erase it from the nodes and cold storage. This cannot be undone.")
            erases.visible = self._system.permits(ops.EraseDatabase.rule)
        if result := await form.ask("Delete", delete, "negative"):
            if isinstance(result, Erasure):
                await show_erasure(result)
            ui.navigate.to("/")


def _add_section(title: str) -> ui.column:
    with ui.column().classes("card w-full max-w-4xl gap-2") as section:
        add_heading(title)
    return section


def _format_exact_size(size_bytes: int) -> str:
    for unit in ("GB", "GiB", "MB", "MiB", "kB", "KiB"):
        count, rest = divmod(size_bytes, parse_size_bytes(f"1{unit}") or 1)
        if not rest:
            return f"{count}{unit}"
    return str(size_bytes)
