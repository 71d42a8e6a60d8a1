"""What the HTTP API's requests need, and the access that one request was granted.

Every route names its `Rule`. Those of administrative operations are in `protocol.operations`. A request that touches
more than its route says, such as a second name, calls `Access.require` with a further rule. `Scope.includes` orders the
scopes, but a custom authorizer need not follow it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from msgspec.structs import replace
from starlette.requests import Request

from raylite.gateway.http.budget import Ticket, ticket_of
from raylite.gateway.http.ports import (
    Authorizer,
    DatabaseFinder,
    Leave,
    PatternLeave,
    TargetDatabase,
    authorize,
)
from raylite.gateway.http.reading import bearer_token, normalize_database_name_or_id
from raylite.gateway.http.tokens import TokenAuthorizer, token_of
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.errors import DatabaseNotFound, Error, Unauthorized
from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.operations import AdminOperation, ListDatabases, UndeleteDatabase
from raylite.protocol.patterns import intersect_globs, name_matches_glob
from raylite.protocol.tokens import Rule, Scope

OperationT = TypeVar("OperationT", bound=AdminOperation[Any])

_READ = Scope.READ
_WRITE = Scope.WRITE
_ADMIN = Scope.ADMIN


class Rules:
    """The rules of the requests that are not administrative operations."""

    QUERY = Rule("a query", (_WRITE, _READ))  # with READ alone, the query cannot write
    EXPORT_SQL = Rule("an export", (_READ,), audit="export")

    WRITE = Rule("a transaction or a write", (_WRITE,))
    LOAD = Rule("loading a table", (_WRITE,))

    # The history and the file's free pages have deleted rows. Reads of the past also run outside a child process.
    READ_PAST = Rule("reading an earlier state", (_ADMIN,))
    EXPORT_FILE = Rule("exporting a whole database by URL", (_ADMIN,), audit="export")
    IMPORT = Rule("an import or a migration", (_ADMIN,), audit="import")

    METRICS = Rule("reading the metrics", on_all=_READ)
    RENAME = Rule("giving a database a new name", on_all=_ADMIN)

    # These need nothing at their route.
    ANALYTICS = Rule("an analytics request")  # each database in it needs DESCRIBE
    SIGNED_URL = Rule("an upload or download")  # the access of the request that made the URL must still hold


class Access:
    """The access of one request to one database. It remembers each grant, so that a long request can check it again.

    Args:
        request: The request, with its token.
        authorizer: Decides.
        name: The database's name or id in the request, or "" if the request concerns all databases.
        ticket: The ticket of a query on a WebSocket, whose `request` is the handshake.

    Attributes:
        database: The name or id that the authorizer has admitted. Use it instead of `name`, because a name can pass
            to another database.
    """

    def __init__(
        self, request: Request, authorizer: Authorizer, name: str, ticket: Ticket | None = None
    ) -> None:
        self.request = request
        self.name = name
        self.database = ""
        self.ticket = ticket or ticket_of(request.scope)
        self.is_on_socket = ticket is not None
        self._authorizer = authorizer
        self._grants: dict[tuple[Scope, str], str] = {}
        self._pattern = ""
        self._is_query = False
        self.arrived_at = self._checked_at = time.monotonic()

    @property
    def may_write(self) -> bool:
        """Whether `Scope.WRITE` was granted, as it is with `Rules.QUERY` if the client has it."""
        return (_WRITE, self.name) in self._grants

    async def permits(self, rule: Rule) -> bool:
        """Return whether the client may do this, and remember the grant.

        Raises:
            DatabaseNotFound: The token's pattern covers the name, but no database has it.
        """
        self._is_query = self._is_query or rule is Rules.QUERY
        if rule.on_all:
            token = token_of(self.request, self._authorizer) if rule.is_filtered else None
            if not await self._check(rule.on_all, token.pattern if token else ""):
                return False
        for scope in rule.on_database:
            if await self._check(scope, self.name, may_be_deleted=rule is UndeleteDatabase.rule):
                return True
        return not rule.on_database

    def restrict(self, operation: OperationT) -> OperationT:
        """Narrow the `pattern` of an operation whose rule is filtered to the databases that the token covers."""
        if not operation.rule.is_filtered:
            return operation
        return replace(operation, pattern=intersect_globs(self._pattern, operation.arguments()["pattern"]))

    async def hide_other_names(self, info: DatabaseInfo) -> DatabaseInfo:
        """Remove the name of a fork's parent, unless the client may list that name."""
        if info.fork is None or info.fork.parent == info.name:  # an undeleted database is its own fork
            return info
        listing = Access(self.request, self._authorizer, "", self.ticket) if self.name else self
        if await listing.permits(ListDatabases.rule) and name_matches_glob(
            info.fork.parent, listing._pattern
        ):
            return info
        return replace(info, fork=replace(info.fork, parent=""))

    async def find_target(self, databases: DatabaseFinder, *max_age_seconds: float) -> TargetDatabase:
        """Return the admitted database for a query, and make this the `current_access` of the request's queries.

        Raise `Unauthorized` if the database has left the token's pattern since it was admitted.
        """
        current_access.set(self)
        target = await databases.find_query_target(
            normalize_database_name_or_id(self.database), *max_age_seconds
        )
        if not name_matches_glob(target.router.name, self._pattern):
            raise _access_lost()
        return target

    async def find_renamed(self, databases: DatabaseFinder, target: TargetDatabase) -> TargetDatabase | None:
        """Return a missing database under its new name, if the request has its id. A router knows only one name."""
        if not is_database_id(self.name):
            return None
        found = await self.find_target(databases)
        is_renamed = found.database_id == target.database_id and found.router.name != target.router.name
        return found if is_renamed else None

    async def require(self, rule: Rule) -> None:
        """Raise `Unauthorized` unless the client may also do this."""
        if not await self.permits(rule):
            scope = rule.on_all or rule.on_database[-1]
            where = " for all databases" if rule.on_all else ""
            advice = f"Use a token from `raylite token create --scope {scope} --url URL`."
            raise Unauthorized("the gateway", f"{rule.what} requires the `{scope}` scope{where}", advice)

    @property
    def is_check_due(self) -> bool:
        """Whether `check_again` would ask the authorizer."""
        return time.monotonic() - self._checked_at >= limits.ACCESS_RECHECK_SECONDS

    async def check_again(self, *, before_attempt: bool = False) -> None:
        """Raise `Unauthorized` if the client has lost any access that it was granted.

        `before_attempt` raises `DatabaseNotFound` instead if only the name has passed on, as a new request would.
        """
        if (now := time.monotonic()) - self._checked_at < limits.ACCESS_RECHECK_SECONDS:
            return
        for (scope, name), admitted in [*self._grants.items()]:
            leave = await self._authorize(scope, name)
            if leave is None or leave.database != admitted:
                raise DatabaseNotFound(name) if leave and before_attempt else _access_lost()
        self._checked_at = now

    @contextmanager
    def ending_with(self, stop: Callable[[], Awaitable[object]]) -> Generator[None]:
        """Call `stop` if the client loses its access during the block, and again after an `Error`."""

        async def watch() -> None:
            while True:
                await asyncio.sleep(limits.ACCESS_RECHECK_SECONDS / 4)
                with suppress(Error):
                    try:
                        await self.check_again()
                    except Unauthorized:
                        await stop()
                        return

        watching = asyncio.create_task(watch())
        try:
            yield
        finally:
            watching.cancel()

    async def before_step(self) -> None:
        """Wait for the client's share of time, and check its access again. Call this before each step of a request.

        Raises:
            Overloaded: The client's turn did not come in time.
            Unauthorized: The client has lost its access.
        """
        await self.ticket.client.pause()
        await self.check_again()

    async def _check(self, scope: Scope, name: str, *, may_be_deleted: bool = False) -> bool:
        if (scope, name) not in self._grants:
            leave = await self._authorize(scope, name)
            if leave is None or (name and self.database not in ("", leave.database)):
                return False
            if isinstance(leave, PatternLeave):
                # Without an id, the request would keep a database that takes the name and then leaves the pattern.
                if leave.is_free_name and not may_be_deleted:
                    raise DatabaseNotFound(name)
                self._pattern = leave.pattern
            self._grants[scope, name] = leave.database
            if name == self.name:
                self.database = leave.database
        return True

    async def _authorize(self, scope: Scope, name: str) -> Leave | None:
        """Ask the authorizer. Only a query may rely on a cached name, because it then uses that name's route.

        Any other request finds its database in the registry by id, and so also under a new name.
        """
        if not self._is_query and isinstance(self._authorizer, TokenAuthorizer):
            return await self._authorizer.check(bearer_token(self.request), scope, name, is_cached=False)
        return await authorize(self._authorizer, self.request, scope, name)


current_access: Final[ContextVar[Access | None]] = ContextVar("access", default=None)
"""The access on whose behalf the current task sends queries."""


def _access_lost() -> Unauthorized:
    reason = "the token was revoked, has expired, or no longer permits this request"
    return Unauthorized("the gateway", reason, "Use another token.")
