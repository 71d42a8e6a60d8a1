"""SQLite databases on a Ray cluster, with quorum durability, read replicas and consistent sessions."""

from raylite import errors
from raylite.errors import (
    BookmarkError,
    Cancelled,
    ConstraintError,
    Corrupt,
    DatabaseExists,
    DatabaseNotFound,
    Error,
    ForeignDirectory,
    Interrupted,
    Invalid,
    InvalidName,
    KeyForgotten,
    LimitExceeded,
    NoQuorum,
    NoReply,
    NotAllowed,
    NotPrimary,
    OutcomeNotKept,
    OutcomeUnknown,
    Overloaded,
    ParameterError,
    PartlyApplied,
    QueryNotFound,
    StatementError,
    StorageFailed,
    StorageFull,
    TransactionLost,
    Unauthorized,
    Unavailable,
    Unreachable,
    UnsupportedVersion,
)
from raylite.policies.config import Config
from raylite.policies.status import Restored, TimeSpan, Verified
from raylite.policies.versions import RELEASE
from raylite.router.client.api import connect, connect_async, init, local, set_routing_policy, shutdown
from raylite.router.client.database import AsyncDatabase, DatabaseInfo
from raylite.router.client.results import Meta, Result, Timings
from raylite.router.client.sessions import AsyncSession, AsyncTransaction
from raylite.router.client.statements import AsyncPast, AsyncStatement
from raylite.router.client.sync import Database, Past, Session, Statement, Transaction
from raylite.router.ray_data.query_all import query_all
from raylite.router.ray_data.read_sql import read_sql
from raylite.router.transfer.moving import Exported, ImportedFile, Step

__version__ = RELEASE

__all__ = [
    "AsyncDatabase",
    "AsyncPast",
    "AsyncSession",
    "AsyncStatement",
    "AsyncTransaction",
    "BookmarkError",
    "Cancelled",
    "Config",
    "ConstraintError",
    "Corrupt",
    "Database",
    "DatabaseExists",
    "DatabaseInfo",
    "DatabaseNotFound",
    "Error",
    "Exported",
    "ForeignDirectory",
    "ImportedFile",
    "Interrupted",
    "Invalid",
    "InvalidName",
    "KeyForgotten",
    "LimitExceeded",
    "Meta",
    "NoQuorum",
    "NoReply",
    "NotAllowed",
    "NotPrimary",
    "OutcomeNotKept",
    "OutcomeUnknown",
    "Overloaded",
    "ParameterError",
    "PartlyApplied",
    "Past",
    "QueryNotFound",
    "Restored",
    "Result",
    "Session",
    "Statement",
    "StatementError",
    "Step",
    "StorageFailed",
    "StorageFull",
    "TimeSpan",
    "Timings",
    "Transaction",
    "TransactionLost",
    "Unauthorized",
    "Unavailable",
    "Unreachable",
    "UnsupportedVersion",
    "Verified",
    "connect",
    "connect_async",
    "errors",
    "init",
    "local",
    "query_all",
    "read_sql",
    "set_routing_policy",
    "shutdown",
]
