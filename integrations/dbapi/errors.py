"""The PEP 249 error classes, which inherit from those of `sqlite3`, and the translation of raylite's errors to them.

The original error becomes the `__cause__`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final, NoReturn

import apsw

from raylite.protocol import errors as own
from raylite.router.query.ports import CLOSED_HANDLE_ERROR_ARGS


class Warning(sqlite3.Warning):
    """The warning class that PEP 249 requires. raylite never raises this class."""


class Error(sqlite3.Error):
    """The base class of all DB-API errors. Each PEP 249 error class also inherits from its namesake in `sqlite3`.

    If the error was caused by a `raylite.Error`, `__cause__` holds the original error.

    Attributes:
        message: The error message.
        sqlite_errorcode: SQLite's extended result code, or 0 if the error has no code.
        sqlite_errorname: The name of the result code, such as `SQLITE_CONSTRAINT_UNIQUE`, or `""`.
        may_have_applied: True if the failed call can have changed the database. Do not retry such a call blindly.
    """

    def __init__(self, message: str, sqlite_errorcode: int = 0, may_have_applied: bool = False) -> None:
        super().__init__(message)  # as in `sqlite3`; Django builds its own error from `args`
        self.message = message
        self.sqlite_errorcode = sqlite_errorcode
        self.may_have_applied = may_have_applied
        names = {**apsw.mapping_result_codes, **apsw.mapping_extended_result_codes}
        self.sqlite_errorname = str(names.get(sqlite_errorcode, "")) if sqlite_errorcode else ""

    def __str__(self) -> str:
        return self.message


class InterfaceError(Error, sqlite3.InterfaceError):
    """The class that PEP 249 requires for errors in the driver itself. raylite never raises this class."""


class DatabaseError(Error, sqlite3.DatabaseError):
    """The base class of the errors that statements, commits and connection attempts raise."""


class DataError(DatabaseError, sqlite3.DataError):
    """A value, statement or result exceeded a size limit, or a statement exceeded its time limit."""


class OperationalError(DatabaseError, sqlite3.OperationalError):
    """SQLite rejected a statement, the database is missing or unavailable, or raylite rolled back the transaction.

    As in `sqlite3`, the message starts with "database is locked" if a write timed out waiting for another transaction.
    After some of these errors a write may have taken effect, so check `may_have_applied` before you retry.
    """


class IntegrityError(DatabaseError, sqlite3.IntegrityError):
    """A write violated a constraint, or a value has the wrong type for a rowid or a `STRICT` column."""


class InternalError(DatabaseError, sqlite3.InternalError):
    """raylite detected corrupt data and did not use it."""


class ProgrammingError(DatabaseError, sqlite3.ProgrammingError):
    """A parameter, name or bookmark is invalid, or the program used a closed connection or cursor."""


class NotSupportedError(DatabaseError, sqlite3.NotSupportedError):
    """raylite does not support the operation, such as `ATTACH` or a user-defined SQL function."""


class OutcomeUnknown(OperationalError):
    """A write may or may not have been committed.

    Before you retry the write, run a query on the same connection to check whether the write took effect.
    """


def needs_new_connection(error: BaseException) -> bool:
    """Return whether an error requires a new connection.

    A new connection is needed if the process has disconnected from raylite, the database was deleted or recreated, or
    data that the connection has seen was lost.
    """
    cause = error.__cause__
    left = isinstance(cause, own.NotAllowed) and cause.args == CLOSED_HANDLE_ERROR_ARGS
    return left or isinstance(cause, own.BookmarkError | own.DatabaseNotFound)


_DBAPI_ERROR_CLASSES: Final[tuple[tuple[type[own.Error], type[Error]], ...]] = (
    (own.OutcomeUnknown, OutcomeUnknown),
    (own.ConstraintError, IntegrityError),
    (own.StatementError, OperationalError),
    (own.NotAllowed, NotSupportedError),
    (own.LimitExceeded, DataError),
    (own.DatabaseNotFound, OperationalError),
    (own.Invalid, ProgrammingError),
    (own.Corrupt, InternalError),
)
"""The DB-API class for each raylite error class. The first match wins, and the default is `OperationalError`."""

_SQLITE_TOOBIG = 18
_SQLITE_MISMATCH = 20
_ERROR_CLASS_BY_SQLITE_CODE: Final[dict[int, type[Error]]] = {
    _SQLITE_TOOBIG: DataError,
    _SQLITE_MISMATCH: IntegrityError,
}
"""SQLite's primary result codes for which sqlite3 has a class of its own (https://sqlite.org/rescode.html)."""


def to_dbapi_error(error: own.Error) -> Error:
    """Return the DB-API error that corresponds to a raylite error."""
    if isinstance(error, own.Overloaded):  # programs for SQLite look for this text, and try again
        return OperationalError(f"database is locked: {error}", sqlite3.SQLITE_BUSY)
    code = error.code if isinstance(error, own.StatementError) else 0
    known = getattr(own, error.kind, own.Error) if isinstance(error, own.PartlyApplied) else type(error)
    kind = next(
        (kind for theirs, kind in _DBAPI_ERROR_CLASSES if issubclass(known, theirs)), OperationalError
    )
    if kind is OperationalError:
        kind = _ERROR_CLASS_BY_SQLITE_CODE.get(code & 0xFF, kind)
    # Programs take the column's name out of this text.
    text = error.message if isinstance(error, own.ConstraintError) else str(error)
    return kind(text, code, error.may_have_applied)


def partly_committed_script_error(error: Error) -> Error:
    """Return the error for a script that failed after some of its statements were committed."""
    cause = error.__cause__.summary if isinstance(error.__cause__, own.Error) else error.message
    partly = own.PartlyApplied(type(error).__name__, cause, "The script's earlier commits remain in effect.")
    # Programs parse these messages.
    text = error.message if isinstance(error, IntegrityError) else str(partly)
    return type(error)(text, error.sqlite_errorcode, may_have_applied=True)


def raise_as_dbapi_error(error: own.Error) -> NoReturn:
    """Raise the DB-API error that corresponds to a raylite error."""
    raise to_dbapi_error(error) from error


@contextmanager
def translate_to_dbapi_errors() -> Generator[None]:
    """Translate any raylite error that the block raises to its DB-API error."""
    try:
        yield
    except own.Error as error:
        raise_as_dbapi_error(error)
