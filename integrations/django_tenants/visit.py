"""What one request or block knows about its tenant's database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError

if TYPE_CHECKING:
    from raylite.integrations.dbapi.connection import Connection


class NoTenant(ImproperlyConfigured, OperationalError):
    """Code has no tenant, uses an object of another tenant, or opens a block that could leak. Nothing was run.

    Start-up code that tolerates a missing database, as in `runserver`, catches one of the base classes.
    """


class Visit:
    """The connections of one request or block to one tenant.

    Attributes:
        states: For each thread's `DatabaseWrapper`, its attributes that describe a connection.
        connections: The latest connection of each thread, even if Django has closed it.
        is_request: Whether it is the visit to a request's own tenant, which can start from the user's bookmark.
    """

    def __init__(self, name: str | None, *, is_request: bool = False, database_id: str | None = None) -> None:
        self.name = name
        self.is_request = is_request
        self.states: dict[object, dict[str, Any]] = {}
        self.connections: dict[object, Connection] = {}
        self.has_ended = False
        self._database_id = database_id

    @property
    def database_id(self) -> str | None:
        """The first database that the visit has reached, or None before that. It never moves on to a namesake."""
        if self._database_id is None:
            confirmed = (one for one in [*self.connections.values()] if one._has_confirmed_database)
            self._database_id = next((one._database_id for one in confirmed), None)
        return self._database_id

    @database_id.setter
    def database_id(self, database_id: str) -> None:
        self._database_id = database_id

    def forget_database(self) -> None:
        """Let the visit reach a later database of the same name, because its own code has deleted this one."""
        self._database_id = None
        self.connections.clear()

    def in_transaction(self, owner: object) -> bool:
        """Return whether a thread is inside `atomic()`. The blocks around a `TestCase` do not count."""
        return not all(one._from_testcase for one in self.states.get(owner, {}).get("atomic_blocks", ()))
