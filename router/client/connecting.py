"""Opens database handles."""

from __future__ import annotations

import asyncio
import os

from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.hosting import PlacementMode
from raylite.policies.system import Settings
from raylite.router.client.background import background
from raylite.router.client.catalogue import find_database
from raylite.router.client.database import AsyncDatabase
from raylite.router.client.lifecycle import (
    init,
    joined_settings,
)
from raylite.router.client.process import process
from raylite.router.client.regions import check_region
from raylite.router.client.runtime import Runtime, own_region
from raylite.router.client.sync import Database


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
    """Connect to a database from asyncio code. Use the returned handle only on the event loop that awaited this call.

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
    mode = PlacementMode.parse(placement)
    joined = await joined_settings()
    here = region or own_region(joined)
    if region:
        await check_region(joined, region)
    runtime = await _runtime(joined)
    entry = await find_database(name, create=create, hint=location_hint or "", near=here, placement=mode)
    return await runtime.open(entry, here)


async def open_entry(entry: DatabaseEntry) -> AsyncDatabase:
    """Return a handle for a catalogue entry, without a call to the registry."""
    joined = await joined_settings()
    return await (await _runtime(joined)).open(entry, own_region(joined))


async def _runtime(joined: Settings) -> Runtime:
    loop = asyncio.get_running_loop()
    if loop not in process.runtimes:
        for known in process.runtimes.keyrefs():
            if (ended := known()) is not None and ended.is_closed():
                process.runtimes.pop(ended, None)  # and with it what connections its program did not close
        streams = os.environ.get("RAYLITE_CALLS", "stream") != "ray"
        process.runtimes[loop] = Runtime(joined, streams=streams, around=process.around)
    return process.runtimes[loop]
