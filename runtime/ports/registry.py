"""The registry's port, and the operations that only raylite itself sends through it.

None of them has an HTTP route. The registry also performs many of the operations in `protocol.operations`.
"""

from __future__ import annotations

from typing import Protocol, TypeVar, cast

from raylite.policies.failover import PrimaryReport
from raylite.policies.placement.location import ANYWHERE, LocationRequest
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, Fork, PageOfDatabaseEntries
from raylite.protocol.database_limits import LimitChanges, VersionedLimits
from raylite.protocol.features.usage import UsageQuery, UsageRows
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.operations import AdminOperation, Effect, Operation
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import RebuiltDatabase, RecoveryReport
from raylite.protocol.standby import ClusterView
from raylite.protocol.status import DrainStatus, FollowerRepairProgress, LocationStatus, SystemOverview
from raylite.protocol.system import REGISTRY_ACTOR_NAME
from raylite.protocol.tokens import Token, TokenChanges, TokenCursor
from raylite.runtime.ports.rpc import ActorMethodCaller
from raylite.runtime.stream.handshake import Endpoint

ResultT = TypeVar("ResultT")


class RegistryPort(Protocol):
    """The registry itself, or a `RegistryClient`."""

    async def perform(self, operation: Operation[ResultT], /) -> ResultT:
        """Perform an operation, and return its result."""


class RegistryClient:
    """Sends operations to the registry actor, without retries."""

    def __init__(self, call: ActorMethodCaller) -> None:
        self._call = call

    async def perform(self, operation: Operation[ResultT], /, seconds: float = 0.0) -> ResultT:
        """Have the registry perform an operation, and return its result.

        Raises:
            Unreachable: No response came within `seconds`, by default the operation's. It may have been performed.
        """
        call = self._call(REGISTRY_ACTOR_NAME, "perform", operation, seconds=seconds or operation.seconds)
        return cast("ResultT", await call)


# The system


class WaitUntilReady(Operation[int], frozen=True):
    """Wait until the catalogue is open, and return the epoch (Raft term) of its primary."""

    effect = Effect.READS


class GetOverview(Operation[SystemOverview], frozen=True):
    """Get the actors that should run, and the number of node failures that the system tolerates."""

    effect = Effect.READS
    seconds = limits.ACTOR_START_TIMEOUT_SECONDS


class PublishRoutingTable(Operation[None], frozen=True):
    """Send the whole routing table to the routing actor, which has none after its restart."""

    effect = Effect.SETS


class GetClusterView(Operation[tuple[ClusterView | None, PrimaryReport]], frozen=True):
    """Get what the standby needs for a takeover, or None while the catalogue is not open, and the registry's health."""

    effect = Effect.READS
    seconds = limits.LIVENESS_CHECK_TIMEOUT_SECONDS


class FinishChanges(Operation[None], frozen=True):
    """Wait briefly for the changes in progress, whose callers would not learn the outcome after a stop."""

    effect = Effect.READS


class GetStorageEndpoints(Operation[tuple[Members, list[tuple[Endpoint, list[str]]]] | None], frozen=True):
    """Get the catalogue's members, and a follower's endpoint and the actors of each watched node.

    The result is None if the registry may know too few of them.
    """

    effect = Effect.READS


class GetKeptGateways(Operation[GatewayOptions | None], frozen=True):
    """Get the options of the gateways that every storage node should run on a port."""

    port: int

    effect = Effect.READS


class KeepGateways(Operation[None], frozen=True):
    """Keep a gateway on a port of every storage node. Without `options`, start no more of them."""

    port: int
    options: GatewayOptions | None

    effect = Effect.SETS


# Finding databases


class LookUp(Operation[DatabaseEntry], frozen=True):
    """Get the entry of the database with this id or name. First finish its creation or recovery, if needed."""

    key: str

    effect = Effect.READS


class FindEntries(Operation[dict[str, DatabaseEntry]], frozen=True):
    """Do as `LookUp` for several keys. Those of unknown or unfinished databases are left out."""

    keys: tuple[str, ...]

    effect = Effect.READS


class FindDatabaseId(Operation[str], frozen=True):
    """Get the id of the database with this id or name, or "". Unlike `LookUp`, this needs none of its followers."""

    key: str

    effect = Effect.READS


class GetLocation(Operation[tuple[DatabaseEntry, LocationStatus]], frozen=True):
    """Get a database's entry as `LookUp` does, what its followers survive, and the progress of its move."""

    key: str

    effect = Effect.READS


class ListEntries(Operation[PageOfDatabaseEntries], frozen=True):
    """List up to `limit` databases by name. See `ListDatabases` for the fields."""

    pattern: str
    after: str
    limit: int
    offset: int = 0
    awake: bool = False

    effect = Effect.READS


class ListEntriesById(Operation[list[DatabaseEntry]], frozen=True):
    """List up to `limit` databases whose ids follow `after`. A rename moves no database to an earlier page."""

    after: str
    limit: int

    effect = Effect.READS


class ListAwakePrimaries(Operation[dict[str, dict[str, str]]], frozen=True):
    """Get the names of the awake databases that have a log, by the process of the primary and then by id."""

    effect = Effect.READS


class LocateProcesses(Operation[list[str]], frozen=True):
    """Get the name of the process that runs each primary or replica."""

    actors: tuple[str, ...]

    effect = Effect.READS


class GetLimits(Operation[VersionedLimits], frozen=True):
    """Get the limits of an awake database, for its restarted primary."""

    database_id: str

    effect = Effect.READS


# The life of a database


class GetOrCreateDatabase(Operation[DatabaseEntry], frozen=True):
    """Get a database's entry. First create the database, or finish its creation, if needed. See `CreateDatabase`."""

    name: str
    location_hint: str = ""
    near: str = ""
    placement: PlacementMode = PlacementMode.AUTO
    where: LocationRequest = ANYWHERE
    limits: LimitChanges | None = None

    effect = Effect.SETS


class RecordFork(Operation[DatabaseEntry], frozen=True):
    """Record a fork that its parent's primary has written, and start it on the node that has its cloned file.

    A repeat finds the fork by its id, even after a rename. The id of a deleted fork is refused.
    """

    name: str
    parent_id: str
    fork_id: str
    origin: Fork
    placement: PlacementMode = PlacementMode.AUTO
    limits: LimitChanges | None = None

    effect = Effect.SETS
    seconds = AdminOperation.seconds


class Wake(Operation[DatabaseEntry], frozen=True):
    """Start a database's primary if the database hibernates, and get its entry. The primary may still be opening.

    Raises:
        DatabaseNotFound: The database does not exist.
        Overloaded: The host actors of its region are full.
        Unreachable: The database is still waiting to start, or it is unknown whether it has started.
    """

    name: str

    effect = Effect.SETS


class StartReplica(Operation[None], frozen=True):
    """Start an active database's replica in a region, if it is one that starts on demand."""

    name: str
    region: str

    effect = Effect.SETS


class HibernateIfIdle(Operation[bool], frozen=True):
    """Hibernate an idle database without waiting for its next report. The result is whether it hibernated."""

    database_id: str

    effect = Effect.ACTS_ONCE


class RecoverDatabase(Operation[RebuiltDatabase], frozen=True):
    """Rebuild a database that has lost its quorum, from cold storage and the longest remaining log.

    `gone` names followers that are permanently lost. Nothing has changed after these errors.

    Raises:
        DatabaseNotFound: The database does not exist.
        NotAllowed: A quorum holds the database, or may hold it.
    """

    name: str
    gone: tuple[str, ...] = ()

    effect = Effect.ACTS_ONCE
    seconds = limits.RECOVERY_TIMEOUT_SECONDS


class ReadRecoveryPoints(Operation[str], frozen=True):
    """Read the unread recovery points of the next few databases by name. The result is the last name, or "" if none."""

    after: str

    effect = Effect.SETS


class GetRecoveryReport(Operation[RecoveryReport], frozen=True):
    """Get the databases that were rebuilt from cold storage, each with the last log entry that was recovered."""

    effect = Effect.READS


# Backups, usage and tokens


class RecordBackup(Operation[None], frozen=True):
    """Record a verified backup of a cold store, which has the writes that are at least `age_seconds` old."""

    jurisdiction: str
    age_seconds: float

    effect = Effect.ACTS_ONCE  # a later attempt would record a later time


class ReadUsage(Operation[list[UsageRows]], frozen=True):
    """Get the rows of queries that all concern the same databases, with what the actors have counted until now."""

    queries: tuple[UsageQuery, ...]

    effect = Effect.READS
    seconds = limits.ACTOR_START_TIMEOUT_SECONDS


class CollectUsage(Operation[None], frozen=True):
    """Store the usage that actors have counted, because the system is about to stop."""

    effect = Effect.SETS


class StoreToken(Operation[Token], frozen=True):
    """Store a new token, and get it with its full name. A deleted database's token loses its name to it.

    Attributes:
        token: The token, with its database's current id.
        creator_id: The id of the token that creates it, or "" for a client inside the cluster.
        replaces: Whether to revoke a token of the same name and database.

    Raises:
        NotAllowed: The name is taken, or there are too many tokens.
        Unauthorized: The creator was revoked, or has fewer rights than the new token.
    """

    token: Token
    creator_id: str = ""
    replaces: bool = False

    effect = Effect.ACTS_ONCE
    seconds = AdminOperation.seconds


class ListStoredTokens(Operation[list[tuple[Token, str]]], frozen=True):
    """List the tokens that sort after a name, each with its database's name, or with "" if it has none.

    `database_id` selects the tokens that are restricted to one database or pattern, and "" selects all tokens.
    """

    database_id: str
    after: str
    limit: int

    effect = Effect.READS


class GetTokenChanges(Operation[TokenChanges], frozen=True):
    """Get the tokens that have changed since a cursor."""

    cursor: TokenCursor | None

    effect = Effect.READS


# Drains


class StartDrain(Operation[DrainStatus], frozen=True):
    """Start to move all of raylite's actors off a node, and get the progress. Raises `NotAllowed` for the last node."""

    node: str

    effect = Effect.SETS


class GetDrainStatus(Operation[DrainStatus | None], frozen=True):
    """Get the progress of a node's drain, or None for a live node that is not draining.

    The caller waits to remove the node, so its followers are replaced even if Ray's notice came first.
    """

    node: str

    effect = Effect.SETS


class UndoDrain(Operation[None], frozen=True):
    """Let raylite use a node again. Raises `NotAllowed` if Ray drains the node."""

    node: str

    effect = Effect.SETS


# Followers and repairs


class ExpandFollowers(Operation[list[str]], frozen=True):
    """Start followers on the nodes where they add fault tolerance or serve a region that has none. Get their names."""

    effect = Effect.ACTS_ONCE
    seconds = limits.ACTOR_START_TIMEOUT_SECONDS


class RepairFollowers(Operation[FollowerRepairProgress], frozen=True):
    """Replace `follower` with `other` in all databases, or spread the followers now if `follower` is "".

    The progress comes within about a second. Repeat the operation until the request ends. Raises `InvalidName` if
    there is no such follower.
    """

    request_id: str
    follower: str
    other: str

    effect = Effect.SETS


class ChooseReplacementFollower(Operation[str], frozen=True):
    """Get a follower to replace one in a database's Raft group, or "" if there is none.

    `beside` names the followers that stay. `without` names those that must not be chosen.
    """

    database_id: str
    beside: tuple[str, ...]
    without: tuple[str, ...]

    effect = Effect.READS


class RecordMembership(Operation[None], frozen=True):
    """Durably record which followers hold a database's log. Its next primary contacts them first."""

    database_id: str
    members: Members

    effect = Effect.SETS


class GetMembership(Operation[Members | None], frozen=True):
    """Get the followers last recorded as holding a database's log, or None. For the catalogue, get every follower.

    The record may be out of date. It is a hint about whom to contact, and does not define a quorum.
    """

    database_id: str

    effect = Effect.READS


class FindFormerMemberships(Operation[tuple[str, ...]], frozen=True):
    """Get those of `database_ids` whose Raft groups certainly no longer include `follower`."""

    follower: str
    database_ids: tuple[str, ...]

    effect = Effect.READS


class ReportMissingPrimary(Operation[None], frozen=True):
    """Report that a database's primary is unreachable."""

    name: str

    effect = Effect.SETS


class ReportSilentPrimaries(Operation[tuple[str, ...]], frozen=True):
    """Report a follower's databases whose primaries are silent, and get those that are not in the catalogue."""

    database_ids: tuple[str, ...]

    effect = Effect.READS
