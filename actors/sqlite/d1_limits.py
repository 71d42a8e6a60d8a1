"""Apply Cloudflare D1's limits and authorizer rules while a query from the HTTP API runs."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

from raylite.actors.sqlite import d1_rules
from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.authorizer import Authorizer
from raylite.actors.sqlite.internal_sql import InternalSqlRunner
from raylite.protocol.query import Dialect

_NO_OP_CONTEXT_MANAGER: Final = nullcontext()


class D1Limits:
    """Switches one connection between raylite's SQL limits and rules and those of Cloudflare D1.

    Attributes:
        last_query_dialect: The dialect of the previous query.
    """

    def __init__(self, connection: Connection, authorizer: Authorizer, internal: InternalSqlRunner) -> None:
        self._connection = connection
        self._authorizer = authorizer
        self._internal_sql = internal
        self._originals = {limit: connection.limit(limit) for limit in d1_rules.D1_SQLITE_LIMITS}
        self.last_query_dialect = Dialect.RAYLITE

    def enforce_for_dialect(self, dialect: Dialect) -> AbstractContextManager[None]:
        """Return a context manager that applies the limits and SQL rules of `dialect`: raylite or Cloudflare D1."""
        before = self.last_query_dialect
        self.last_query_dialect = dialect
        return (
            _NO_OP_CONTEXT_MANAGER
            if dialect is Dialect.RAYLITE
            else self._enforce_d1_limits_and_rules(before)
        )

    @contextmanager
    def _enforce_d1_limits_and_rules(self, before: Dialect) -> Generator[None]:
        if before is not Dialect.D1:
            # Cached statements were authorized under raylite's rules. This makes SQLite recompile them.
            self._connection.set_authorizer(self._authorizer)
        # Load the schema first: SQLite's limits also apply to it, and it may exceed D1's.
        self._internal_sql.reload_schema_if_changed()
        self._set_sqlite_limits(d1_rules.D1_SQLITE_LIMITS)
        self._authorizer.applies_d1_rules = True
        try:
            yield
        finally:
            self._authorizer.applies_d1_rules = False
            self._set_sqlite_limits(self._originals)

    def set_limits_suspended(self, *, is_suspended: bool) -> None:
        """Suspend or restore Cloudflare D1's SQL limits.

        A schema change needs them suspended, because SQLite parses the schema again, which may exceed them.
        """
        self._set_sqlite_limits(self._originals if is_suspended else d1_rules.D1_SQLITE_LIMITS)

    def _set_sqlite_limits(self, given: dict[int, int]) -> None:
        for limit, value in given.items():
            self._connection.limit(limit, value)
