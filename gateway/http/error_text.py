"""Formats error messages as Cloudflare D1 does.

The format is `<message>[ at offset N]: SQLITE_<PRIMARY>[ (extended: SQLITE_<EXTENDED>)]`. An error that D1 does not
have keeps raylite's message, which says whether a write can have taken effect.
"""

from __future__ import annotations

import re
from typing import Final

import apsw

from raylite.protocol.errors import (
    Error,
    NoQuorum,
    NotAllowed,
    NotPrimary,
    ParameterError,
    StatementError,
    Unreachable,
)
from raylite.protocol.hrana.errors import ErrorDetails, error_category
from raylite.protocol.wording import shorten

NO_STATEMENT_MESSAGE: Final = "No SQL statements detected."
WRONG_PARAMETER_COUNT_MESSAGE: Final = "Wrong number of parameter bindings for SQL query."
STATEMENT_TOO_LONG_MESSAGE: Final = "statement too long: SQLITE_TOOBIG"
VACUUM_NOT_ALLOWED_MESSAGE: Final = "cannot VACUUM from within a transaction: SQLITE_ERROR"
VALUE_TOO_BIG_MESSAGE: Final = "string or blob too big: SQLITE_TOOBIG"
RETRYABLE_ERROR_PREFIX: Final = "Network connection lost."
"""The prefix of a temporary error's message. Cloudflare D1's documentation tells Workers to retry on this text."""

_WRONG_PARAMETER_COUNT_PREFIX: Final = "Incorrect number of bindings"
_ABSOLUTE_PATH_PATTERN: Final = re.compile(r"(?<![^\s'\"(])(?:/[^\s/]+)+/([^\s/]+)")
_DATABASE_FILE_PATH_PATTERN: Final = re.compile(r"(?<=database file) /[^:\n]*/database(?![\w/-])")
"""The path in "the database file PATH". Every database's file is named `database`, so the name tells nothing."""
_TRANSACTION_KEYWORDS: Final = frozenset({"BEGIN", "COMMIT", "ROLLBACK", "SAVEPOINT", "RELEASE"})
_TRANSACTION_NOT_ALLOWED_MESSAGE: Final = (
    "To execute a transaction, please use the state.storage.transaction() or state.storage.transactionSync() APIs "
    "instead of the SQL BEGIN TRANSACTION or SAVEPOINT statements. The JavaScript API is safer because it will "
    "automatically roll back on exceptions, and because it interacts correctly with Durable Objects' automatic atomic "
    "write coalescing."
)


class InvalidQueryRequest(Exception):
    """A request that breaks Cloudflare D1's rules, rejected before any statement runs. The client gets the message."""


def query_error_text(error: Error) -> str:
    """Return the error message for a failed query. A forbidden statement gets Cloudflare D1's message for it."""
    if isinstance(error, NotAllowed):
        return (
            _TRANSACTION_NOT_ALLOWED_MESSAGE
            if error.what.split()[0] in _TRANSACTION_KEYWORDS
            else "not authorized: SQLITE_AUTH"
        )
    if isinstance(error, NoQuorum | NotPrimary | Unreachable):  # temporary, and nothing was applied
        return f"{RETRYABLE_ERROR_PREFIX} {error_text(error)}"
    return error_text(error)


def error_text(error: Error) -> str:
    """Return the message that an HTTP client receives for a raylite error."""
    match error:
        case StatementError():
            return _sqlite_error_text(error)
        case ParameterError() if error.message.startswith(_WRONG_PARAMETER_COUNT_PREFIX):
            return WRONG_PARAMETER_COUNT_MESSAGE
        case _:
            return strip_directories_from_paths(str(error))


def error_details(error: Error, bookmark: str = "") -> ErrorDetails:
    """Return an error in the form from which raylite's client rebuilds it, without the server's directories."""

    def clean(text: str) -> str:
        text = text.encode(errors="replace").decode()
        return text if isinstance(error, StatementError) else strip_directories_from_paths(text)

    arguments = [clean(one) if isinstance(one, str) else one for one in error.args]
    return ErrorDetails(
        type(error).__name__, arguments, error_category(error), clean(error.summary), bookmark
    )


def strip_directories_from_paths(text: str) -> str:
    """Reduce each absolute path in a message to its file name, to hide server directories from clients."""
    return _ABSOLUTE_PATH_PATTERN.sub(r"\1", _DATABASE_FILE_PATH_PATTERN.sub("", shorten(text)))


def _sqlite_error_text(error: StatementError) -> str:
    at = f" at offset {error.offset}" if error.offset >= 0 else ""
    primary = apsw.mapping_result_codes.get(error.code & 0xFF, "SQLITE_ERROR")
    text = f"{error.message}{at}: {primary}"
    extended = apsw.mapping_extended_result_codes.get(error.code)
    return text if extended is None else f"{text} (extended: {extended})"
