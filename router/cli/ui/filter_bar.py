"""The controls that add and remove the filters of a table."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from nicegui import ui

from raylite.router.cli.ui.parts import INPUT_FIELD_STYLE_PROPS, add_toolbar, add_toolbar_button
from raylite.router.cli.ui.table_sql import SQL_TEMPLATE_BY_FILTER_OPERATOR, Column, RowFilter


class FilterBar:
    """The toolbar that edits a table's row filters. It calls `on_change` after each change.

    Attributes:
        active_filters: The filters. A row must match all of them.
    """

    def __init__(self, on_change: Callable[[], Awaitable[None]]) -> None:
        self._on_change = on_change
        self._columns: dict[str, Column] = {}
        self.active_filters: tuple[RowFilter, ...] = ()
        with add_toolbar():
            self._column_dropdown = (
                ui.select([], label="Column").props(INPUT_FIELD_STYLE_PROPS).classes("w-48")
            )
            self._operator_dropdown = (
                ui.select([*SQL_TEMPLATE_BY_FILTER_OPERATOR], label="Operator", value="=")
                .props(INPUT_FIELD_STYLE_PROPS)
                .classes("w-36")
            )
            self._value_input = (
                ui.input("Value")
                .props(INPUT_FIELD_STYLE_PROPS)
                .classes("w-56")
                .on("keydown.enter", self._add_filter)
            )
            self._value_input.bind_enabled_from(
                self._operator_dropdown, "value", lambda name: "?" in SQL_TEMPLATE_BY_FILTER_OPERATOR[name]
            )
            add_toolbar_button("Add filter", "filter_alt", self._add_filter)
            self._filter_chips = ui.row().classes("gap-0")

    def reset(self, columns: Sequence[Column]) -> None:
        """Set the columns that can be filtered, and remove all filters without calling `on_change`."""
        self._columns = {one.name: one for one in columns}
        self._column_dropdown.set_options([*self._columns], value=next(iter(self._columns), None))
        self._set_filters(())

    async def _add_filter(self) -> None:
        if self._column_dropdown.value in self._columns:
            added = RowFilter(
                self._columns[self._column_dropdown.value],
                self._operator_dropdown.value,
                self._value_input.value or "",
            )
            self._set_filters((*self.active_filters, added))
            self._value_input.value = ""
            await self._on_change()

    async def _remove_filter(self, removed: RowFilter) -> None:
        self._set_filters([one for one in self.active_filters if one != removed])
        await self._on_change()

    def _set_filters(self, filters: Sequence[RowFilter]) -> None:
        self.active_filters = tuple(dict.fromkeys(filters))
        self._filter_chips.clear()
        with self._filter_chips:
            for one in self.active_filters:
                chip = ui.chip(str(one), removable=True, on_value_change=partial(self._remove_filter, one))
                chip.props("outline").classes("max-w-xs")
