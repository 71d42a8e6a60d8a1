"""yoyo-migrations' backend for `raylite:///NAME` (docs/guides/migrations.md)."""

# yoyo has no types.
# pyright: basic

from __future__ import annotations

from typing import Any

from yoyo.backends.base import DatabaseBackend
from yoyo.backends.core import SQLiteBackend

from raylite import dbapi


class RayliteBackend(SQLiteBackend):  # type: ignore[misc]  # yoyo has no types
    """The SQLite backend of yoyo-migrations, on `raylite.dbapi`."""

    driver_module = "raylite.dbapi"

    # Without the converters of Python's own driver

    def __enter__(self) -> Any:
        return DatabaseBackend.__enter__(self)

    def __exit__(self, *raised: Any) -> None:
        DatabaseBackend.__exit__(self, *raised)

    def connect(self, dburi: Any) -> dbapi.Connection:
        """Open a connection on which yoyo itself begins and ends transactions."""
        return dbapi.connect(dburi.database or dburi.hostname, isolation_level=None)
