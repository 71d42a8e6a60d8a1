"""The controls that add and remove the filters of a table."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from nicegui import ui

from raylite.ui.location import Condition
from raylite.ui.parts import INPUT_FIELD_STYLE_PROPS, add_toolbar, add_toolbar_button
from raylite.ui.table_sql import SQL_TEMPLATE_BY_FILTER_OPERATOR, Column, RowFilter


class FilterBar:
    """The toolbar that edits a table's row filters. It passes each change to `on_change`, which must call `show`.

    Attributes:
        active_filters: The filters. A row must match all of them.
    """

    def __init__(self, on_change: Callable[[tuple[Condition, ...]], Awaitable[None]]) -> None:
        self._on_change = on_change
        self._conditions: tuple[Condition, ...] = ()
        self.active_filters: tuple[RowFilter, ...] = ()
        with add_toolbar() as self._form:
            self._column_dropdown = (
                ui.select([], label="Column").props(INPUT_FIELD_STYLE_PROPS).classes("w-44")
            )
            self._operator_dropdown = (
                ui.select([*SQL_TEMPLATE_BY_FILTER_OPERATOR], label="Operator", value="=")
                .props(INPUT_FIELD_STYLE_PROPS)
                .classes("w-36")
            )
            self._value_input = (
                ui.input("Value")
                .props(INPUT_FIELD_STYLE_PROPS)
                .classes("w-44")
                .on("keydown.enter", self._add_filter)
            )
            self._value_input.bind_enabled_from(
                self._operator_dropdown, "value", lambda name: "?" in SQL_TEMPLATE_BY_FILTER_OPERATOR[name]
            )
            add_toolbar_button("Add filter", "filter_alt", self._add_filter)
        self._form.visible = False
        self._chips = ui.row().classes("gap-0 empty:hidden")

    def toggle_form(self) -> None:
        """Show or hide the fields for a new filter."""
        self._form.visible = not self._form.visible

    def show(self, columns: Sequence[Column], conditions: tuple[Condition, ...]) -> None:
        """Set the columns that can be filtered, and the active filters."""
        by_name = {one.name: one for one in columns}
        chosen = self._column_dropdown.value
        self._column_dropdown.set_options(
            [*by_name], value=chosen if chosen in by_name else next(iter(by_name), None)
        )
        self._conditions = conditions
        # A filter on an unknown column stays, so that SQLite reports it instead of returning every row.
        self.active_filters = tuple(
            RowFilter(by_name.get(name, Column(name)), operator, value)
            for name, operator, value in conditions
        )
        self._chips.clear()
        with self._chips:
            for condition, one in zip(conditions, self.active_filters, strict=True):
                others = tuple(other for other in conditions if other != condition)
                chip = ui.chip(str(one), removable=True, on_value_change=partial(self._on_change, others))
                chip.props("outline").classes("max-w-xs")

    async def _add_filter(self) -> None:
        if (column := self._column_dropdown.value) is not None:
            added = Condition(column, self._operator_dropdown.value, self._value_input.value or "")
            self._value_input.value = ""
            self._form.visible = False
            await self._on_change(tuple(dict.fromkeys((*self._conditions, added))))
