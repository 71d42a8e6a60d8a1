"""Lets Django write its sessions and its database cache in a read-only request.

A view causes such writes by reading: `request.user` ends or renames a stale session, and `cache.get` deletes an
expired entry.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, wraps
from typing import Any

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.db import SessionStore
from django.core.cache.backends.db import DatabaseCache
from django.db import connections

from raylite.integrations.dbapi.django_backend import DatabaseWrapper, is_request_read_only


def _permitted(method: Callable[..., Any]) -> Callable[..., Any]:
    """A snapshot can neither write nor see the write, so other connections stand in for those that have one."""

    @wraps(method)
    def run(*arguments: Any, **options: Any) -> Any:
        with ExitStack() as cleanup:
            cleanup.callback(is_request_read_only.reset, is_request_read_only.set(False))
            for own in connections.all(initialized_only=True):
                if isinstance(own, DatabaseWrapper) and own.connection and own.connection._is_in_snapshot:
                    connections[own.alias] = other = connections.create_connection(own.alias)
                    cleanup.callback(other.close)
                    cleanup.callback(connections.__setitem__, own.alias, own)
                    own.connection._enter_scope(None)  # after its snapshot, it starts at the primary again
            return method(*arguments, **options)

    return run


def _permitted_async(method: Callable[..., Any], blocking: Callable[..., Any]) -> Callable[..., Any]:
    """Connections belong to a thread, so the blocking method does the work."""

    @wraps(method)
    async def run(*arguments: Any, **options: Any) -> Any:
        return await (sync_to_async(blocking) if is_request_read_only.get() else method)(
            *arguments, **options
        )

    return run


@cache
def permit_housekeeping() -> None:
    """Wrap the methods that use the two tables. The cache's reads are among them, because they must see its writes."""
    for name in ("get_many", "has_key", "clear", "_base_set", "_base_delete_many"):
        setattr(DatabaseCache, name, _permitted(getattr(DatabaseCache, name)))
    for name in ("save", "delete"):
        setattr(SessionStore, name, blocking := _permitted(getattr(SessionStore, name)))
        setattr(SessionStore, f"a{name}", _permitted_async(getattr(SessionStore, f"a{name}"), blocking))
