"""The interfaces through which the HTTP application reaches databases and checks access."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache
from typing import Final, Protocol, TypeVar

import msgspec
from starlette.requests import Request

from raylite.client.admin.port import Admin
from raylite.client.database import AsyncDatabase
from raylite.gateway.http.reading import bearer_token
from raylite.protocol.catalogue import DatabaseEntry, DatabaseInfo
from raylite.protocol.errors import Error
from raylite.protocol.features.usage import UsageQuery, UsageRows
from raylite.protocol.tokens import Scope
from raylite.router.query.router import Router

__all__ = ["AllowAllAuthorizer", "Authorizer", "DatabaseFinder", "DatabaseManager", "Scope", "TargetDatabase"]

ResultT = TypeVar("ResultT")

_LOGGER: Final = logging.getLogger(__name__)


class TargetDatabase(msgspec.Struct, frozen=True):
    """The database that a request addresses. Its router belongs to the application's event loop."""

    router: Router
    database_id: str


class DatabaseFinder(Protocol):
    """Finds the database that a query addresses."""

    async def find_query_target(self, name: str, max_age_seconds: float = ...) -> TargetDatabase:
        """Return the router and id of the database with this name or id.

        Raises:
            DatabaseNotFound: The database does not exist.
            InvalidName: The name is malformed.
            Unavailable: The registry cannot serve the lookup now.
        """


class Leave(msgspec.Struct, frozen=True):
    """Permission for an HTTP request to proceed, returned by `Authorizer.check`.

    Attributes:
        database: The name or id of the database that the request may use, or "" if the request concerns all databases.
            A `Leave` for one database never grants a request about all. Use the id to prevent access to a later
            database with the same name.
    """

    database: str


class PatternLeave(Leave, frozen=True):
    """A `Leave` that holds only while the database's name matches a token's pattern.

    Attributes:
        is_free_name: Whether `database` is a name that matches, but that no database has.
    """

    pattern: str
    is_free_name: bool = False


class Authorizer(Protocol):
    """The interface for custom access control in the HTTP API.

    Pass an object with these two coroutine methods to `raylite.http.application`. It replaces raylite's API tokens.

    A method that has a parameter named `request` also gets the Starlette `Request`, for example to read a login cookie.
    It must not read the request's body.
    """

    async def check(self, token: str, scope: Scope, database: str) -> bool | Leave | None:
        """Decide whether a request may proceed.

        A query is accepted with either `Scope.WRITE` or `Scope.READ`, so raylite can call this method several times for
        one request. If only `Scope.READ` is granted, statements that write fail.

        Args:
            token: The bearer token, or "" if the request has none.
            scope: The access that the request needs.
            database: The database name or id in the request, or "" if the request concerns all databases.

        Returns:
            True or a `Leave` to grant access. True means `Leave(database)`. Any other value denies access.
            A request about all databases needs True or `Leave("")`.

        Raises:
            Unavailable: Access cannot be checked now. The client receives an error, and the request does not run.
        """

    async def who(self, token: str) -> str:
        """Return the name of the client, for the audit log and the gateway's budget.

        Requests with the same name share one part of the gateway. Requests without a name share one for each address.

        Args:
            token: The bearer token, or "" if the request has none.

        Returns:
            The owner's name, or "" if the token is unknown.
        """


@lru_cache(64)
def _takes_request(function: Callable[..., object]) -> bool:
    return "request" in inspect.signature(function).parameters


def _call(
    method: Callable[..., Awaitable[ResultT]], request: Request, *arguments: object
) -> Awaitable[ResultT]:
    """Call a method of an authorizer with the request's token, and with the request itself if the method takes it."""
    if _takes_request(getattr(method, "__func__", method)):
        return method(bearer_token(request), *arguments, request=request)
    return method(bearer_token(request), *arguments)


async def identify(authorizer: Authorizer, request: Request) -> str:
    """Return the name of a request's client, or "" if the authorizer does not know the client."""
    try:
        return str(await _call(authorizer.who, request) or "")
    except Error:
        raise
    except Exception:  # only `check` decides about access
        _LOGGER.exception("Authorizer.who failed, so the request counts as anonymous")
        return ""


async def authorize(authorizer: Authorizer, request: Request, scope: Scope, database: str) -> Leave | None:
    """Check whether a request has `scope` on a database.

    Return a `Leave`, which names the database that the request may use, or None if access is denied.
    Routes call this instead of `Authorizer.check`, so that a custom authorizer cannot grant access by
    accident with a truthy value other than True or a `Leave`.
    """
    decision: object = await _call(authorizer.check, request, scope, database)
    if decision is True:
        return Leave(database)
    if isinstance(decision, Leave):
        return decision if database or not decision.database else None
    if decision is not None and decision is not False:
        # Only the type is logged, because the value may be the token.
        _LOGGER.warning(
            "Access denied: Authorizer.check returned %s. Return True or a Leave to grant access.",
            type(decision).__name__,
        )
    return None


class DatabaseManager(Protocol):
    """What the REST endpoints need of a system. A database can be given by its name or its id."""

    @property
    def admin(self) -> Admin:
        """Takes the administrative operations."""

    async def lookup(self, name: str) -> DatabaseEntry:
        """Return a database's entry in the registry's catalogue.

        Raises:
            DatabaseNotFound: The database does not exist.
            InvalidName: The name is malformed.
            Unavailable: The registry cannot serve the lookup now.
        """

    async def open(self, name: str) -> AsyncDatabase:
        """Return a handle with which to query, export or restore a database. Raise the errors of `lookup`."""

    def describe(self, entry: DatabaseEntry) -> DatabaseInfo:
        """Return what the catalogue alone says about a database."""

    def check_may_spool(self, entry: DatabaseEntry) -> None:
        """Raise `NotAllowed` if this gateway's disk may not hold the database's data."""

    async def read_usage(self, queries: Sequence[UsageQuery]) -> list[UsageRows]:
        """Return the rows of each query of the databases' usage."""


class AllowAllAuthorizer:
    """An `Authorizer` that permits every request.

    It is for tests, and for `raylite serve --insecure` on loopback.
    """

    async def check(self, token: str, scope: Scope, database: str) -> Leave:
        return Leave(database)

    async def who(self, token: str) -> str:
        """Return "" as the client's name for the audit log, because clients are anonymous."""
        return ""
