"""raylite: SQLite databases on a Ray cluster, with quorum durability, read replicas and consistent sessions."""

from raylite.policies.errors import Error, OutcomeUnknown, TransactionLost
from raylite.policies.status import Restored, TimeSpan, Verified
from raylite.policies.versions import RELEASE
from raylite.router.client.api import connect, connect_async, init, local, set_routing_policy, shutdown
from raylite.router.client.database import AsyncDatabase, DatabaseInfo
from raylite.router.client.sessions import AsyncSession, AsyncTransaction
from raylite.router.client.statements import AsyncPast, AsyncStatement, Meta, Result, Timings
from raylite.router.client.sync import Database, Past, Session, Statement, Transaction
from raylite.router.ray_data.read_sql import read_sql
from raylite.router.transfer.moving import Exported, ImportedFile, Step

__version__ = RELEASE

__all__ = [
    "AsyncDatabase",
    "AsyncPast",
    "AsyncSession",
    "AsyncStatement",
    "AsyncTransaction",
    "Database",
    "DatabaseInfo",
    "Error",
    "Exported",
    "ImportedFile",
    "Meta",
    "OutcomeUnknown",
    "Past",
    "Restored",
    "Result",
    "Session",
    "Statement",
    "Step",
    "TimeSpan",
    "Timings",
    "Transaction",
    "TransactionLost",
    "Verified",
    "connect",
    "connect_async",
    "init",
    "local",
    "read_sql",
    "set_routing_policy",
    "shutdown",
]
