"""Reads the catalogue of databases from the registry, in pages."""

from __future__ import annotations

from typing import Final

from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, PageOfDatabaseEntries
from raylite.runtime.ports.registry import ListEntries, ListEntriesById, RegistryClient
from raylite.runtime.ports.rpc import ActorMethodCaller

DATABASES_PER_LISTING_PAGE: Final = 500
"""Number of databases that one call fetches, so that a long list does not stall the registry."""


async def list_every_database(call: ActorMethodCaller) -> list[DatabaseEntry]:
    """Return all databases, sorted by name. Unlike `fetch_database_page`, this skips none that is renamed."""
    registry = RegistryClient(call)
    entries: list[DatabaseEntry] = []
    while True:
        after = entries[-1].database_id if entries else ""
        entries += (page := await registry.perform(ListEntriesById(after, DATABASES_PER_LISTING_PAGE)))
        if len(page) < DATABASES_PER_LISTING_PAGE:
            return sorted(entries, key=lambda one: one.name)


async def fetch_database_page(
    call: ActorMethodCaller,
    pattern: str = "",
    *,
    after: str = "",
    limit: int | None = None,
    offset: int = 0,
    awake: bool = False,
    seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS,
) -> PageOfDatabaseEntries:
    """Return up to `limit` matching databases, sorted by name, in as many calls to the registry as needed.

    Each call may take `seconds`. The result is not a snapshot: a database that is created, renamed or deleted meanwhile
    may or may not be in it.
    """
    registry = RegistryClient(call)
    entries: list[DatabaseEntry] = []
    while True:
        count = (
            DATABASES_PER_LISTING_PAGE
            if limit is None
            else min(DATABASES_PER_LISTING_PAGE, limit - len(entries))
        )
        page = await registry.perform(ListEntries(pattern, after, count, offset, awake), seconds)
        entries += page.entries
        if len(page.entries) < count or len(entries) == limit:
            return PageOfDatabaseEntries(tuple(entries), page.total_matches)
        after = entries[-1].name
        offset = 0
