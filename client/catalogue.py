"""Lists, creates, renames, deletes and undeletes databases, by name or by URL."""

# ruff: noqa: PLC0415 - a program imports only the client that it uses, by name or by URL

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raylite.client import known_databases
from raylite.client.admin.port import Admin
from raylite.policies.placement.location import LocationRequest
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.database_limits import DatabaseLimits, limits_of_new_database
from raylite.protocol.errors import DatabaseNotFound, ParameterError
from raylite.protocol.features.erasure import DeletedDatabaseInfo, Erasure
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.names import checked_database_name
from raylite.router.background import background
from raylite.router.remote.address import DatabaseUrl, is_url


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
    admin, selected = choose_admin(pattern, token)
    return (
        [one.name for one in background.run(admin.send(ops.ListDatabases(selected))).databases]
        if pattern
        else []
    )


def create_database(
    name: str,
    *,
    location_hint: str | None = None,
    replication: str = "auto",
    placement: str = "auto",
    durability: str | None = None,
    allowed_regions: Iterable[str] | None = None,
    jurisdiction: str | None = None,
    limits: DatabaseLimits | None = None,
    token: str | None = None,
) -> DatabaseInfo:
    """Create an empty database. Unlike `connect` with `create=True`, this fails if the name is in use.

    The call blocks. See `connect` for the other arguments.

    Args:
        name: The database's name or URL.
        replication: Where read replicas run: `"auto"` in every region that has a node, `"disabled"` nowhere, or in a
            comma-separated list of regions.

    Returns:
        The new database, which has no actors until its first query.

    Raises:
        DatabaseExists: The name is in use.
        InvalidName: The name or a region is invalid.
        OutcomeUnknown: The database may or may not have been created.

    Example:
        ```python
        assert raylite.create_database("ledger", replication="disabled").replicas == ()
        ```
    """
    check_is_string(replication, "replication")
    mode = PlacementMode.parse(placement)
    where = LocationRequest.parse(durability, allowed_regions, jurisdiction)
    admin, name = _admin_and_name(name, token)
    operation = ops.CreateDatabase(
        name,
        location_hint or "",
        replication,
        mode,
        where.durability,
        where.allowed_regions,
        where.jurisdiction,
        limits=limits_of_new_database(limits),
    )
    return background.run(admin.send(operation))


def rename_database(name: str, new_name: str, *, token: str | None = None) -> DatabaseInfo:
    """Give a database another name. Its id, history, bookmarks and tokens stay. The call blocks.

    Queries on existing handles then raise `DatabaseNotFound`, even if another database takes the old name.

    Args:
        name: The database's name or URL.
        new_name: The new name, without a URL.
        token: The API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.

    Returns:
        The renamed database.

    Raises:
        DatabaseNotFound: The database does not exist.
        DatabaseExists: The new name is in use.
        InvalidName: The new name is invalid.
        Unavailable: The database is failing over, or is busy with a script, import or restore. It keeps its name.
        OutcomeUnknown: The database has one of the two names.

    Example:
        ```python
        before = raylite.create_database("trial")
        assert raylite.rename_database("trial", "customer").database_id == before.database_id
        ```
    """
    check_is_string(new_name, "the new name")
    admin, name = _admin_and_name(name, token)
    known_databases.forget(name)
    return background.run(admin.send(ops.RenameDatabase(new_name, database=name)))


def delete_database(
    name: str, *, missing_ok: bool = False, erase: bool = False, force: bool = False, token: str | None = None
) -> Erasure | None:
    """Delete a database. Queries on its existing handles then raise `DatabaseNotFound`.

    With cold storage, `undelete_database` can recover the database until its retention period ends. The call
    blocks. On an event loop, use `await asyncio.to_thread(raylite.delete_database, name)`.

    Args:
        name: The database's name or URL. It is never read as a pattern.
        missing_ok: Whether to do nothing if the database does not exist.
        erase: Whether to [remove its data](../guides/tenants.md#erase-a-tenant) from the nodes and cold storage now,
            so that it cannot be undeleted. `name` can then also be an id, or the name of a deleted database.
        force: Whether to delete the database even if its last writes cannot be uploaded to cold storage.
        token: The API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.

    Returns:
        With `erase`, the report of what remains. Otherwise None.

    Raises:
        DatabaseNotFound: The database does not exist, and `missing_ok` is false.
        NotAllowed: The database is protected, or an erasure needs an id because several deleted databases had the name.
        Unavailable: raylite's registry of databases is not available, or the last writes could not be uploaded.
            Nothing was deleted.
        OutcomeUnknown: The database may or may not have been deleted.

    Example:
        ```python
        raylite.connect("scratch", create=True)
        raylite.delete_database("scratch")
        assert "scratch" not in raylite.list_databases()
        assert raylite.delete_database("scratch", erase=True).is_complete
        ```
    """
    try:
        admin, name = _admin_and_name(name, token)
        known_databases.forget(name)
        if erase:
            return background.run(admin.send(ops.EraseDatabase(database=name)))
        background.run(admin.send(ops.DeleteDatabase(bool(force), database=name)))
    except DatabaseNotFound:
        if not missing_ok:
            raise
    return None


def list_deleted_databases(pattern: str = "*", *, token: str | None = None) -> list[DeletedDatabaseInfo]:
    """Return the deleted databases whose data is still stored, sorted by name. The call blocks.

    Args:
        pattern: A GLOB pattern or a URL, as for `list_databases`.
        token: The API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.

    Returns:
        The databases that can be undeleted, and those whose erasure is not complete.

    Example:
        ```python
        raylite.connect("expired-trial", create=True)
        raylite.delete_database("expired-trial")
        assert [one.name for one in raylite.list_deleted_databases("expired-*")] == ["expired-trial"]
        ```
    """
    check_is_string(pattern, "the pattern")
    admin, selected = choose_admin(pattern, token)
    return [*iterate_deleted_databases(admin, selected)] if pattern else []


def iterate_deleted_databases(admin: Admin, pattern: str, after: str = "") -> Iterator[DeletedDatabaseInfo]:
    """Yield the deleted databases whose names match a pattern and sort after `after`. This blocks for each page."""
    listing = ops.ListDeletedDatabases(pattern, after)
    while True:
        page = background.run(admin.send(listing)).databases
        yield from page
        if len(page) < listing.limit:
            return
        listing = ops.ListDeletedDatabases(pattern, page[-1].name, page[-1].database_id)


def undelete_database(name: str, new_name: str = "", *, token: str | None = None) -> DatabaseInfo:
    """Recover a deleted database from cold storage, with the data and limits that it had. The call blocks.

    The database gets a new id, so handles from before the deletion stay invalid. A database that exists is returned
    unchanged.

    Args:
        name: The deleted database's name or id, or a URL that ends with either.
        new_name: The name to give it. It is required if another database now has the former name.
        token: The API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.

    Returns:
        The recovered database.

    Raises:
        DatabaseNotFound: No such database was deleted within the retention period.
        DatabaseExists: The name is in use.
        NotAllowed: Cold storage is off, or has no data of the database.
        OutcomeUnknown: The database may or may not have been recovered.

    Example:
        ```python
        raylite.connect("drafts", create=True).exec("CREATE TABLE notes (body TEXT)")
        raylite.delete_database("drafts")
        assert raylite.undelete_database("drafts").name == "drafts"
        ```
    """
    check_is_string(new_name, "the new name")
    admin, name = _admin_and_name(name, token)
    return background.run(
        admin.send(ops.UndeleteDatabase(new_name and checked_database_name(new_name), database=name))
    )


def choose_admin(target: str, token: str | None = None) -> tuple[Admin, str]:
    """Return the `Admin` for a name, a pattern or a URL, and the name or pattern. Without a URL, call `init`."""
    if not uses_gateway(target, token):
        from raylite.client.admin.by_registry import RegistryAdmin
        from raylite.client.lifecycle import init, joined_runtime

        init()
        return RegistryAdmin(joined_runtime), target
    from raylite.client.admin.by_url import GatewayAdmin
    from raylite.router.remote.gateway import GatewayClient

    base, name = DatabaseUrl.parse(target)
    return GatewayAdmin(GatewayClient(base, token)), name


def _admin_and_name(target: str, token: str | None) -> tuple[Admin, str]:
    check_is_string(target, "the database's name")
    if is_url(target):
        DatabaseUrl.parse_with_name(target)
    return choose_admin(target, token)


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
