"""SQLite databases on a Ray cluster, with quorum durability, read replicas and consistent sessions."""

from importlib import import_module
from typing import TYPE_CHECKING, Final

from raylite import _moved, errors  # noqa: F401 - importing `_moved` lets older pickles load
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
from raylite.policies import routing as _routing  # noqa: F401 - programs write `raylite.policies.routing.NAME`
from raylite.policies.versions import RELEASE
from raylite.router.execution import exit_order as _exit_order  # noqa: F401 - it takes its place in `atexit` now

if TYPE_CHECKING:
    from raylite.policies.config import Config
    from raylite.policies.database_limits import DatabaseLimits
    from raylite.policies.features.vectors import VectorIndex
    from raylite.policies.placement.node_report import HeldNode, NodeReport
    from raylite.policies.status import DrainStatus, Restored, Survival, TimeSpan, Verified
    from raylite.router.admin.draining import drain_node, undrain_node
    from raylite.router.admin.held_nodes import held_nodes
    from raylite.router.admin.routing_policy import set_routing_policy
    from raylite.router.client.api import (
        connect,
        connect_async,
        delete_database,
        init,
        list_databases,
        local,
        shutdown,
    )
    from raylite.router.client.database import AsyncDatabase, DatabaseInfo
    from raylite.router.client.sessions import AsyncSession, AsyncTransaction
    from raylite.router.client.statements import AsyncPast, AsyncStatement
    from raylite.router.client.sync import Database, Past, Session, Statement, Transaction
    from raylite.router.client.usage import usage
    from raylite.router.execution.cursors import AsyncRowStream, RowStream
    from raylite.router.execution.records import Record
    from raylite.router.execution.results import Meta, Result, Timings
    from raylite.router.features.feed.reader import Change
    from raylite.router.features.feed.settings import FeedInfo
    from raylite.router.features.feed.snapshot import AsyncSnapshot, Snapshot
    from raylite.router.features.feed.streams import AsyncChanges, Changes
    from raylite.router.features.files.tables.options import Loaded
    from raylite.router.features.files.transfer.common import Exported, ImportedFile, Step
    from raylite.router.features.live.queries import AsyncLiveQuery, LiveQuery, LiveResult
    from raylite.router.features.usage.report import StatementUsage, Usage, UsageCounts, UsageHour
    from raylite.router.ray_data.query_all import query_all
    from raylite.router.ray_data.read_sql import read_sql
    from raylite.router.ray_data.write_dataset import write_dataset

# These names are imported on first use, so that `import raylite` and `raylite --help` do not pay for importing Ray.
_LAZY: Final = {
    "policies.config": ("Config",),
    "policies.database_limits": ("DatabaseLimits",),
    "policies.placement.node_report": ("HeldNode", "NodeReport"),
    "policies.status": ("DrainStatus", "Restored", "Survival", "TimeSpan", "Verified"),
    "policies.features.vectors": ("VectorIndex",),
    "router.client.api": (
        "connect",
        "connect_async",
        "delete_database",
        "init",
        "list_databases",
        "local",
        "shutdown",
    ),
    "router.execution.cursors": ("AsyncRowStream", "RowStream"),
    "router.client.database": ("AsyncDatabase", "DatabaseInfo"),
    "router.admin.draining": ("drain_node", "undrain_node"),
    "router.admin.held_nodes": ("held_nodes",),
    "router.admin.routing_policy": ("set_routing_policy",),
    "router.features.live.queries": ("AsyncLiveQuery", "LiveQuery", "LiveResult"),
    "router.features.feed.settings": ("FeedInfo",),
    "router.features.feed.reader": ("Change",),
    "router.features.feed.snapshot": ("AsyncSnapshot", "Snapshot"),
    "router.features.feed.streams": ("AsyncChanges", "Changes"),
    "router.client.usage": ("usage",),
    "router.features.usage.report": ("StatementUsage", "Usage", "UsageCounts", "UsageHour"),
    "router.execution.records": ("Record",),
    "router.execution.results": ("Meta", "Result", "Timings"),
    "router.client.sessions": ("AsyncSession", "AsyncTransaction"),
    "router.client.statements": ("AsyncPast", "AsyncStatement"),
    "router.client.sync": ("Database", "Past", "Session", "Statement", "Transaction"),
    "router.ray_data.query_all": ("query_all",),
    "router.ray_data.read_sql": ("read_sql",),
    "router.ray_data.write_dataset": ("write_dataset",),
    "router.features.files.tables.options": ("Loaded",),
    "router.features.files.transfer.common": ("Exported", "ImportedFile", "Step"),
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
    "Config",
    "ConstraintError",
    "Corrupt",
    "CursorLost",
    "Database",
    "DatabaseExists",
    "DatabaseInfo",
    "DatabaseLimits",
    "DatabaseNotFound",
    "DrainIncomplete",
    "DrainStatus",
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
    "NoQuorum",
    "NoReply",
    "NodeReport",
    "NotAllowed",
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
    "RowStream",
    "Session",
    "Snapshot",
    "Statement",
    "StatementError",
    "StatementUsage",
    "Step",
    "StorageFailed",
    "StorageFull",
    "Survival",
    "TimeSpan",
    "Timings",
    "Transaction",
    "TransactionLost",
    "Unauthorized",
    "Unavailable",
    "Unreachable",
    "UnsupportedVersion",
    "Usage",
    "UsageCounts",
    "UsageHour",
    "VectorIndex",
    "Verified",
    "connect",
    "connect_async",
    "delete_database",
    "drain_node",
    "errors",
    "held_nodes",
    "init",
    "list_databases",
    "local",
    "query_all",
    "read_sql",
    "set_routing_policy",
    "shutdown",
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
