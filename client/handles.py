"""Builds database handles."""

from __future__ import annotations

from raylite.client.admin import DatabaseAdmin
from raylite.client.database import AsyncDatabase
from raylite.client.handle_router import HandleRouter
from raylite.router.query.router import Router


def database_on(router: Router, database_id: str, seconds: float | None = None) -> AsyncDatabase:
    """Return a handle that sends its administrative operations the way that `router` sends its queries."""
    if isinstance(router, HandleRouter):
        return AsyncDatabase(router, database_id, DatabaseAdmin(router, database_id), seconds)
    from raylite.client.by_url import GatewayAdmin  # noqa: PLC0415 - it imports the HTTP library

    return AsyncDatabase(router, database_id, GatewayAdmin(router), seconds)
