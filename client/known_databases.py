"""The handles that a process reuses, so that a web application's connection for each request costs no lookup."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from raylite.client.sync import Database
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.router.remote.address import TOKEN_VARIABLE, URL_VARIABLE

_handles: Final[BoundedStringKeyCache[Database]] = BoundedStringKeyCache(limits.KNOWN_DATABASES)


def find(target: str | None, region: str | None, token: str | None) -> Database | None:
    """Return the handle that was opened with these arguments. Another process may have deleted its database since."""
    database = _handles.get(_key(target, region, token))
    if database is not None and database._inner._executor.router.is_connected:
        executor = database._inner._executor
        with suppress(NotAllowed):  # the process has disconnected or forked
            route = executor.router.transport_and_route_directory()[1].cached_route(database.name)
            if route is not None and route.database_id == executor.database_id:
                return database
    return None


def add(target: str | None, region: str | None, token: str | None, database: Database) -> None:
    """Remember a handle that was just opened."""
    _handles.put(_key(target, region, token), database)


def forget(name: str) -> None:
    """Forget the databases that have this name in any system."""
    for key in [*_handles]:
        if (database := _handles.get(key)) is not None and database.name == name:
            _handles.pop(key, None)


def _key(target: str | None, region: str | None, token: str | None) -> str:
    target = os.environ.get(URL_VARIABLE) if target is None else target
    return repr((target, region, token, os.environ.get(TOKEN_VARIABLE)))
