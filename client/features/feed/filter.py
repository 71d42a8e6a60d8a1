"""Selects the changes of some tables from a change feed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from raylite.client.features.feed.reader import Change
from raylite.protocol.features.feed import casefold_table_name

END_OF_FEED_KEYWORD: Final = "now"
"""The keyword that stands for the cursor at the end of the change feed, in the HTTP API and the CLI."""


class TableFilter:
    """Filters a change feed by table, and sets `ends_transaction` on each transaction's last remaining change.

    Args:
        tables: The names of the tables, in any case. Without names, every change passes.

    Attributes:
        cursor: The cursor up to which every change was either returned or dropped, or "".
    """

    def __init__(self, tables: Iterable[str]) -> None:
        self._names = {casefold_table_name(name) for name in tables}
        self._held_change: Change | None = None
        self.cursor = ""

    def filter_changes(self, changes: Iterable[Change]) -> list[Change]:
        """Return the changes that belong to the selected tables.

        If `changes` ends in the middle of a transaction, that transaction's last selected change is kept for
        a later call, because its `ends_transaction` flag is not known yet.
        """
        passed: list[Change] = []
        for change in changes:
            if self._is_from_selected_table(change):
                if self._held_change is not None:
                    passed.append(self._held_change)
                    self.cursor = self._held_change.cursor
                self._held_change = change
            if change.ends_transaction and self._held_change is not None:
                passed.append(replace(self._held_change, ends_transaction=True))
                self._held_change = None
            if self._held_change is None:
                self.cursor = change.cursor
        return passed

    def _is_from_selected_table(self, change: Change) -> bool:
        if not self._names or casefold_table_name(change.table) in self._names:
            return True
        # The former name differs in a rename.
        former = change.old["name"] if change.op == "schema" and change.old else None
        return isinstance(former, str) and casefold_table_name(former) in self._names
