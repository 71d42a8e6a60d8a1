"""What the HTTP application needs of whoever mounts it."""

from __future__ import annotations

import logging
from typing import Final, Protocol

import msgspec

from raylite.policies.catalogue import DatabaseEntry, DatabasePage
from raylite.policies.tokens import Scope
from raylite.router.client.database import AsyncDatabase
from raylite.router.query.router import Router

__all__ = ["AnyoneMay", "Authorizer", "Databases", "Management", "Scope", "Target"]

_LOGGER: Final = logging.getLogger(__name__)


class Target(msgspec.Struct, frozen=True):
    """One database as it is asked for. Its router belongs to the event loop that the application runs on."""

    router: Router
    database_id: str


class Databases(Protocol):
    """Knows the databases."""

    async def find(self, name: str) -> Target:
        """The database of this name or id; raises `DatabaseNotFound`, `InvalidName` or an `Unavailable`."""
        ...


class Leave(msgspec.Struct, frozen=True):
    """Permission for an HTTP request to proceed, returned by `Authorizer.check`.

    Attributes:
        database: The name or id of the database that the request may use, or "" if the request concerns all databases.
            Use the id to prevent access to a later database with the same name.
    """

    database: str


class Authorizer(Protocol):
    """The interface for custom access control in the HTTP API.

    Pass an object with these two coroutine methods to `raylite.http.application`. It replaces raylite's API tokens.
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

        Raises:
            Unavailable: Access cannot be checked now. The client receives an error, and the request does not run.
        """
        ...

    async def who(self, token: str) -> str:
        """Return the name of the token's owner, for the audit log.

        Args:
            token: The bearer token, or "" if the request has none.

        Returns:
            The owner's name, or "" if the token is unknown.
        """
        ...


async def authorize(authorizer: Authorizer, token: str, scope: Scope, database: str) -> Leave | None:
    """Return the authorizer's explicit grant, or None. Routes call this instead of `Authorizer.check`."""
    decision: object = await authorizer.check(token, scope, database)
    if decision is True:
        return Leave(database)
    if isinstance(decision, Leave):
        return decision
    if decision is not None and decision is not False:
        # Only the type is logged, because the value may be the token.
        _LOGGER.warning(
            "Access denied: Authorizer.check returned %s. Return True or a Leave to grant access.",
            type(decision).__name__,
        )
    return None


async def leave_to_query(authorizer: Authorizer, token: str, database: str) -> tuple[Leave | None, bool]:
    """What the bearer may query, and whether that includes statements that write."""
    leave = await authorize(authorizer, token, Scope.WRITE, database)
    if leave is not None:
        return leave, True
    return await authorize(authorizer, token, Scope.READ, database), False


class Management(Protocol):
    """Makes, shows, changes and removes databases. A name may be an id, too, but for a new database."""

    async def create(self, name: str, location_hint: str, replication: str) -> DatabaseEntry:
        """A new database; replication: as in the entry.

        Raises `DatabaseExists`, `InvalidName`, `OutcomeUnknown` or an `Unavailable`.
        """
        ...

    async def page(self, pattern: str, offset: int, limit: int) -> DatabasePage:
        """Return some of the databases whose names match a pattern, by name. Raises an `Unavailable`."""
        ...

    async def lookup(self, name: str) -> DatabaseEntry:
        """This one; raises `DatabaseNotFound`, `InvalidName` or an `Unavailable`."""
        ...

    async def open(self, name: str) -> AsyncDatabase:
        """This one to be asked, exported and restored; raises as `lookup`."""
        ...

    async def replicate(self, name: str, replication: str) -> DatabaseEntry:
        """Changes where it has replicas; raises as `lookup`, and `OutcomeUnknown`."""
        ...

    async def delete(self, name: str) -> None:
        """Removes it; raises as `lookup`, and `OutcomeUnknown`."""
        ...

    async def undelete(self, name: str, new_name: str) -> DatabaseEntry:
        """Brings it back, "" for with its own name; raises as `lookup` and `create`, and `NotAllowed`."""
        ...


class AnyoneMay:
    """An `Authorizer` that lets all through: for tests, and for loopback if it is asked for explicitly."""

    async def check(self, token: str, scope: Scope, database: str) -> Leave:
        """Leave."""
        return Leave(database)

    async def who(self, token: str) -> str:
        """Nobody is known."""
        return ""
