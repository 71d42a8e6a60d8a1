"""Lists, creates, finds and deletes databases through the registry."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from raylite.client.lifecycle import init, system_settings_async
from raylite.client.process import process
from raylite.client.runtime import client_region
from raylite.policies.placement.location import ANYWHERE, LocationRequest
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, PageOfDatabaseEntries
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import DatabaseNotFound, NoQuorum, ParameterError, Unreachable
from raylite.protocol.hosting import PlacementMode
from raylite.router.background import background
from raylite.router.remote.address import is_url
from raylite.runtime.ports.actors import RegistryMethods
from raylite.runtime.ports.rpc import outcome_unknown_if_unreachable

ResultT = TypeVar("ResultT")
DATABASES_PER_PAGE: Final = 500
"""The number of databases that a client fetches from the registry in one request, and keeps in memory at a time."""


def list_databases(pattern: str = "*", *, token: str | None = None) -> list[str]:
    """Return the names of the databases, in sorted order. The call does not wake a hibernating database.

    The call blocks. On an event loop, use `await asyncio.to_thread(raylite.list_databases)`.

    Args:
        pattern: A case-sensitive GLOB pattern that the names must match, such as `tenant-*`. To ask a gateway, give
            its URL, as in `http://HOST:8787` or `http://HOST:8787/db/tenant-*`.
        token: The API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.

    Returns:
        The matching names. The list is empty if no database matches.

    Raises:
        ParameterError: `pattern` is not a string.
        Unavailable: raylite's registry of databases did not respond.

    Example:
        ```python
        assert "shop" in raylite.list_databases()
        assert raylite.list_databases("tenant-*") == []
        ```
    """
    check_is_string(pattern, "the pattern")
    if uses_gateway(pattern, token):
        from raylite.client import by_url  # noqa: PLC0415 - it imports the HTTP library

        return background.run(by_url.list_databases(pattern, token))
    init()
    return (
        background.run(_matching_database_names(pattern)) if pattern else []
    )  # the registry reads "" as "*"


async def _matching_database_names(pattern: str) -> list[str]:
    names: list[str] = []
    while entries := (
        await fetch_database_list_page(pattern, names[-1] if names else "", DATABASES_PER_PAGE)
    ).entries:
        names += [entry.name for entry in entries]
    return names


async def fetch_database_list_page(
    pattern: str, after: str, limit: int, offset: int = 0
) -> PageOfDatabaseEntries:
    """Fetch from the registry up to `limit` databases whose names match a GLOB pattern.

    Only names that sort after `after` count, and the first `offset` of those are skipped.
    """
    await system_settings_async()
    return await call_registry_with_retries(
        lambda registry: registry.list_database_page(pattern, after, limit, offset)
    )


async def create_database(
    name: str,
    *,
    location_hint: str = "",
    replication: str = "auto",
    placement: str = "auto",
    where: LocationRequest = ANYWHERE,
) -> DatabaseEntry:
    """Create a database, and return its entry in the registry's catalogue.

    Raises:
        DatabaseExists: The name is in use.
        InvalidName: The name is not valid.
        OutcomeUnknown: The database may or may not have been created.
    """
    mode = PlacementMode.parse(placement)
    near = client_region(await system_settings_async())
    with outcome_unknown_if_unreachable(name):
        return await process.peers.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).create(
            name, location_hint, near, replication, "", None, "", mode.value, where
        )


def delete_database(name: str, *, missing_ok: bool = False, token: str | None = None) -> None:
    """Delete a database and all of its data. Queries on its existing handles then raise `DatabaseNotFound`.

    With cold storage, the command `raylite undelete` can recover the database until its retention period ends. The
    call blocks. On an event loop, use `await asyncio.to_thread(raylite.delete_database, name)`.

    Args:
        name: The database's name or URL. It is never read as a pattern.
        missing_ok: Whether to do nothing if the database does not exist.
        token: The API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.

    Raises:
        DatabaseNotFound: The database does not exist, and `missing_ok` is false.
        Unavailable: raylite's registry of databases is not available. Nothing was deleted.
        OutcomeUnknown: The database may or may not have been deleted.

    Example:
        ```python
        raylite.connect("scratch", create=True)
        raylite.delete_database("scratch")
        assert "scratch" not in raylite.list_databases()
        ```
    """
    check_is_string(name, "the database's name")
    try:
        if uses_gateway(name, token):
            from raylite.client import by_url  # noqa: PLC0415 - it imports the HTTP library

            background.run(by_url.delete_database(name, token))
            return
        init()
        with outcome_unknown_if_unreachable(name):
            background.run(process.peers.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).delete(name))
    except DatabaseNotFound:
        if not missing_ok:
            raise


def undelete_database(name: str, new_name: str = "") -> DatabaseEntry:
    """Recover a deleted database, by its name or id, while cold storage still retains it.

    `new_name` is required if another database now has the name.

    Raises:
        DatabaseNotFound: No such deleted database is retained.
        DatabaseExists: The name is in use.
        NotAllowed: Cold storage is disabled.
        OutcomeUnknown: The database may or may not have been recovered.
    """
    init()
    with outcome_unknown_if_unreachable(new_name or name):
        seconds = limits.COLD_FLUSH_TIMEOUT_SECONDS + 2 * limits.ACTOR_START_TIMEOUT_SECONDS
        return background.run(process.peers.registry_proxy(seconds).undelete(name, new_name))


async def find_database(
    name: str,
    *,
    create: bool,
    hint: str,
    near: str,
    placement: PlacementMode,
    where: LocationRequest = ANYWHERE,
) -> DatabaseEntry:
    """Return a database's catalogue entry. With `create`, create the database if it does not exist."""
    if create:
        return await call_registry_with_retries(
            lambda registry: registry.get_or_create_database(name, hint, near, placement.value, where)
        )
    return await call_registry_with_retries(lambda registry: registry.lookup(name))


def uses_gateway(name: str, token: str | None) -> bool:
    """Return whether `name` is a URL. Raise `ParameterError` for a token without a URL, which would limit nothing."""
    if token and not is_url(name):
        raise ParameterError(
            "a token applies only to a URL", "Give the database as http://HOST:8787/db/NAME."
        )
    return is_url(name)


def check_is_string(value: object, what: str) -> None:
    """Raise `ParameterError` if a name or pattern is not a string."""
    if not isinstance(value, str):
        raise ParameterError(f"{what} must be a str, not {type(value).__name__}")


async def call_registry_with_retries(ask: Callable[[RegistryMethods], Awaitable[ResultT]]) -> ResultT:
    """Call the registry actor through `ask`, which must be idempotent, and return the result.

    Retry for a limited time while the registry is unreachable or has no quorum.
    """
    config = process.settings.config if process.settings else DEFAULT_CONFIG
    quorum_seconds = min(config.query_seconds, limits.ACTOR_START_TIMEOUT_SECONDS)
    began = time.monotonic()
    deadline = began + limits.ACTOR_START_TIMEOUT_SECONDS
    while True:
        left = deadline - time.monotonic()
        try:
            return await ask(process.peers.registry_proxy(max(0.1, left)))
        except (Unreachable, NoQuorum) as error:
            patience = quorum_seconds if isinstance(error, NoQuorum) else limits.ACTOR_START_TIMEOUT_SECONDS
            if time.monotonic() >= began + patience:
                raise
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
