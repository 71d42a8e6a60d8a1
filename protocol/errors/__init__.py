"""Every error that raylite raises. Programs import them from `raylite.errors`.

Errors cross processes, so all their fields are positional and they pickle. `encode` and `decode` carry them over
connections that do not use pickle.
"""

from __future__ import annotations

from raylite.protocol.errors.base import Error, decode, encode
from raylite.protocol.errors.extras import MissingExtra
from raylite.protocol.errors.invalid import (
    BookmarkError,
    Cancelled,
    ChangeCursorError,
    ConstraintError,
    DatabaseExists,
    DatabaseNotFound,
    ForeignDirectory,
    FunctionError,
    Invalid,
    InvalidName,
    LimitExceeded,
    NotAllowed,
    ParameterError,
    QueryNotFound,
    StatementError,
    UndoConflict,
    UnsupportedVersion,
)
from raylite.protocol.errors.outcome import (
    Corrupt,
    NoReply,
    OutcomeNotKept,
    OutcomeUnknown,
    PartlyApplied,
    StorageFailed,
)
from raylite.protocol.errors.unavailable import (
    CursorLost,
    DrainIncomplete,
    Interrupted,
    KeyForgotten,
    NoQuorum,
    NotChanged,
    NotPrimary,
    Overloaded,
    StorageFull,
    TransactionLost,
    Unauthorized,
    Unavailable,
    Unreachable,
)

__all__ = [
    "BookmarkError",
    "Cancelled",
    "ChangeCursorError",
    "ConstraintError",
    "Corrupt",
    "CursorLost",
    "DatabaseExists",
    "DatabaseNotFound",
    "DrainIncomplete",
    "Error",
    "ForeignDirectory",
    "FunctionError",
    "Interrupted",
    "Invalid",
    "InvalidName",
    "KeyForgotten",
    "LimitExceeded",
    "MissingExtra",
    "NoQuorum",
    "NoReply",
    "NotAllowed",
    "NotChanged",
    "NotPrimary",
    "OutcomeNotKept",
    "OutcomeUnknown",
    "Overloaded",
    "ParameterError",
    "PartlyApplied",
    "QueryNotFound",
    "StatementError",
    "StorageFailed",
    "StorageFull",
    "TransactionLost",
    "Unauthorized",
    "Unavailable",
    "UndoConflict",
    "Unreachable",
    "UnsupportedVersion",
    "decode",
    "encode",
]
