"""Carries the PRAGMAs of a table rebuild from one HTTP request to the next.

Many drivers close their stream after each statement, so `PRAGMA foreign_keys=OFF` would end before the `DROP TABLE`
that needs it. Nothing but the credentials links the two requests, and other programs may share those. A leftover
setting therefore applies only to DROP and ALTER statements, and never to a statement that changes rows.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, NamedTuple

import msgspec

from raylite.actors.sqlite.pragmas import SCHEMA_PRAGMA_DEFAULTS, is_pragma_value_on, parse_pragma
from raylite.gateway.partitions.tracking import keep_request_here
from raylite.protocol import limits
from raylite.protocol.query import Statement
from raylite.protocol.sql.tokens import first_word
from raylite.runtime.platform.machine import boottime

_MAX_LEFTOVERS_PER_DATABASE: Final = 64
"""Only a client that may write to a database uses its share, so that no tenant can displace another's settings."""


class Owner(NamedTuple):
    """Whose settings a stream or request continues. `credentials` is any value that identifies the client."""

    database_id: str
    credentials: Hashable
    may_write: bool


class LeftoverPragmas:
    """The settings with which streams and requests have ended at one gateway."""

    def __init__(self) -> None:
        # When each setting expires, by database. Both levels are in the order of their last change.
        self._by_database: OrderedDict[str, dict[tuple[int, str], float]] = OrderedDict()

    def switched_by(self, owner: Owner) -> set[str]:
        """Return the names of the PRAGMAs that the owner has left with a value other than the default."""
        left = self._by_database.get(owner.database_id, {})
        return {name for name in SCHEMA_PRAGMA_DEFAULTS if boottime() < left.get((hash(owner), name), 0.0)}

    def leave(self, owner: Owner, name: str, *, is_switched: bool) -> None:
        """Record the last value of a PRAGMA. It lasts as long as an idle stream would."""
        if not owner.may_write:
            return
        now = boottime()
        key = (hash(owner), name)  # a token can be large
        left = self._by_database.pop(owner.database_id, {})
        left.pop(key, None)
        if is_switched:
            left[key] = now + limits.HRANA_IDLE_SECONDS
        if len(left) > _MAX_LEFTOVERS_PER_DATABASE:
            del left[next(iter(left))]
        if left:
            self._by_database[owner.database_id] = left
        while self._by_database and max(next(iter(self._by_database.values())).values()) <= now:
            self._by_database.popitem(last=False)

    def carry(self, owner: Owner, statements: tuple[Statement, ...]) -> tuple[Statement, ...]:
        """Return the statements of a request that has no stream. Only a PRAGMA that is alone in it is left over."""
        pragmas = SchemaPragmas(self, owner)
        if len(statements) == 1:
            pragmas.record(statements[0].sql)
            pragmas.close()
        return tuple(map(pragmas.apply, statements))


class SchemaPragmas:
    """The settings for one stream's schema statements: its own, and those that were left over when it opened."""

    def __init__(self, leftovers: LeftoverPragmas, owner: Owner) -> None:
        self._leftovers = leftovers
        self._owner = owner
        self._inherited = leftovers.switched_by(owner)
        self._is_switched_by_name: dict[str, bool] = {}
        if self._inherited:
            keep_request_here()

    def record(self, sql: str) -> None:
        """Record the setting that a statement changes, if it is one that schema statements depend on."""
        pragma = parse_pragma(sql) if first_word(sql) == "PRAGMA" else None
        if pragma is not None and pragma.value is not None and pragma.name in SCHEMA_PRAGMA_DEFAULTS:
            keep_request_here()
            is_on = is_pragma_value_on(pragma.value)
            self._is_switched_by_name[pragma.name] = is_on != SCHEMA_PRAGMA_DEFAULTS[pragma.name]

    def apply(self, statement: Statement) -> Statement:
        """Return a DROP or ALTER statement with the settings attached, and any other statement unchanged."""
        if not (self._inherited or self._is_switched_by_name):
            return statement
        if first_word(statement.sql) not in ("DROP", "ALTER"):
            return statement
        inherited = self._inherited & self._leftovers.switched_by(self._owner)
        names = [
            one for one in SCHEMA_PRAGMA_DEFAULTS if self._is_switched_by_name.get(one, one in inherited)
        ]
        return msgspec.structs.replace(statement, switched_pragmas=tuple(names))

    def close(self) -> None:
        """Leave the stream's own settings to the owner's later streams."""
        while self._is_switched_by_name:
            name, is_switched = self._is_switched_by_name.popitem()
            self._leftovers.leave(self._owner, name, is_switched=is_switched)
