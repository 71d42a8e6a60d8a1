"""Opens database handles."""

# ruff: noqa: PLC0415 - a program imports only the client that it uses, by name or by URL

from __future__ import annotations

from collections.abc import Iterable

from raylite.client.catalogue import check_is_string, uses_gateway
from raylite.client.database import AsyncDatabase
from raylite.client.sync import Database
from raylite.policies.placement.location import LocationRequest
from raylite.protocol.database_limits import DatabaseLimits, limits_of_new_database
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.hosting import PlacementMode
from raylite.router.background import background
from raylite.router.remote.address import default_url, is_url


def connect(
    name: str | None = None,
    *,
    create: bool = False,
    region: str | None = None,
    location_hint: str | None = None,
    placement: str = "auto",
    token: str | None = None,
    durability: str | None = None,
    allowed_regions: Iterable[str] | None = None,
    jurisdiction: str | None = None,
    limits: DatabaseLimits | None = None,
) -> Database:
    """Connect to a database by name or by URL.

    For a name, `connect` calls `init` if this process is not yet connected to raylite. A
    [URL](../guides/connecting.md) needs no Ray cluster in this process.

    Args:
        name: The database's name: 1 to 64 ASCII letters, digits, `-` and `_`, starting with a letter or digit. Or
            its URL, such as `http://HOST:8787/db/NAME`. The default is the environment variable `RAYLITE_URL`.
        create: Whether to create the database if it does not exist.
        region: The client's region, which determines the nearest replica. The default is the environment variable
            `RAYLITE_REGION`, or else the region of this node. A URL has the region of its gateway.
        location_hint: The preferred region for the primary of a new database. The default is the client's region.
        placement: Where a new database runs: `"dedicated"` in its own Ray actors, or `"shared"` in a host together with
            other databases. `"isolated"` is like `"dedicated"`, but does not use a host even during a failover.
            `"auto"` follows the system's `placement` setting. An existing database is not changed.
        token: The API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.
        durability: `"region"` or `"multi-region"` for a new database. The default is the system's setting.
        allowed_regions: The only regions that may [store](../operations/regions.md) a new database.
        jurisdiction: The name of a jurisdiction, whose regions are then the allowed ones.
        limits: The `DatabaseLimits` of a new database, which never exists without them.

    Returns:
        A handle for the database.

    Raises:
        DatabaseNotFound: The database does not exist, and `create` is false.
        InvalidName: The name, region or location hint is invalid.
        NotAllowed: No jurisdiction has cold storage in `allowed_regions`, or the database exists with less restriction.
        ParameterError: The URL or another option is invalid.
        Unauthorized: The gateway rejected the token.
        Unavailable: raylite's registry of databases did not respond, or too few followers are available to create the
            database.

    Example:
        ```python
        db = raylite.connect("notes", create=True)
        db.exec("CREATE TABLE IF NOT EXISTS notes (id INTEGER PRIMARY KEY, body TEXT)")
        db.prepare("INSERT INTO notes (body) VALUES (?)").bind("hello").run()
        ```
    """
    if name is not None and not uses_gateway(name, token):
        from raylite.client.lifecycle import init

        init()
    work = connect_async(
        name,
        create=create,
        region=region,
        location_hint=location_hint,
        placement=placement,
        token=token,
        durability=durability,
        allowed_regions=allowed_regions,
        jurisdiction=jurisdiction,
        limits=limits,
    )
    return Database(background.run(work))


async def connect_async(
    name: str | None = None,
    *,
    create: bool = False,
    region: str | None = None,
    location_hint: str | None = None,
    placement: str = "auto",
    token: str | None = None,
    durability: str | None = None,
    allowed_regions: Iterable[str] | None = None,
    jurisdiction: str | None = None,
    limits: DatabaseLimits | None = None,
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
    name = default_url() if name is None else name
    check_is_string(name, "the database's name")
    mode = PlacementMode.parse(placement)
    where = LocationRequest.parse(durability, allowed_regions, jurisdiction)
    changes = limits_of_new_database(limits)
    if uses_gateway(name, token):
        from raylite.client import by_url

        if region:
            raise ParameterError(
                "`region` does not apply to a URL", "Use the URL of a gateway in that region."
            )
        return await by_url.connect(
            name,
            token,
            create=create,
            location_hint=location_hint or "",
            placement=mode,
            where=where,
            limits=changes,
        )
    from raylite.client import by_name

    return await by_name.connect(
        name,
        region,
        create=create,
        location_hint=location_hint or "",
        placement=mode,
        where=where,
        limits=changes,
    )


def connect_in_cluster(database: str | Database, operation: str) -> Database:
    """Return a handle for an operation whose Ray tasks open the database by name, and could find another one."""
    if database.url if isinstance(database, Database) else is_url(database):
        raise NotAllowed(f"{operation} with a database's URL", "Connect by name, or use `stream` or `load`.")
    return database if isinstance(database, Database) else connect(database)
