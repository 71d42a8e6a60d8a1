"""Opens database handles."""

from __future__ import annotations

import asyncio
import os
from functools import partial

from raylite.actors.platform.executor import to_daemon_thread
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import NotAllowed
from raylite.policies.hosting import PlacementMode
from raylite.policies.system import Settings
from raylite.router.client.catalogue import check_str, find_database
from raylite.router.client.database import AsyncDatabase
from raylite.router.client.handle_router import SystemReference
from raylite.router.client.lifecycle import init, join_for_handle, joined_settings
from raylite.router.client.process import process
from raylite.router.client.regions import check_region
from raylite.router.client.runtime import Runtime, own_region
from raylite.router.client.sync import Database
from raylite.router.execution.background import background
from raylite.router.transport.caller import FORKED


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
    check_str(name, "the database's name")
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


async def runtime_of(system: SystemReference) -> Runtime:
    """Return this event loop's runtime for the system of a detached handle. Join that system, but never start one.

    Raises:
        NotAllowed: This process was forked, uses another system, or does not run the handle's local system.
        Unreachable: The system is not running.
    """
    if process.is_forked:
        raise NotAllowed(*FORKED)
    if system.data_dir and not process.is_connected:
        await to_daemon_thread(partial(join_for_handle, system.data_dir))
    joined = process.settings
    if joined is not None and joined.system_id == system.system_id:
        return await _runtime(joined)
    if not system.data_dir:
        raise NotAllowed(
            "using a handle of a `raylite.local()` system in another process, or after that system has stopped,",
            "To share a database with Ray tasks or other processes, run raylite on Ray: omit `raylite.local()`.",
        )
    raise NotAllowed(
        f"using a handle of the raylite system in {system.data_dir} in a process that uses another system",
        "Connect to the database by name instead.",
    )


async def _runtime(joined: Settings) -> Runtime:
    loop, runtimes = asyncio.get_running_loop(), process.runtimes
    if (runtime := runtimes.get(loop)) is not None:
        return runtime
    for known in list(runtimes):
        if (
            known.is_closed()
        ):  # without closing its generators, so the garbage collector must close its sockets
            runtimes.pop(known, None)
    streams = os.environ.get("RAYLITE_CALLS", "stream") != "ray"
    runtime = runtimes[loop] = Runtime(
        joined, streams=streams, around=process.around, is_local=process.local is not None
    )
    await runtime.close_with_loop(partial(runtimes.pop, loop, None))
    return runtime
