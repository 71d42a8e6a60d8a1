"""PEP 249: `raylite.dbapi.connect("shop")` (docs/python.md)."""

from typing import Final

import apsw

from raylite.router.dbapi.connection import LEGACY_TRANSACTION_CONTROL, Connection, Seen, connect
from raylite.router.dbapi.cursor import Cursor, Row
from raylite.router.dbapi.errors import (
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
from raylite.router.dbapi.types import (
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
from raylite.router.dbapi.uncommitted import UncommittedWritesWarning

apilevel: Final = "2.0"
threadsafety: Final = 2
"""Threads may share connections, whose statements then run one after the other, but not cursors."""
paramstyle: Final = "qmark"

sqlite_version: Final = apsw.sqlite_lib_version()
sqlite_version_info: Final = tuple(int(part) for part in sqlite_version.split("."))
"""Of the SQLite in this process; that of the database is `SELECT sqlite_version()`."""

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
