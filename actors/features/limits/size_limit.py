"""Enforce a database's size limit with SQLite's `max_page_count`."""

from __future__ import annotations

import shutil
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Final

import apsw

from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.extension import EngineExtension
from raylite.protocol import limits
from raylite.protocol.database_limits import DatabaseLimits, database_full_error
from raylite.protocol.errors import Error
from raylite.protocol.query import Query
from raylite.protocol.sql.tokens import first_word

_SHRINKING_KEYWORDS: Final = frozenset({"DELETE", "DROP", "VACUUM", "COMMIT"})
_HEADROOM_BYTES: Final = 1 << 20
_GROWTH_PER_FILE_BYTE: Final = 8
"""Leaves room for the rows of a file, with their indexes and their changes in the feed."""


class SizeLimit(EngineExtension):
    """Lowers the engine's own cap, `limits.DATABASE_BYTES`, to the database's `max_bytes`.

    A deletion can need new pages, for the change feed or a full-text index. It may therefore grow the file to twice
    the limit plus 1 MiB. That headroom is finite because a trigger can turn a deletion into an insert.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.raised_bytes = 0
        self._max_pages: int | None = None  # None until this extension first changes the engine's cap

    def apply_limits(self, current: DatabaseLimits, work: Query | str | None) -> bool:
        limit = current.max_bytes
        if limit is None and self._max_pages is None:
            return False
        allowed = limit or limits.DATABASE_BYTES
        if limit is not None and self.raised_bytes:
            allowed = min(self.raised_bytes, limits.DATABASE_BYTES)
        elif limit is not None and self._frees_space(work):
            allowed = min(2 * limit + _HEADROOM_BYTES, limits.DATABASE_BYTES)
        pages = allowed // self._engine.page_size_bytes
        # SQLite raises the value to the file's size, so an oversized file is set again until it has shrunk.
        if pages != self._max_pages:
            runner = self._engine.internal_sql_runner
            self._max_pages = runner.select_integer(f"PRAGMA max_page_count={pages}")
        return limit is not None

    def explain_error(self, caught: Exception) -> Error | None:
        """Blame the limit only if the disk has room, because SQLite reports a full disk with the same code."""
        limit = self._engine.limits.max_bytes
        if isinstance(caught, apsw.FullError) and limit is not None:
            with suppress(OSError):
                if shutil.disk_usage(self._engine.path).free > _HEADROOM_BYTES:
                    return database_full_error(limit)
        return None

    def _frees_space(self, work: Query | str | None) -> bool:
        """Return whether the work frees space, or commits statements that may have."""
        if work is None:
            return False
        if isinstance(work, str):
            return first_word(work) in _SHRINKING_KEYWORDS
        if all(first_word(one.sql) in _SHRINKING_KEYWORDS for one in work.statements):
            return True
        return any(one.is_deletion(work.statements) for one in self._engine.query_tracer.extensions)


@contextmanager
def migration_headroom(engine: Engine, file_bytes: int) -> Generator[None]:
    """Let an operator's file grow the database beyond its `max_bytes`, enough to rebuild every table.

    The headroom is finite because the file fires the tenant's triggers.
    """
    extension = engine.get_extension(SizeLimit)
    if (limit := engine.limits.max_bytes) is not None:
        base = max(2 * limit, engine.last_known_database_bytes)
        extension.raised_bytes = base + _HEADROOM_BYTES + _GROWTH_PER_FILE_BYTE * file_bytes
    try:
        yield
    finally:
        extension.raised_bytes = 0
