"""The methods of the actors that are called from outside their own package, for use with `rpc.make_actor_proxy`.

A caller that names one of these interfaces does not import the actor's code. The actor's class documents each method
in full. `actors/local/system.py` has the type checker confirm that the classes implement the interfaces.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, TypeVar

from raylite.policies.placement.location import ANYWHERE, LocationRequest
from raylite.protocol.catalogue import DatabaseEntry, Fork, PageOfDatabaseEntries
from raylite.protocol.database_limits import LimitChanges, VersionedLimits
from raylite.protocol.features.undo import CommitPage, Difference, Undone
from raylite.protocol.features.usage import ReportId, UsageQuery, UsageReport, UsageRows
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.hosting import HostedActorBookmarkChanges
from raylite.protocol.operations import Operation
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import RebuiltDatabase
from raylite.protocol.routes import RouteChanges
from raylite.protocol.status import (
    ActorStatus,
    DrainStatus,
    FollowerRepairProgress,
    LocationStatus,
    QueryInFlight,
    Restored,
    SystemOverview,
    TimeSpan,
    Verified,
)
from raylite.protocol.tokens import Token, TokenChanges, TokenCursor
from raylite.runtime.stream.handshake import Endpoint

ResultT = TypeVar("ResultT")


class CommonActorMethods(Protocol):
    """The methods that can be called on every actor that accepts stream connections."""

    async def endpoint(self) -> Endpoint:
        """Return the endpoint at which the actor listens."""

    async def status(self) -> ActorStatus:
        """Return the actor's status."""


class QueryServerMethods(Protocol):
    """The methods of primaries, replicas and hosts that `raylite queries` and `raylite cancel` call."""

    async def list_running_queries(self) -> list[QueryInFlight]:
        """Return the queries in progress."""

    async def cancel_query(self, number: int, /) -> None:
        """Cancel the query with this number."""


class PrimaryMethods(CommonActorMethods, Protocol):
    """The administrative methods of a primary.

    A method that takes a database id fails if that is not the id of this primary's database.
    """

    async def bookmark_at_time(self, database_id: str, time_us: int, /) -> str:
        """Return the bookmark (log position) of the database's state at a Unix time in microseconds."""

    async def time_travel_span(self, database_id: str, /) -> TimeSpan:
        """Return the oldest and the newest state of the database that time travel can read."""

    async def wait_until_started(self) -> None:
        """Wait a limited time until the database is open."""

    async def restore(self, database_id: str, bookmark: str, key: bytes, since: str, /) -> Restored:
        """Restore the database to its state at a bookmark (log position), at most once for the idempotency key `key`.

        `since` is "" in the first attempt. In a retry, it is a bookmark from before the first attempt.

        Return the bookmarks from just before and just after the restore.
        """

    async def list_commits(
        self, database_id: str, since: str, since_us: int, until: str, limit: int, /
    ) -> CommitPage:
        """Return the newest commits in a range of the history. See `operations.ListCommits`."""

    async def diff(self, database_id: str, start: str, end: str, rows: int, /) -> Difference:
        """Compare the states at two bookmarks. See `operations.Diff`."""

    async def undo(
        self,
        database_id: str,
        start: str,
        end: str,
        exclude: tuple[str, ...],
        rows: int,
        dry_run: bool,
        key: bytes,
        since: str,
        /,
    ) -> Undone:
        """Reverse the changes between two bookmarks. See `operations.Undo`, and `restore` for `key` and `since`."""

    async def fork(self, database_id: str, bookmark: str, /) -> tuple[str, Fork]:
        """Copy the database's state at a bookmark to cold storage, as the first snapshot of a new database.

        Return the new database's id, and a record of the parent and the state that it was forked from.
        """

    async def verify_cold_storage_restore(self, database_id: str, /) -> Verified:
        """Restore a copy of the database from cold storage, and report whether it matches the live database."""

    async def resolve_follower_conflicts(self, others: Sequence[str], /) -> list[str]:
        """Reset the followers whose logs conflict with this primary's. Return messages for the operator.

        This accepts the loss of any committed entries that the primary's log lacks. `others` names followers to
        check besides the current members.
        """

    async def resolve_cold_storage_conflict(self, take: bool, /) -> list[str]:
        """Report a conflicting history in cold storage or, with `take`, supersede it with this primary's history.

        Return messages for the operator.
        """


class HostActorMethods(CommonActorMethods, Protocol):
    """The methods that the routing actor calls on a host actor, which runs many primaries and replicas."""

    async def poll_changed_log_positions(self, source: str, version: int, /) -> HostedActorBookmarkChanges:
        """Return the log positions of the hosted primaries and replicas that changed since the last poll.

        `source` and `version` are copied from the response to that poll.
        """


class UsageReporter(Protocol):
    """A host, or a dedicated primary or replica."""

    async def usage_reports(self, stored: ReportId, /) -> list[UsageReport]:
        """Return the process's usage after the report `stored`."""

    async def statement_texts(self, labels: list[str], /) -> dict[str, str]:
        """Return the SQL that the process remembers for these labels in its reports."""


class RoutingActorMethods(Protocol):
    """The methods of the routing actor that clients call."""

    async def watch(self, subscription: str = "", version: int = 0, /) -> RouteChanges:
        """Long-poll for changed routes of the subscribed databases.

        `version` is the version of the last response that the client received.
        """

    async def update_route_subscription(
        self, subscription: str, sequence: int, add: Sequence[str], remove: Sequence[str], /
    ) -> None:
        """Change the set of databases whose route changes a client receives from `watch`.

        `sequence` numbers the client's requests, so that one that arrives out of order is ignored.
        """

    async def set_policy(self, policy: bytes, /) -> None:
        """Store a pickled routing policy, and send it to every client."""

    async def report_policy_failure(self, policy: bytes, problem: str, /) -> None:
        """Record that a pickled routing policy has failed in a client."""

    async def policy_and_failure(self) -> tuple[bytes, str]:
        """Return the pickled routing policy, or b"" for the default, and its latest failure or ""."""

    async def look_up_actor_endpoint(self, actor: str, /) -> Endpoint:
        """Return the network endpoint at which the named actor listens."""


class RegistryMethods(Protocol):
    """The methods of the registry that clients call."""

    async def lookup(self, name: str, /) -> DatabaseEntry:
        """Return the database with this id or name."""

    async def list_database_page(
        self, pattern: str, after: str, limit: int, offset: int = 0, awake: bool = False, /
    ) -> PageOfDatabaseEntries:
        """Return up to `limit` databases whose names match a GLOB pattern and sort after the name `after`.

        `offset` skips that many matches, and `awake` leaves out hibernating databases.
        """

    async def list_database_page_by_id(self, after: str, limit: int, /) -> list[DatabaseEntry]:
        """Return up to `limit` databases whose ids follow `after`."""

    async def locate_host_of_actor(self, actor: str, /) -> str:
        """Return the name of the host actor that runs a primary or replica, or "" if none does."""

    async def locate_hosts_of_actors(self, actors: Sequence[str], /) -> list[str]:
        """Return the name of the host actor that runs each primary or replica, or "" where none does."""

    async def overview(self) -> SystemOverview:
        """Return the actors that should run, and the number of node failures that the system tolerates."""

    async def administer(self, operation: Operation[ResultT], /) -> ResultT:
        """Perform an operation that changes the catalogue."""

    async def get_or_create_database(
        self,
        name: str,
        location_hint: str,
        client_region: str,
        placement: str = "auto",
        where: LocationRequest = ANYWHERE,
        limits: LimitChanges | None = None,
        /,
    ) -> DatabaseEntry:
        """Return the catalogue entry of the named database. First create the database if it does not exist."""

    async def create_fork(
        self,
        name: str,
        parent_id: str,
        fork_id: str,
        fork: Fork,
        placement: str,
        limits: LimitChanges | None,
        /,
    ) -> DatabaseEntry:
        """Record a fork that its parent's primary has written to cold storage."""

    async def start_replica_in_region(self, name: str, region: str, /) -> None:
        """Start a database's replica in a region, if it is one that starts on demand."""

    async def location_status(self, name: str, /) -> tuple[DatabaseEntry, LocationStatus]:
        """Return a database's entry, what its followers survive, and the progress of its move."""

    async def wake(self, name: str, /) -> DatabaseEntry:
        """Start a database's primary if the database is hibernating, and return its catalogue entry."""

    async def recover(self, name: str, gone: Sequence[str] = (), /) -> RebuiltDatabase:
        """Rebuild a database that has lost its quorum, from cold storage and the longest surviving log.

        `gone` names the followers that are permanently lost.
        """

    async def read_usage(self, queries: Sequence[UsageQuery], /) -> list[UsageRows]:
        """Return the rows of each query of the databases' usage."""

    async def add_api_token(self, token: Token, creator_id: str, replaces: bool, /) -> Token:
        """Store a token of the HTTP API, and return it with its full name. See `operations.CreateToken`."""

    async def tokens(self, database_id: str, after: str, limit: int, /) -> list[tuple[Token, str]]:
        """Return a page of one database's tokens, or of all with "", each with the name of its database."""

    async def token_changes(self, cursor: TokenCursor | None, /) -> TokenChanges:
        """Return the tokens that have changed since a cursor."""

    async def kept_gateways(self, port: int, /) -> GatewayOptions | None:
        """Return the options of the gateways that every storage node should run on this port, or None."""

    async def keep_gateways(self, port: int, options: GatewayOptions | None, /) -> None:
        """Keep a gateway on this port of every storage node. With None, start no more of them."""

    async def start_node_drain(self, node: str, /) -> DrainStatus:
        """Start to move all of raylite's actors off a node, and return the drain's progress."""

    async def drain_status(self, node: str, /) -> DrainStatus | None:
        """Return the progress of a node's drain, or None for a live node that does not drain."""

    async def undo_node_drain(self, node: str, /) -> None:
        """Let raylite use a drained node again."""

    async def expand_followers_to_more_nodes(self) -> list[str]:
        """Start followers on every node where that adds fault tolerance or serves a region that has none.

        Return the names of the new followers.
        """

    async def repair_followers(self, request_id: str, follower: str, other: str, /) -> FollowerRepairProgress:
        """Replace `follower` with `other` in all databases, or spread the followers now if `follower` is "".

        Return the progress within about a second. Repeat the call with the same arguments until the request ends.
        Raises `InvalidName` if there is no such follower.
        """


class RegistryMethodsForActors(Protocol):
    """The registry operations that primaries and followers use.

    Every method raises an `Error` if the registry does not respond in time.
    """

    async def choose_replacement_follower(
        self, database_id: str, beside: Sequence[str], without: Sequence[str]
    ) -> str:
        """Return a follower to replace a lost one, or "" if there is none.

        `beside` names the followers that stay. `without` names those that must not be chosen.
        """

    async def record_raft_membership(self, database_id: str, members: Members) -> None:
        """Durably record which followers hold a database's log. Its next primary contacts them first."""

    async def recorded_raft_membership(self, database_id: str) -> Members | None:
        """Return the followers last recorded as holding a database's log, or None if the database is unknown.

        The record may be out of date. It is a hint about whom to contact, and does not define a quorum.
        """

    async def find_former_memberships(self, follower: str, database_ids: Sequence[str]) -> Sequence[str]:
        """Return those of `database_ids` in which `follower` is certainly no longer a member.

        One follower actor holds the logs of many databases.
        """

    async def current_limits(self, database_id: str) -> VersionedLimits:
        """Return the limits of an awake database."""
