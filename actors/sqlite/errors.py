"""Translate SQLite and APSW exceptions into `raylite.protocol.errors`."""

from __future__ import annotations

import array
import errno
import os
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.connection import heap_limit_bytes
from raylite.protocol import limits
from raylite.protocol.errors import (
    ConstraintError,
    Corrupt,
    Error,
    LimitExceeded,
    ParameterError,
    StatementError,
    StorageFull,
    Unreachable,
)
from raylite.protocol.unreadable import Unreadable
from raylite.protocol.wording import shorten
from raylite.runtime.platform.transfer_files import NO_SPACE_ERRNOS

_DATABASE_CORRUPTION_ERRORS: Final = (apsw.CorruptError, apsw.NotADBError)
_DISK_READ_ERROR_CODES: Final = frozenset(
    (
        apsw.SQLITE_IOERR_READ,
        apsw.SQLITE_IOERR_SHORT_READ,
        apsw.SQLITE_IOERR_CORRUPTFS,
        apsw.SQLITE_IOERR_DATA,
    )
)
_ERRNOS_REPORTED_AS_CORRUPTION: Final = frozenset((errno.EIO, errno.ENXIO, errno.ERANGE))
_DISK_ERRORS: Final = (apsw.FullError, apsw.IOError)
_BUSY_ERRORS: Final = (apsw.BusyError, apsw.LockedError, apsw.ProtocolError, apsw.CantOpenError)
_MEMORY_LIMIT_ERROR_TEXT: Final = "the memory that the statement needs"

QUERY_ERRORS: Final = (apsw.Error, Error, UnicodeDecodeError, MemoryError)
"""The exceptions that a query's SQL, its values or the disk can cause. Any other exception is a bug in raylite."""


def translate_error(error: Exception, path: str) -> Error:
    """Return the raylite error for one of the `QUERY_ERRORS` exceptions. `path` is the database file."""
    match error:
        case Error():
            return error
        case UnicodeDecodeError():
            return StatementError(
                "the result contains text that is not valid UTF-8; select the value with CAST(... AS BLOB)"
            )
        case apsw.BindingsError():
            return ParameterError(str(error).partition("Current offset")[0].rstrip(" .!").replace("  ", " "))
        case apsw.Error():
            return _translate_sqlite_error(error, path)
        case _:
            return out_of_memory_error(heap_limit_bytes())


def _translate_sqlite_error(error: apsw.Error, path: str) -> Error:
    message = shorten(str(error))
    code = sqlite_extended_result_code(error)
    if isinstance(error, apsw.ConstraintError):
        return ConstraintError(message, code, -1)
    if code == apsw.SQLITE_CORRUPT_VTAB:  # an FTS5 table's content was changed without its index
        message += ". A virtual table's index does not match its content, so rebuild the index"
        return StatementError(message, code, error_offset(error))
    if code in _DISK_READ_ERROR_CODES:
        return Unreadable("the database file", path, message)
    if isinstance(error, _DATABASE_CORRUPTION_ERRORS):
        return Corrupt("the database file", path, message)
    if isinstance(error, apsw.NoMemError):
        return out_of_memory_error(heap_limit_bytes())
    if isinstance(error, _DISK_ERRORS):
        return StorageFull(f"the database file {path}", f"{message} (SQLite error code {code})")
    if isinstance(error, _BUSY_ERRORS):
        return Unreachable(f"SQLite cannot access {path}", message)
    if isinstance(error, apsw.TooBigError):
        message += (
            f": the limits are {limits.SQL_BYTES:,} bytes per SQL statement, {limits.ROW_BYTES:,} per row and "
            f"{limits.VALUE_BYTES:,} per value, or less per value in a result with many columns"
        )
    return StatementError(message, code, error_offset(error))


def disk_failure_error(error: apsw.IOError, number: int, path: str) -> Unreachable | None:
    """Return the error for a write that failed although there is space. Clients retry it, since the primary moves."""
    if (
        not number
        or number in NO_SPACE_ERRNOS
        or sqlite_extended_result_code(error) in _DISK_READ_ERROR_CODES
    ):
        return None
    return Unreachable(f"the disk of {path} cannot be written", os.strerror(number))


def hidden_read_error(connection: Connection, path: str) -> Unreadable | None:
    """Return the failed read of the database file behind a `CorruptError`, or None if there was none.

    Within a statement, SQLite reports EIO as SQLITE_CORRUPT. Only the file's own record has the errno.
    """
    number = array.array("i", [0])  # a C int, whose address SQLite writes to
    connection.file_control("main", apsw.SQLITE_FCNTL_LAST_ERRNO, number.buffer_info()[0])
    if number[0] not in _ERRNOS_REPORTED_AS_CORRUPTION:
        return None
    return Unreadable("the database file", path, os.strerror(number[0]))


def sqlite_extended_result_code(error: apsw.Error) -> int:
    """Return SQLite's extended result code, or SQLITE_ERROR for an error that APSW raised itself."""
    code: int = getattr(error, "extendedresult", apsw.SQLITE_ERROR)
    return code


def error_offset(error: apsw.Error) -> int:
    """Return the error's byte offset in the statement, or -1 if SQLite reports none."""
    offset: int = getattr(error, "error_offset", -1)
    return offset


def out_of_memory_error(limit_bytes: int) -> LimitExceeded:
    """Return the error for a statement that ran out of memory.

    Clients do not retry it, because the statement needs as much memory on any other node.
    """
    advice = "Process fewer or smaller rows in each statement."
    return LimitExceeded(_MEMORY_LIMIT_ERROR_TEXT, limit_bytes, limit_bytes, "bytes or more", advice)


def is_out_of_memory(error: Error | None) -> bool:
    """Return whether the error says that a statement ran out of memory."""
    return isinstance(error, LimitExceeded) and error.what == _MEMORY_LIMIT_ERROR_TEXT
