"""Lists, creates and revokes API tokens."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final, TypeVar

from msgspec.structs import replace
from nicegui import ui

from raylite.client.moments import parse_time_us
from raylite.client.sync import Database
from raylite.protocol import operations as ops
from raylite.protocol.errors import Error, ParameterError
from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.patterns import is_glob_pattern
from raylite.protocol.tokens import NewToken, Scope, TokenInfo
from raylite.ui.dialogs import FormDialog, await_answer, confirm
from raylite.ui.parts import (
    INPUT_FIELD_STYLE_PROPS,
    LOADING_TEXT,
    add_copyable_text,
    add_heading,
    add_toolbar,
    add_toolbar_button,
    add_warning,
    run_or_show_error,
    show_error_messages,
)
from raylite.ui.system import System

ResultT = TypeVar("ResultT")

_MAX_LISTED_TOKENS: Final = 200
_MAX_PAGES_OF_DELETED: Final = 10


class TokenList:
    """The tokens that are valid only for one database. Without a database, all that the user's own token manages."""

    def __init__(self, database: Database | None, system: System) -> None:
        self._database = database
        self._system = system
        self._list = ui.column().props("role=list").classes("w-full gap-2")
        with self._list:
            ui.label(LOADING_TEXT).classes("muted")
        with add_toolbar():
            add_toolbar_button("Create token", "add", self._create)
            ui.space()
            if database:
                note = (
                    "Tokens for a matching pattern or for all databases also work here, and are not listed."
                )
                ui.label(note).classes("muted text-xs")

    def _send(self, operation: ops.AdminOperation[ResultT], covered: str = "") -> ResultT:
        if self._database:
            return self._system.send_to(self._database, operation)
        covered = covered or self._system.grant.database
        field = "pattern" if is_glob_pattern(covered) else "database"
        return self._system.send(replace(operation, **{field: covered}))

    async def refresh(self) -> None:
        """Read the tokens again."""
        listing = ops.ListTokens(limit=_MAX_LISTED_TOKENS + 1)
        try:
            tokens = await asyncio.to_thread(self._send, listing)
            deleted = await asyncio.to_thread(describe_deleted_databases, self._system, tokens)
        except Error as error:
            show_error_messages(self._list, [str(error)])
            return
        with self._list.clear():
            for one in tokens[:_MAX_LISTED_TOKENS]:
                self._add_entry(one, deleted.get(one.database, one.database))
            if not tokens:
                ui.label("No tokens").classes("muted")
            elif len(tokens) > _MAX_LISTED_TOKENS:
                ui.label("There are more. See `raylite token list`.").classes("muted")

    def _add_entry(self, token: TokenInfo, covered: str) -> None:
        expiry = (
            f"valid until {token.expires[:16].replace('T', ' ')} UTC" if token.expires else "never expires"
        )
        scope = token.scope if self._database else f"{token.scope} for {covered or 'all databases'}"
        with add_toolbar().props("role=listitem"):
            with ui.column().classes("flex-1 gap-0 [overflow-wrap:anywhere]"):
                ui.label(token.name).classes("font-medium")
                ui.label(f"{scope} · created {token.created[:10]} · {expiry}").classes("muted text-xs")
            ui.button("Revoke", color="negative", on_click=partial(self._revoke, token)).props("flat no-caps")

    async def _create(self) -> None:
        def create() -> NewToken:
            try:
                lifetime = float(days.value or 0)
            except ValueError:
                raise ParameterError(f"{days.value!r} is not a number of days") from None
            covered = (databases.value or "").strip() if databases else ""
            return self._send(
                ops.CreateToken((name.value or "").strip(), Scope(scope.value), lifetime), covered
            )

        form = FormDialog(f"Create a token for {self._database.name}" if self._database else "Create a token")
        with form.fields:
            name = form.add_input("Name")
            databases = None
            if not self._database:
                databases = form.add_input(
                    "Database or pattern", self._system.grant.database or "All databases"
                )
            scope = ui.select([one.value for one in Scope], label="Scope", value=Scope.READ.value)
            scope.props(INPUT_FIELD_STYLE_PROPS).classes("w-full")
            days = form.add_input("Days until it expires", "Never")
        if created := await form.ask("Create", create):
            with ui.dialog().props("persistent") as dialog, ui.card():
                add_heading(created.name)
                add_warning("Copy the token now. It cannot be shown again.")
                add_copyable_text(created.token, "token")
                ui.button("Done", on_click=lambda: dialog.submit(None)).props("no-caps").classes("self-end")
            await await_answer(dialog)
        await self.refresh()

    async def _revoke(self, token: TokenInfo) -> None:
        question = f"Revoke {token.name}, and the tokens derived from it? You cannot undo this."
        if await confirm(question, "Revoke"):
            operation = ops.RevokeToken(token.name, parse_time_us(token.created) // 1000)
            await run_or_show_error(partial(self._send, operation))
            await self.refresh()


def describe_deleted_databases(system: System, tokens: Sequence[TokenInfo]) -> dict[str, str]:
    """Return a description of each deleted database of these tokens, by its id. This blocks."""
    ids = {one.database for one in tokens if is_database_id(one.database)}
    names: dict[str, str] = {}
    listing = ops.ListDeletedDatabases()
    for _ in range(_MAX_PAGES_OF_DELETED if system.permits(listing.rule) else 0):
        if ids <= names.keys() or not (page := system.send(listing).databases):
            break
        names |= {one.database_id: one.name for one in page}
        listing = ops.ListDeletedDatabases("", page[-1].name, page[-1].database_id)
    return {one: f"the deleted database {names.get(one) or one}" for one in ids}
