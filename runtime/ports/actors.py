"""The methods of the actors that are called from outside their own package, for use with `rpc.make_actor_proxy`.

A caller that names one of these interfaces does not import the actor's code. The actor's class documents each method
in full. `actors/local/system.py` has the type checker confirm that the classes implement the interfaces.
The registry takes operations instead (`runtime.ports.registry`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from raylite.protocol.catalogue import Fork
from raylite.protocol.features.undo import CommitPage, Difference, Undone
from raylite.protocol.features.usage import ReportId, UsageReport
from raylite.protocol.hosting import HostedActorBookmarkChanges
from raylite.protocol.routes import RouteChanges
from raylite.protocol.status import (
    ActorStatus,
    QueryInFlight,
    Restored,
    TimeSpan,
    Verified,
)
from raylite.runtime.stream.handshake import Endpoint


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


class DatabaseProcessMethods(Protocol):
    """The methods of a process that runs primaries and replicas, whether it has one guest or many."""

    async def poll_changed_log_positions(self, source: str, version: int, /) -> HostedActorBookmarkChanges:
        """Return the log positions of the guests that changed since the last poll.

        `source` and `version` are copied from the response to that poll.
        """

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
