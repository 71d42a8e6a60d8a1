"""The base class of all operations, and the administrative ones, which users send through the `Admin` port.

The gateway makes its routes from the administrative operations, and their docstrings appear in its OpenAPI document.
The operations that only raylite itself sends are in `runtime.ports.registry`.
"""

from __future__ import annotations

import enum
import re
from typing import Any, ClassVar, Final, Generic, Literal, TypeVar, get_args

import msgspec

from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.catalogue import DatabaseInfo, DatabasePage
from raylite.protocol.database_limits import DatabaseLimits, LimitChanges, change_limits, first_limits
from raylite.protocol.errors import InvalidName, ParameterError
from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.features import undo
from raylite.protocol.features.erasure import DeletedPage, Erasure
from raylite.protocol.features.usage import Usage, UsageOrder, hours_overlapping
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.names import checked_database_name, checked_region_name
from raylite.protocol.status import QueryInFlight, Restored, RunningQueries, TimeSpan, Verified
from raylite.protocol.tokens import Grant, NewToken, Rule, Scope, TokenInfo, checked_token_name

ResultT_co = TypeVar("ResultT_co", covariant=True)
Durability = Literal["multi-region", "region"]

_READ: Final = (Scope.READ,)
_ADMIN: Final = (Scope.ADMIN,)
DESCRIBE: Final = Rule("reading a database's status or usage", _READ)
EXPECTED_ID_PARAMETER: Final = "database_id"
"""The query parameter that carries `AdminOperation.database_id` to a gateway."""


class Effect(enum.Enum):
    """What an operation does, which decides whether it is sent again after a lost response."""

    READS = enum.auto()
    SETS = enum.auto()
    """A second attempt leaves the same state as the first."""
    ACTS_ONCE = enum.auto()


class Operation(msgspec.Struct, Generic[ResultT_co], frozen=True):
    """A request with one handler. Its type argument is the result.

    Attributes:
        effect: Whether it may be repeated.
        seconds: The time that the registry gets to respond.
    """

    effect: ClassVar[Effect]
    seconds: ClassVar[float] = limits.ACTOR_CALL_TIMEOUT_SECONDS

    @property
    def is_repeatable(self) -> bool:
        """Whether this request may be sent again after a lost response."""
        return self.effect is not Effect.ACTS_ONCE

    @classmethod
    def result_type(cls) -> Any:
        """Return the type argument."""
        return get_args(vars(cls)["__orig_bases__"][0])[0]

    @classmethod
    def operation_id(cls) -> str:
        """Return the class's name in snake case."""
        return re.sub("(?<=.)(?=[A-Z])", "_", cls.__name__).lower()


class AdminOperation(Operation[ResultT_co], frozen=True, kw_only=True):
    """An operation that also works by URL, with its HTTP route and the access that it needs there.

    The fields of a subclass are the request's query parameters for GET, and its JSON body otherwise.

    Attributes:
        database: The name of the database, or "" if the operation concerns all databases.
        database_id: If it is set, the operation fails if the name now belongs to another database.
        route: The HTTP method, and the path below the database's. With "", the gateway has no route for it.
        collection: The path that takes the place of the database's if `database` is "".
        is_d1: Whether Cloudflare D1 defines the route's JSON. Such an operation has an adapter at each end.
        accepts_deleted: Whether the database may be deleted, so that a gateway does not look it up.
        patches: For a PATCH, the record of which the field `changes` has some values. The body is `changes`.
    """

    database: str = ""
    database_id: str = ""

    route: ClassVar[str]
    rule: ClassVar[Rule]
    collection: ClassVar[str] = "/database"
    is_d1: ClassVar[bool] = False
    accepts_deleted: ClassVar[bool] = False
    patches: ClassVar[type[msgspec.Struct] | None] = None
    seconds = limits.ACTOR_START_TIMEOUT_SECONDS

    @property
    def subject(self) -> str:
        """The name of the database that the operation changes or creates, for error messages."""
        return self.database

    def arguments(self) -> dict[str, Any]:
        """Return the values that the HTTP request carries."""
        values = {one.name: getattr(self, one.name) for one in self.argument_fields()}
        return dict(values["changes"]) if self.patches else values

    @classmethod
    def argument_fields(cls) -> list[msgspec.structs.FieldInfo]:
        """Return the fields that the subclass adds."""
        inherited = AdminOperation.__struct_fields__
        return [one for one in msgspec.structs.fields(cls) if one.name not in inherited]


# A new name is a claim on all names, so an operation that makes one needs its scope for all databases.


class CreateDatabase(AdminOperation[DatabaseInfo], frozen=True):
    """Create a database. See `raylite.create_database` for the fields.

    Attributes:
        near: The region to use without a location hint. The `Admin` sets it to the caller's.
    """

    name: str
    location_hint: str = ""
    replication: str = "auto"
    placement: PlacementMode = PlacementMode.AUTO
    durability: str = ""
    allowed_regions: tuple[str, ...] = ()
    jurisdiction: str = ""
    near: str = ""
    limits: LimitChanges | None = None

    route = "POST"
    rule = Rule("creating a database", on_all=Scope.ADMIN, audit="create")
    effect = Effect.ACTS_ONCE
    is_d1 = True

    def __post_init__(self) -> None:
        first_limits(self.limits)

    @property
    def subject(self) -> str:
        return self.name


class ListDatabases(AdminOperation[DatabasePage], frozen=True):
    """List the databases whose names match a GLOB pattern and sort after `after`, without asking their actors.

    Attributes:
        limit: The most databases to return, or None for all.
        offset: The number of matches to skip.
        awake: Whether to leave out hibernating databases.
    """

    pattern: str = ""
    after: str = ""
    limit: int | None = None
    offset: int = 0
    awake: bool = False

    route = "GET"
    rule = Rule("listing databases", on_all=Scope.READ, is_filtered=True)
    effect = Effect.READS
    is_d1 = True


class DeleteDatabase(AdminOperation[None], frozen=True):
    """Delete a database. With `force`, proceed even if its last writes cannot be uploaded to cold storage."""

    force: bool = False

    route = "DELETE"
    rule = Rule("deleting a database", _ADMIN, audit="delete")
    effect = Effect.ACTS_ONCE
    is_d1 = True


class EraseDatabase(AdminOperation[Erasure], frozen=True):
    """Remove an existing or deleted database from the nodes and from cold storage. It cannot be undeleted.

    A deleted database needs its id if other deleted or erased ones had its name. The result has the fields of Python's
    `Erasure`. Unless `is_complete` is true, the erasure continues in the background.
    """

    route = "POST /erase"
    rule = Rule("erasing a database", _ADMIN, Scope.ADMIN, "erase")
    effect = Effect.ACTS_ONCE
    accepts_deleted = True
    seconds = limits.ERASE_WAIT_SECONDS + limits.ACTOR_START_TIMEOUT_SECONDS

    @property
    def is_repeatable(self) -> bool:
        """With an id, a second attempt cannot reach a namesake."""
        return bool(self.database_id) or is_database_id(self.database)


class ListDeletedDatabases(AdminOperation[DeletedPage], frozen=True):
    """List the deleted databases whose names match a GLOB pattern, and whose data is still stored.

    The list is sorted by name and id, and starts behind `after` and `after_id`. The result has `databases`, each with
    the fields of Python's `DeletedDatabaseInfo`.
    """

    pattern: str = ""
    after: str = ""
    after_id: str = ""
    limit: int = limits.HTTP_PAGE

    route = "GET /deleted"
    collection = ""
    rule = Rule("listing deleted databases", on_all=Scope.ADMIN)
    effect = Effect.READS

    def __post_init__(self) -> None:
        if not 1 <= self.limit <= limits.HTTP_PAGE:
            raise ParameterError("the limit is out of range", f"Use a limit from 1 to {limits.HTTP_PAGE:,}.")


class RenameDatabase(AdminOperation[DatabaseInfo], frozen=True):
    """Give a database another name. Its id, history, bookmarks and tokens stay.

    The result has the fields of Python's `DatabaseInfo`.
    """

    new_name: str

    route = "POST /rename"
    rule = Rule("renaming a database", _ADMIN, Scope.ADMIN, "rename")
    effect = Effect.ACTS_ONCE

    def __post_init__(self) -> None:
        if is_database_id(checked_database_name(self.new_name)):
            raise InvalidName(self.new_name, "a name must not have the form of a database id")

    @property
    def is_repeatable(self) -> bool:
        """With an id, a second attempt finds that the database has its new name."""
        return bool(self.database_id)


class UndeleteDatabase(AdminOperation[DatabaseInfo], frozen=True):
    """Recover a deleted database from cold storage. `database` can also be its id."""

    new_name: str = ""

    route = "POST /undelete"
    rule = Rule("undeleting a database", _ADMIN, audit="undelete")
    effect = Effect.ACTS_ONCE
    is_d1 = True
    seconds = limits.COLD_FLUSH_TIMEOUT_SECONDS + 2 * limits.ACTOR_START_TIMEOUT_SECONDS

    @property
    def subject(self) -> str:
        return self.new_name or self.database


class SetReadReplication(AdminOperation[DatabaseInfo], frozen=True):
    """Give a database a replica in every region that it may use, or no replicas."""

    mode: Literal["auto", "disabled"]

    route = "PATCH"
    rule = Rule("changing read replication", _ADMIN, audit="update")
    effect = Effect.SETS
    is_d1 = True


class ReplicaPositions(msgspec.Struct, frozen=True):
    """The bookmark of each of a database's replicas, by region. It is "" until the replica serves sessions."""

    bookmarks: dict[str, str]


class StartReplicas(AdminOperation[ReplicaPositions], frozen=True):
    """Start the replicas that would otherwise wait for their first read, and get the position of each replica.

    The result's field `bookmarks` has a bookmark for each region, or "" until that replica serves sessions.
    """

    route = "POST /replicas"
    rule = Rule("starting a database's replicas", _READ)  # a session's read starts a replica too
    effect = Effect.SETS


class GetBookmark(AdminOperation[str], frozen=True):
    """Get the bookmark of the last write at or before a Unix time in microseconds."""

    time_us: int

    route = "GET /time_travel/bookmark"
    rule = DESCRIBE
    effect = Effect.READS
    is_d1 = True


class Restore(AdminOperation[Restored], frozen=True):
    """Restore a database to its state at a bookmark."""

    bookmark: str

    route = "POST /time_travel/restore"
    rule = Rule("a restore", _ADMIN, audit="restore")
    effect = Effect.ACTS_ONCE
    is_d1 = True


def _check_count(name: str, value: int, least: int, most: int) -> None:
    if type(value) is not int or not least <= value <= most:
        raise ParameterError(f"{name} must be an integer from {least} to {most:,}, not {value!r}")


class ListCommits(AdminOperation[undo.CommitPage], frozen=True):
    """List up to `limit` commits of a database, newest first.

    They follow the bookmark `since` and the Unix time `since_us`, and end with the bookmark `until`. For the next page,
    pass the last commit's `previous` as `until`. The result has `commits`, with the fields of Python's `Commit`.
    """

    since: str = ""
    since_us: int = 0
    until: str = ""
    limit: int = undo.DEFAULT_COMMITS_PER_PAGE

    route = "GET /time_travel/log"
    rule = Rule("listing commits", _ADMIN)
    effect = Effect.READS

    def __post_init__(self) -> None:
        _check_count("limit", self.limit, 1, undo.MAX_COMMITS_PER_PAGE)
        _check_count("since_us", self.since_us, 0, (1 << 63) - 1)
        for bookmark in filter(None, (self.since, self.until)):
            Bookmark.parse(bookmark)


class Diff(AdminOperation[undo.Difference], frozen=True):
    """Compare the schema and all tables of a database at the bookmarks `start` and `end`.

    For each table, up to `rows` inserted, updated and deleted rows are shown. The result has the fields of Python's
    `Difference`.
    """

    start: str
    end: str
    rows: int = undo.DEFAULT_SAMPLE_ROWS

    route = "GET /time_travel/diff"
    rule = Rule("comparing past states", _ADMIN)
    effect = Effect.READS

    def __post_init__(self) -> None:
        _check_count("rows", self.rows, 0, undo.MAX_SAMPLE_ROWS)
        Bookmark.parse(self.start)
        Bookmark.parse(self.end)


class Undo(AdminOperation[undo.Undone], frozen=True):
    """Reverse the changes between the bookmarks `start` and `end` in one transaction, and keep the later writes.

    The tables in `exclude` stay as they are. With `dry_run`, the transaction is rolled back. The result has the fields
    of Python's `Undone`. A conflict has the status 400.
    """

    start: str
    end: str
    exclude: tuple[str, ...] = ()
    rows: int = undo.DEFAULT_SAMPLE_ROWS
    dry_run: bool = False

    route = "POST /time_travel/undo"
    rule = Rule("an undo", _ADMIN, audit="undo")
    effect = Effect.ACTS_ONCE

    def __post_init__(self) -> None:
        _check_count("rows", self.rows, 0, undo.MAX_SAMPLE_ROWS)
        if Bookmark.parse(self.start) > Bookmark.parse(self.end):
            raise ParameterError(
                "the start of the changes to undo is later than their end", "Give the earlier point first."
            )


class GetStatus(AdminOperation[DatabaseInfo], frozen=True):
    """Get the regions of a database and the status of its actors.

    The result has the fields of Python's `DatabaseInfo`.
    """

    route = "GET /status"
    rule = DESCRIBE
    effect = Effect.READS


class GetSpan(AdminOperation[TimeSpan], frozen=True):
    """Get the earliest and latest states that time travel can reach.

    The result has the fields of Python's `TimeSpan`.
    """

    route = "GET /time_travel/span"
    rule = DESCRIBE
    effect = Effect.READS


class GetUsage(AdminOperation[Usage], frozen=True):
    """Get the usage of a database by hour, region and role.

    `since` and `until` are times in ISO 8601 format. The result has the fields of Python's `Usage`.
    """

    since: str = ""
    until: str = ""

    route = "GET /usage"
    rule = DESCRIBE
    effect = Effect.READS


class ListUsage(AdminOperation[list[Usage]], frozen=True):
    """Get the usage of each database whose name matches a GLOB pattern. By URL, it is a list and a `GetUsage` each."""

    pattern: str
    since: str = ""
    until: str = ""

    route = ""
    rule = ListDatabases.rule
    effect = Effect.READS


SizeOrder = Literal["name", "size_bytes", "max_bytes", "used", UsageOrder]


class DatabaseSize(msgspec.Struct, frozen=True):
    """A database in a list. `size_bytes` is None until its usage is first collected.

    `usage` is None unless it was requested, and has no hours or statements.
    """

    name: str
    region: str
    asleep: bool
    size_bytes: int | None
    max_bytes: int | None
    usage: Usage | None = None


class SizePage(msgspec.Struct, frozen=True):
    """Some databases with their sizes. `total` counts the matches on all pages."""

    databases: tuple[DatabaseSize, ...]
    total: int


class ListSizes(AdminOperation[SizePage], frozen=True):
    """List or rank the databases whose names match a GLOB pattern, by size, load or latency, without waking any.

    With `with_usage`, each database has its `usage` from `since` to `until`, which are times in ISO 8601 format.
    The figures are up to a minute old, unless `fresh` is set. The order `used` is by size divided by limit. Missing
    values sort last. The result has `databases` and their `total` number.
    """

    pattern: str = ""
    order: SizeOrder = "name"
    descending: bool = False
    limit: int = 100
    offset: int = 0
    with_usage: bool = False
    since: str = ""
    until: str = ""
    fresh: bool = False

    route = "GET /sizes"
    collection = ""
    rule = ListDatabases.rule
    effect = Effect.READS

    def __post_init__(self) -> None:
        hours_overlapping(self.since, self.until)
        if not (1 <= self.limit <= limits.HTTP_PAGE_MOST and 0 <= self.offset < 1 << 31):
            raise ParameterError(
                "the page is out of range",
                f"Use a limit from 1 to {limits.HTTP_PAGE_MOST:,}, and an offset from 0.",
            )


class Forked(msgspec.Struct, frozen=True):
    """The name of a fork, its id as a UUID, and its limits."""

    name: str
    uuid: str
    limits: DatabaseLimits = DatabaseLimits()


class Fork(AdminOperation[Forked], frozen=True):
    """Create an independent copy of a database, from its current state or from `bookmark`.

    `limits` has the fields of the `limits` route. The result has the fork's `name`, `uuid` and `limits`.
    """

    name: str
    bookmark: str = ""
    placement: PlacementMode = PlacementMode.AUTO
    limits: LimitChanges | None = None

    route = "POST /fork"
    rule = Rule("a fork", _ADMIN, Scope.ADMIN, "fork")
    effect = Effect.ACTS_ONCE

    def __post_init__(self) -> None:
        checked_database_name(self.name)
        first_limits(self.limits)
        if self.bookmark:
            Bookmark.parse(self.bookmark)

    @property
    def subject(self) -> str:
        return self.name


class Verify(AdminOperation[Verified], frozen=True):
    """Compare a database with a copy that is rebuilt from cold storage.

    The result has the fields of Python's `Verified`.
    """

    route = "POST /verify"
    rule = Rule("verifying a database", _ADMIN, audit="verify")
    effect = Effect.READS


class ListQueries(AdminOperation[RunningQueries], frozen=True):
    """List the running queries and open transactions of the databases whose names match a GLOB pattern."""

    pattern: str = ""

    route = "GET /queries"
    collection = ""
    rule = Rule("listing running queries", on_all=Scope.ADMIN)
    effect = Effect.READS


class CancelQuery(AdminOperation[QueryInFlight], frozen=True):
    """Cancel a running query or an open transaction, if its database's name matches a GLOB pattern."""

    query_id: int
    pattern: str = ""

    route = "POST /queries/cancel"
    collection = ""
    rule = Rule("cancelling another client's query", on_all=Scope.ADMIN, audit="cancel")
    effect = Effect.ACTS_ONCE


# A tenant must not lift its own limits, or choose its neighbours and nodes.


class SetPlacement(AdminOperation[None], frozen=True):
    """Choose whether a database runs in its own actors, or shares a host with other databases.

    A `dedicated` database runs in a host for a short time after a failover or a drain. An `isolated` one never does.
    """

    placement: PlacementMode

    route = "PUT /placement"
    rule = Rule("changing a placement", _ADMIN, Scope.ADMIN, "placement")
    effect = Effect.SETS


class SetLocation(AdminOperation[None], frozen=True):
    """Start to move a database to another region, or to change its durability.

    An omitted field stays as it is. The change is finished when `moving_to` in the database's status is empty.
    """

    region: str | None = None
    durability: Durability | None = None

    route = "PUT /location"
    rule = Rule("moving a database", _ADMIN, Scope.ADMIN, "location")
    effect = Effect.SETS

    def __post_init__(self) -> None:
        if self.region is not None:
            checked_region_name(self.region)


class SetLimits(AdminOperation[DatabaseLimits], frozen=True):
    """Limit the size of a database, make it read-only, or protect it.

    An omitted field stays as it is, and a null `max_bytes` removes the size limit. The result has all the limits.
    """

    changes: LimitChanges

    route = "PATCH /limits"
    rule = Rule("setting limits", _ADMIN, Scope.ADMIN, "limits")
    effect = Effect.SETS
    patches = DatabaseLimits

    def __post_init__(self) -> None:
        change_limits(DatabaseLimits(), self.changes)


# With `database` or `pattern`, these operations concern only its tokens, and need their scope only there.


class CreateToken(AdminOperation[NewToken], frozen=True):
    """Create an API token. See `raylite.create_token` for the fields.

    Attributes:
        creator_id: The id of the caller's token. The gateway sets it.
    """

    name: str
    scope: Scope
    days: float = 0.0
    replace: bool = False
    creator_id: str = ""
    pattern: str = ""

    route = "POST /tokens"
    collection = ""
    rule = Rule("creating a token", on_all=Scope.ADMIN, audit="create token")
    effect = Effect.ACTS_ONCE

    def __post_init__(self) -> None:
        checked_token_name(self.name)
        if type(self.days) not in (int, float) or not 0 <= self.days <= limits.TOKEN_DAYS:
            raise ParameterError(
                f"{self.days!r} days is not a valid token lifetime",
                "Use a positive number of days, or 0 for a token that never expires.",
            )

    @property
    def subject(self) -> str:
        return f"token {self.name!r}"


class ListTokens(AdminOperation[list[TokenInfo]], frozen=True):
    """List up to `limit` API tokens whose names sort after `after`."""

    after: str = ""
    limit: int = limits.TOKENS_PER_PAGE
    pattern: str = ""

    route = "GET /tokens"
    collection = ""
    rule = Rule("listing tokens", on_all=Scope.ADMIN)
    effect = Effect.READS


class RevokeToken(AdminOperation[None], frozen=True):
    """Revoke an API token, and the tokens derived from it.

    Attributes:
        created_ms: If it is set, the token must be from this Unix time in milliseconds. A replacement is then spared.
    """

    name: str
    created_ms: int = 0
    pattern: str = ""

    route = "DELETE /tokens/{name}"
    collection = ""
    rule = Rule("revoking a token", on_all=Scope.ADMIN, audit="revoke token")
    effect = Effect.ACTS_ONCE

    def __post_init__(self) -> None:
        for part in self.name.split("/") if isinstance(self.name, str) else [self.name]:
            checked_token_name(part)

    @property
    def subject(self) -> str:
        return f"token {self.name!r}"


TokenOperation = CreateToken | ListTokens | RevokeToken


class GetAccess(AdminOperation[Grant], frozen=True):
    """Get the caller's own access. A gateway with a custom authorizer needs `database` to find a tenant's."""

    route = "GET /access"
    collection = ""
    rule = Rule("reading the caller's own access")
    effect = Effect.READS


def admin_operations() -> list[type[AdminOperation[Any]]]:
    """Return the classes of the administrative operations."""
    return AdminOperation.__subclasses__()
