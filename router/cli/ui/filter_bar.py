"""The controls that add and remove the filters of a table."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from nicegui import ui

from raylite.router.cli.ui.parts import FIELD_PROPS, action, toolbar
from raylite.router.cli.ui.table_sql import FILTER_OPERATORS, Column, RowFilter


class FilterBar:
    """The toolbar that edits a table's row filters. It calls `on_change` after each change.

    Attributes:
        applied: The filters. A row must match all of them.
    """

    def __init__(self, on_change: Callable[[], Awaitable[None]]) -> None:
        self._on_change = on_change
        self._columns: dict[str, Column] = {}
        self.applied: tuple[RowFilter, ...] = ()
        with toolbar():
            self._column_select = ui.select([], label="Column").props(FIELD_PROPS).classes("w-48")
            self._operator_select = (
                ui.select([*FILTER_OPERATORS], label="Operator", value="=").props(FIELD_PROPS).classes("w-36")
            )
            self._value = ui.input("Value").props(FIELD_PROPS).classes("w-56").on("keydown.enter", self._add)
            self._value.bind_enabled_from(
                self._operator_select, "value", lambda name: "?" in FILTER_OPERATORS[name]
            )
            action("Add filter", "filter_alt", self._add)
            self._chips = ui.row().classes("gap-0")

    def reset(self, columns: Sequence[Column]) -> None:
        """Set the columns that can be filtered, and remove all filters without calling `on_change`."""
        self._columns = {one.name: one for one in columns}
        self._column_select.set_options([*self._columns], value=next(iter(self._columns), None))
        self._set_filters(())

    async def _add(self) -> None:
        if self._column_select.value in self._columns:
            added = RowFilter(
                self._columns[self._column_select.value], self._operator_select.value, self._value.value or ""
            )
            self._set_filters((*self.applied, added))
            self._value.value = ""
            await self._on_change()

    async def _remove(self, removed: RowFilter) -> None:
        self._set_filters([one for one in self.applied if one != removed])
        await self._on_change()

    def _set_filters(self, filters: Sequence[RowFilter]) -> None:
        self.applied = tuple(dict.fromkeys(filters))
        self._chips.clear()
        with self._chips:
            for one in self.applied:
                chip = ui.chip(str(one), removable=True, on_value_change=partial(self._remove, one))
                chip.props("outline").classes("max-w-xs")
