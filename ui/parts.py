"""Widgets and helpers that the web pages share."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from nicegui import app, ui

from raylite.protocol.errors import Error
from raylite.ui.advice import reword_advice

ResultT = TypeVar("ResultT")
LOADING_TEXT: Final = "Loading…"
PAGE_REFRESH_INTERVAL_SECONDS: Final = 2.0
INPUT_FIELD_STYLE_PROPS: Final = "dense outlined options-dense"
"""The style properties of the web UI's input fields, in the syntax of Quasar, the component library of NiceGUI."""


def add_page_header_and_layout(name: str, caption: str) -> ui.header:
    """Set up the layout of a web UI page, and return its header, which shows `name` as the title, and then `caption`.

    The rest of the page is a column that fills the window.
    """
    ui.dark_mode(None)
    ui.page_title(f"{name} · raylite" if name else "raylite")
    ui.query(".q-page").classes("flex flex-col")
    ui.query(".nicegui-content").classes("w-full flex-1 gap-2 p-3")
    with ui.header().classes("items-center gap-x-4 gap-y-0 px-3 py-0 min-h-12") as header:
        ui.link("raylite", "/").classes("text-lg font-bold text-white no-underline")
        ui.label(name).classes("text-lg py-2 truncate max-w-[45vw]")
        ui.label(caption).classes("sm:order-last sm:ml-auto text-xs truncate max-w-full empty:hidden")
    banner = app.storage.client["error"] = ui.column().classes(
        "w-full empty:hidden sticky top-24 sm:top-14 z-10"
    )
    banner.move(target_index=0)
    return header


def add_toolbar() -> ui.row:
    """Add a toolbar to the page: a horizontal row for buttons and input fields."""
    return ui.row().classes("w-full items-center gap-2")


def add_toolbar_button(title: str, icon: str, on_click: Callable[[], object] | None) -> ui.button:
    """Add a button to a toolbar."""
    return ui.button(title, icon=icon, on_click=on_click).props("flat dense no-caps").classes("px-2")


def text_of(field: ui.input) -> str:
    """Return the text of a field, without its outer spaces."""
    return str(field.value or "").strip()


def add_heading(text: str = "") -> ui.label:
    """Add the heading of a section."""
    return (
        ui.label(text)
        .props("role=heading aria-level=2")
        .classes("text-lg font-medium truncate max-w-full pr-2 empty:hidden")
    )


def add_warning(text: str) -> ui.label:
    """Add a text on a warning colour."""
    return ui.label(text).classes(
        "notice-warning w-full rounded px-3 py-2 empty:hidden [overflow-wrap:anywhere]"
    )


def add_copyable_text(text: str, noun: str) -> None:
    """Add a text with a button that copies it."""
    with ui.row(wrap=False).classes("w-full items-center gap-2"):
        label = ui.label(text).classes("code flex-1 select-all")
        # The clipboard API is missing on a page without TLS, unless its host is loopback.
        select = f"getSelection().selectAllChildren(getHtmlElement({label.id}))"
        copy = f"() => {{ {select}; document.execCommand('copy') && emit(); }}"
        button = ui.button(icon="content_copy").props(f'flat dense aria-label="Copy the {noun}"')
        button.on("click", lambda: ui.notify("Copied"), js_handler=copy)


class Statistic:
    """A card with a title, a figure in large type and a remark."""

    def __init__(self, title: str) -> None:
        with ui.column().classes("card gap-0").props(f'role=group aria-label="{title}"') as self.card:
            ui.label(title).classes("muted")
            self._figure = ui.label("…").classes("text-xl xl:text-2xl font-medium [overflow-wrap:anywhere]")
            self._remark = ui.label(LOADING_TEXT).classes("muted text-xs")

    def show(self, figure: str, remark: str = "") -> None:
        """Replace the figure and the remark."""
        self._figure.text = figure
        self._remark.text = remark


def show_error_messages(place: ui.column, problems: Sequence[str]) -> None:
    """Replace the contents of a page element with the first ten of these error messages."""
    place.clear()
    with place:
        for one in problems[:10]:
            ui.label(reword_advice(one)).classes(
                "w-full rounded px-3 py-1 bg-negative text-white [overflow-wrap:anywhere]"
            )


def clear_error() -> None:
    """Remove the error that `run_or_show_error` has shown."""
    app.storage.client["error"].clear()


async def run_or_show_error(work: Callable[[], ResultT]) -> ResultT | None:
    """Run a function on another thread and return its result.

    After an error, return None. The error stays at the top of the page until the user's next action.
    """
    clear_error()
    try:
        return await asyncio.to_thread(work)
    except (Error, OSError) as error:
        show_error(str(error))
        return None


def show_error(message: str) -> None:
    """Show an error at the top of the page, until the user's next action."""
    banner = app.storage.client["error"].clear()
    with banner, ui.row(wrap=False).classes("w-full items-center rounded px-3 py-1 bg-negative text-white"):
        ui.label(reword_advice(message)).props("role=alert").classes("flex-1 [overflow-wrap:anywhere]")
        ui.button("Close", color=None, on_click=banner.clear).props("flat dense no-caps")
