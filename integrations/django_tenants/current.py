"""The current tenant. It is a context variable, so it follows `sync_to_async` and ends with its block."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError

from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.names import checked_database_name

if TYPE_CHECKING:
    from raylite.integrations.dbapi.connection import Connection

TEMPLATE: Final = "_template"
"""Stands for the template. It is not a valid name, so no request can ask for it."""


class NoTenant(ImproperlyConfigured, OperationalError):
    """A query ran outside a request of a tenant, and outside a `tenant` block.

    Start-up code that tolerates a missing database, as in `runserver`, catches one of the base classes.
    """


class Visit:
    """The connections of one request or block to one tenant.

    Attributes:
        states: For each thread's `DatabaseWrapper`, its attributes that describe a connection.
        connections: The latest connection of each thread, even if Django has closed it.
        cookie: A request's untrusted bookmark or "". It is None outside a request.
    """

    def __init__(self, name: str | None, cookie: str | None = None) -> None:
        self.name = name
        self.cookie = cookie
        self.states: dict[object, dict[str, Any]] = {}
        self.connections: dict[object, Connection] = {}
        self.has_ended = False
        self._earlier_bookmark = ""

    @property
    def written_bookmark(self) -> str:
        """A bookmark that includes the visit's writes, or "" if it has changed no row."""
        written = [one.bookmark for one in [*self.connections.values()] if one.total_changes]
        return max([self._earlier_bookmark, *written])

    def add_connection(self, owner: object, connection: Connection) -> None:
        """Record a thread's new connection."""
        self._earlier_bookmark = self.written_bookmark
        self.connections[owner] = connection


class _Frame(NamedTuple):
    visit: Visit
    outer: _Frame | None


_frame: Final[ContextVar[_Frame]] = ContextVar("raylite.tenant")
_outermost = _Frame(Visit(None), None)


def set_default_tenant(name: str | None) -> None:
    """Choose the tenant outside all blocks. Only tests have one, because Django's test cases run queries there."""
    global _outermost  # noqa: PLW0603 - it applies to all threads
    _outermost = _Frame(Visit(name), None)


def current_visit() -> Visit:
    """Return the visit of the innermost block."""
    return _frame.get(_outermost).visit


def enclosing_visits() -> Iterator[Visit]:
    """Yield the visits of all blocks around the caller, innermost first."""
    frame: _Frame | None = _frame.get(_outermost)
    while frame is not None:
        yield frame.visit
        frame = frame.outer


@contextmanager
def resume(visit: Visit) -> Generator[Visit]:
    """Make a visit the current one for the block."""
    token = _frame.set(_Frame(visit, _frame.get(_outermost)))
    try:
        yield visit
    finally:
        _frame.reset(token)


@contextmanager
def visiting(name: str | None, cookie: str | None = None) -> Generator[Visit]:
    """Begin a visit, or continue an enclosing one to the same tenant, so that its transaction covers the block."""
    outer = next((one for one in enclosing_visits() if one.name == name and not one.has_ended), None)
    visit = outer or Visit(name, cookie)
    try:
        with resume(visit):
            yield visit
    finally:
        if outer is None:
            visit.has_ended = True


def checked_tenant_name(name: str) -> str:
    """Return a valid name, or raise `InvalidName`. Unlike a database's name, it may be a UUID."""
    return name if is_database_id(name) else checked_database_name(name)


@contextmanager
def tenant(name: str) -> Generator[None]:
    """Send the block's queries to a tenant's database. It works in async code, and blocks can be nested.

    Args:
        name: The tenant's name, which takes the place of the `*` in the database's `NAME`.

    Raises:
        InvalidName: The name has other characters than ASCII letters, digits, `-` and `_`.
    """
    with visiting(checked_tenant_name(name)):
        yield


def template() -> AbstractContextManager[object]:
    """Send the block's queries to the template, for example to add rows that every new tenant gets."""
    return visiting(TEMPLATE)


def current_tenant() -> str | None:
    """Return the name of the current tenant, `"_template"` for the template, or None."""
    return current_visit().name
