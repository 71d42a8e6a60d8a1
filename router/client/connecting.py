"""Opens database handles."""

from __future__ import annotations

from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.hosting import PlacementMode
from raylite.router.client.admin import open_database_handle
from raylite.router.client.catalogue import check_is_string, find_database
from raylite.router.client.database import AsyncDatabase
from raylite.router.client.lifecycle import init, system_settings_async
from raylite.router.client.process import process
from raylite.router.client.regions import check_region_is_known
from raylite.router.client.runtime import client_region
from raylite.router.client.sync import Database
from raylite.router.execution.background import background


def connect(
    name: str,
    *,
    create: bool = False,
    region: str | None = None,
    location_hint: str | None = None,
    placement: str = "auto",
) -> Database:
    """Connect to a database by name.

    If this process is not yet connected to raylite, `connect` calls `init` automatically.

    Args:
        name: The database's name: 1 to 64 ASCII letters, digits, `-` and `_`, starting with a letter or digit.
        create: Whether to create the database if it does not exist.
        region: The client's region, which determines the nearest replica. The default is the region of this node.
        location_hint: The preferred region for the primary of a new database. The default is the client's region.
        placement: Where a new database runs: `"dedicated"` in its own Ray actors, or `"shared"` in a host together with
            other databases. `"auto"` follows the system's `placement` setting. An existing database is not changed.

    Returns:
        A handle for the database.

    Raises:
        DatabaseNotFound: The database does not exist, and `create` is false.
        InvalidName: The name, region or location hint is invalid.
        ParameterError: `placement` is invalid.
        Unavailable: raylite's registry of databases did not respond, or too few followers are available to create the
            database.

    Example:
        ```python
        db = raylite.connect("notes", create=True)
        db.exec("CREATE TABLE IF NOT EXISTS notes (id INTEGER PRIMARY KEY, body TEXT)")
        db.prepare("INSERT INTO notes (body) VALUES (?)").bind("hello").run()
        ```
    """
    init()
    work = connect_async(name, create=create, region=region, location_hint=location_hint, placement=placement)
    return Database(background.run(work))


async def connect_async(
    name: str,
    *,
    create: bool = False,
    region: str | None = None,
    location_hint: str | None = None,
    placement: str = "auto",
) -> AsyncDatabase:
    """Connect to a database from asyncio code. Use the returned handle on one event loop at a time.

    The loop's connections close when `asyncio.run` returns. The handle reconnects if a later loop uses it.
    See `connect` for the arguments and errors.

    Example:
        ```python
        import asyncio


        async def count_orders():
            db = await raylite.connect_async("shop")
            return await db.prepare("SELECT count(*) AS n FROM orders").first("n")


        assert asyncio.run(count_orders()) == 2
        ```
    """
    check_is_string(name, "the database's name")
    mode = PlacementMode.parse(placement)
    joined = await system_settings_async()
    here = region or client_region(joined)
    if region:
        await check_region_is_known(joined, region)
    runtime = await process.runtime_for_running_loop(joined)
    entry = await find_database(name, create=create, hint=location_hint or "", near=here, placement=mode)
    return open_database_handle(runtime, entry, here)


async def open_database_from_entry(entry: DatabaseEntry) -> AsyncDatabase:
    """Return an `AsyncDatabase` for a catalogue entry that was already fetched, without a call to the registry."""
    joined = await system_settings_async()
    return open_database_handle(await process.runtime_for_running_loop(joined), entry, client_region(joined))
