"""A DB-API 2.0 (PEP 249) driver for raylite that follows Python's `sqlite3` module (docs/guides/python-tools.md)."""

from typing import Final

import apsw

from raylite.integrations.dbapi.connecting import connect
from raylite.integrations.dbapi.connection import LEGACY_TRANSACTION_CONTROL, Connection, Cursor
from raylite.integrations.dbapi.errors import (
    DatabaseError,
    DataError,
    Error,
    IntegrityError,
    InterfaceError,
    InternalError,
    NotSupportedError,
    OperationalError,
    OutcomeUnknown,
    ProgrammingError,
    Warning,
)
from raylite.integrations.dbapi.row import Row
from raylite.integrations.dbapi.seen import Seen
from raylite.integrations.dbapi.types import (
    BINARY,
    DATETIME,
    NUMBER,
    ROWID,
    STRING,
    Binary,
    Date,
    DateFromTicks,
    Time,
    TimeFromTicks,
    Timestamp,
    TimestampFromTicks,
)
from raylite.integrations.dbapi.uncommitted import UncommittedWritesWarning

apilevel: Final = "2.0"
"""The supported version of the DB-API."""
threadsafety: Final = 2
"""The PEP 249 thread safety level: threads may share the module and connections, but not cursors."""
paramstyle: Final = "qmark"
"""The placeholder style, `?`. Named placeholders such as `:name` also work."""

sqlite_version: Final = apsw.sqlite_lib_version()
"""The version of the client's SQLite library. Run `SELECT sqlite_version()` for the version that serves a database."""
sqlite_version_info: Final = tuple(int(part) for part in sqlite_version.split("."))
"""The version of the client's SQLite library, as a tuple of integers."""

__all__ = [
    "BINARY",
    "DATETIME",
    "LEGACY_TRANSACTION_CONTROL",
    "NUMBER",
    "ROWID",
    "STRING",
    "Binary",
    "Connection",
    "Cursor",
    "DataError",
    "DatabaseError",
    "Date",
    "DateFromTicks",
    "Error",
    "IntegrityError",
    "InterfaceError",
    "InternalError",
    "NotSupportedError",
    "OperationalError",
    "OutcomeUnknown",
    "ProgrammingError",
    "Row",
    "Seen",
    "Time",
    "TimeFromTicks",
    "Timestamp",
    "TimestampFromTicks",
    "UncommittedWritesWarning",
    "Warning",
    "apilevel",
    "connect",
    "paramstyle",
    "sqlite_version",
    "sqlite_version_info",
    "threadsafety",
]
