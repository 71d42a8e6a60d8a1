"""SQLite databases on a Ray cluster, with quorum durability, read replicas and consistent sessions."""

from importlib import import_module
from typing import TYPE_CHECKING, Final

from raylite import errors
from raylite.errors import (
    BookmarkError,
    Cancelled,
    ChangeCursorError,
    ConstraintError,
    Corrupt,
    CursorLost,
    DatabaseExists,
    DatabaseNotFound,
    DrainIncomplete,
    Error,
    ForeignDirectory,
    FunctionError,
    Interrupted,
    Invalid,
    InvalidName,
    KeyForgotten,
    LimitExceeded,
    MissingExtra,
    NoQuorum,
    NoReply,
    NotAllowed,
    NotChanged,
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
    UndoConflict,
    Unreachable,
    UnsupportedVersion,
)
from raylite.policies import routing as _routing  # noqa: F401 - programs write `raylite.policies.routing.NAME`
from raylite.protocol.versions import RELEASE
from raylite.router import exit_order as _exit_order  # noqa: F401 - it takes its place in `atexit` now

if TYPE_CHECKING:
    from raylite.client.catalogue import (
        create_database,
        delete_database,
        list_databases,
        list_deleted_databases,
        rename_database,
        undelete_database,
    )
    from raylite.client.connecting import connect, connect_async
    from raylite.client.database import AsyncDatabase
    from raylite.client.execution.cursors import AsyncRowStream, RowStream
    from raylite.client.execution.records import Record
    from raylite.client.execution.results import Meta, Result, Timings
    from raylite.client.features.feed.reader import Change
    from raylite.client.features.feed.settings import FeedInfo
    from raylite.client.features.feed.snapshot import AsyncSnapshot, Snapshot
    from raylite.client.features.feed.streams import AsyncChanges, Changes
    from raylite.client.features.live.queries import AsyncLiveQuery, LiveQuery, LiveResult
    from raylite.client.in_process import local
    from raylite.client.lifecycle import init, shutdown
    from raylite.client.sessions import AsyncSession, AsyncTransaction
    from raylite.client.statements import AsyncPast, AsyncStatement
    from raylite.client.sync import Database, Past, Session, Statement, Transaction
    from raylite.client.system.draining import drain_node, undrain_node
    from raylite.client.system.held_nodes import held_nodes
    from raylite.client.system.region_options import region_options
    from raylite.client.system.routing_policy import set_routing_policy
    from raylite.client.tokens import create_token, list_tokens, revoke_token
    from raylite.client.usage import usage
    from raylite.files.tables.options import Loaded
    from raylite.files.transfers import Exported, ImportedFile, Step
    from raylite.integrations.ray_data.query_all import query_all
    from raylite.integrations.ray_data.read_sql import read_sql
    from raylite.integrations.ray_data.write_dataset import write_dataset
    from raylite.policies.placement.node_report import HeldNode, NodeReport
    from raylite.protocol.catalogue import DatabaseInfo
    from raylite.protocol.config import Config
    from raylite.protocol.database_limits import DatabaseLimits
    from raylite.protocol.features.erasure import DeletedDatabaseInfo, Erasure
    from raylite.protocol.features.undo import (
        Commit,
        Difference,
        RowDifference,
        SchemaDifference,
        TableDifference,
        Undone,
    )
    from raylite.protocol.features.usage import StatementUsage, Usage, UsageCounts, UsageHour
    from raylite.protocol.features.vectors import VectorIndex
    from raylite.protocol.status import DrainStatus, Restored, Survival, TimeSpan, Verified
    from raylite.protocol.tokens import NewToken, TokenInfo

# These names are imported on first use, so that `import raylite` and `raylite --help` do not pay for importing Ray.
_LAZY: Final = {
    "protocol.config": ("Config",),
    "protocol.database_limits": ("DatabaseLimits",),
    "policies.placement.node_report": ("HeldNode", "NodeReport"),
    "protocol.status": ("DrainStatus", "Restored", "Survival", "TimeSpan", "Verified"),
    "protocol.features.erasure": ("DeletedDatabaseInfo", "Erasure"),
    "protocol.features.undo": (
        "Commit",
        "Difference",
        "RowDifference",
        "SchemaDifference",
        "TableDifference",
        "Undone",
    ),
    "protocol.features.vectors": ("VectorIndex",),
    "client.catalogue": (
        "create_database",
        "delete_database",
        "list_databases",
        "list_deleted_databases",
        "rename_database",
        "undelete_database",
    ),
    "client.connecting": ("connect", "connect_async"),
    "client.in_process": ("local",),
    "client.lifecycle": ("init", "shutdown"),
    "client.execution.cursors": ("AsyncRowStream", "RowStream"),
    "client.database": ("AsyncDatabase",),
    "protocol.catalogue": ("DatabaseInfo",),
    "client.system.draining": ("drain_node", "undrain_node"),
    "client.system.held_nodes": ("held_nodes",),
    "client.system.region_options": ("region_options",),
    "client.system.routing_policy": ("set_routing_policy",),
    "client.features.live.queries": ("AsyncLiveQuery", "LiveQuery", "LiveResult"),
    "client.features.feed.settings": ("FeedInfo",),
    "client.features.feed.reader": ("Change",),
    "client.features.feed.snapshot": ("AsyncSnapshot", "Snapshot"),
    "client.features.feed.streams": ("AsyncChanges", "Changes"),
    "client.tokens": ("create_token", "list_tokens", "revoke_token"),
    "protocol.tokens": ("NewToken", "TokenInfo"),
    "client.usage": ("usage",),
    "protocol.features.usage": ("StatementUsage", "Usage", "UsageCounts", "UsageHour"),
    "client.execution.records": ("Record",),
    "client.execution.results": ("Meta", "Result", "Timings"),
    "client.sessions": ("AsyncSession", "AsyncTransaction"),
    "client.statements": ("AsyncPast", "AsyncStatement"),
    "client.sync": ("Database", "Past", "Session", "Statement", "Transaction"),
    "integrations.ray_data.query_all": ("query_all",),
    "integrations.ray_data.read_sql": ("read_sql",),
    "integrations.ray_data.write_dataset": ("write_dataset",),
    "files.tables.options": ("Loaded",),
    "files.transfers": ("Exported", "ImportedFile", "Step"),
}

__version__ = RELEASE

__all__ = [
    "AsyncChanges",
    "AsyncDatabase",
    "AsyncLiveQuery",
    "AsyncPast",
    "AsyncRowStream",
    "AsyncSession",
    "AsyncSnapshot",
    "AsyncStatement",
    "AsyncTransaction",
    "BookmarkError",
    "Cancelled",
    "Change",
    "ChangeCursorError",
    "Changes",
    "Commit",
    "Config",
    "ConstraintError",
    "Corrupt",
    "CursorLost",
    "Database",
    "DatabaseExists",
    "DatabaseInfo",
    "DatabaseLimits",
    "DatabaseNotFound",
    "DeletedDatabaseInfo",
    "Difference",
    "DrainIncomplete",
    "DrainStatus",
    "Erasure",
    "Error",
    "Exported",
    "FeedInfo",
    "ForeignDirectory",
    "FunctionError",
    "HeldNode",
    "ImportedFile",
    "Interrupted",
    "Invalid",
    "InvalidName",
    "KeyForgotten",
    "LimitExceeded",
    "LiveQuery",
    "LiveResult",
    "Loaded",
    "Meta",
    "MissingExtra",
    "NewToken",
    "NoQuorum",
    "NoReply",
    "NodeReport",
    "NotAllowed",
    "NotChanged",
    "NotPrimary",
    "OutcomeNotKept",
    "OutcomeUnknown",
    "Overloaded",
    "ParameterError",
    "PartlyApplied",
    "Past",
    "QueryNotFound",
    "Record",
    "Restored",
    "Result",
    "RowDifference",
    "RowStream",
    "SchemaDifference",
    "Session",
    "Snapshot",
    "Statement",
    "StatementError",
    "StatementUsage",
    "Step",
    "StorageFailed",
    "StorageFull",
    "Survival",
    "TableDifference",
    "TimeSpan",
    "Timings",
    "TokenInfo",
    "Transaction",
    "TransactionLost",
    "Unauthorized",
    "Unavailable",
    "UndoConflict",
    "Undone",
    "Unreachable",
    "UnsupportedVersion",
    "Usage",
    "UsageCounts",
    "UsageHour",
    "VectorIndex",
    "Verified",
    "connect",
    "connect_async",
    "create_database",
    "create_token",
    "delete_database",
    "drain_node",
    "errors",
    "held_nodes",
    "init",
    "list_databases",
    "list_deleted_databases",
    "list_tokens",
    "local",
    "query_all",
    "read_sql",
    "region_options",
    "rename_database",
    "revoke_token",
    "set_routing_policy",
    "shutdown",
    "undelete_database",
    "undrain_node",
    "usage",
    "write_dataset",
]

if not TYPE_CHECKING:  # a type checker would accept every misspelled name

    def __getattr__(name: str) -> object:
        for module, names in _LAZY.items():
            if name in names:
                value = globals()[name] = getattr(import_module(f"raylite.{module}"), name)
                return value
        raise AttributeError(f"module 'raylite' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
