"""Lets the calls of several functions share one interactive transaction, each in its own savepoint."""

from __future__ import annotations

from typing import NoReturn

import apsw

from raylite.actors.features.files.load import LoadingEngine
from raylite.actors.sqlite.connection import enforce_foreign_keys
from raylite.actors.sqlite.errors import CAUGHT, translate
from raylite.actors.sqlite.internal_sql import CALL_RELEASE, CALL_ROLLBACK_TO, CALL_SAVEPOINT
from raylite.policies.query import Query


class CallEngine(LoadingEngine):
    """A writer on which each call sees the connection as a transaction of its own would.

    If `begin_call` or `end_call` raises an `Error`, the whole transaction was rolled back.
    """

    _wrote_before_call = False
    _row_id_before_call = 0

    def begin_call(self, call: Query) -> None:
        """Start a call in the open transaction."""
        self.under_way = call
        self._feed.start_transaction()
        self._wrote_before_call, self._has_written = self._has_written, False
        self._row_id_before_call = self._trace.last_row_id
        try:
            self._internal.repeatable(CALL_SAVEPOINT)
        except CAUGHT as caught:
            self._abandon(caught)

    @property
    def violates_foreign_key(self) -> bool:
        """Whether a deferred foreign key would make the commit fail."""
        return bool(self._connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0])

    def end_call(self, *, keep: bool) -> None:
        """Keep or undo the call's writes, and reset its settings. Do nothing if the transaction has ended."""
        self.under_way = None
        if not self.is_open:
            return
        try:
            if not keep:
                self._internal.repeatable(CALL_ROLLBACK_TO)
                self._points.is_schema_checked = False
                self._trace.last_row_id = self._row_id_before_call
                self._connection.set_last_insert_rowid(self._row_id_before_call)
            self._internal.repeatable(CALL_RELEASE)
            if self._has_settings:
                self._internal.restore_settings()
                enforce_foreign_keys(self._connection, True)  # the PRAGMA has no effect in a transaction
                self._has_settings = False
        except CAUGHT as caught:
            self._abandon(caught)
        self._has_written = self._wrote_before_call or (keep and self._has_written)

    def _abandon(self, caught: Exception) -> NoReturn:
        self.under_way = None
        self.roll_back()
        raise translate(caught, self._path) from caught
