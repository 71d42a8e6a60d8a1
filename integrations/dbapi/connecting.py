"""Opens DB-API connections."""

from __future__ import annotations

from collections.abc import Callable

from raylite.client import connecting, known_databases
from raylite.client.sync import Database
from raylite.integrations.dbapi import errors
from raylite.integrations.dbapi.connection import (
    DEFAULT_TIMEOUT_SECONDS,
    LEGACY_TRANSACTION_CONTROL,
    Connection,
    resolve_timeout,
)
from raylite.integrations.dbapi.seen import Seen
from raylite.policies.session import ALWAYS_PRIMARY, FIRST_PRIMARY
from raylite.protocol.hosting import PlacementMode


def connect(
    name: str | Database | None = None,
    *,
    region: str | None = None,
    create: bool = False,
    placement: str = "auto",
    consistency: str = ALWAYS_PRIMARY,
    timeout: float = DEFAULT_TIMEOUT_SECONDS,
    seen: Seen | None = None,
    isolation_level: str | None = "",
    autocommit: bool | int = LEGACY_TRANSACTION_CONTROL,
    factory: Callable[..., Connection] = Connection,
    token: str | None = None,
    transaction_seconds: float | None = None,
    check_same_thread: bool = True,
    cached_statements: int = 128,
    uri: bool = False,
    detect_types: int = 0,
) -> Connection:
    """Open a DB-API connection to a database.

    For a name, `connect` calls `raylite.init` if this process is not yet connected to raylite.

    Only a process's first connection to a database looks it up. If another process has deleted the database since, a
    later connection finds that out at its first statement, which then connects again.

    Args:
        name: The database's name or URL, or a `raylite.Database` handle. The default is `RAYLITE_URL`.
        region: The client's region, as for `raylite.connect`. It is ignored if `name` is a handle.
        create: Whether to create the database if it does not exist.
        placement: Where a new database runs, as for `raylite.connect`.
        consistency: With the default, every read sees every acknowledged write. `"first-primary"`,
            `"first-unconstrained"` or a bookmark lets reads use a replica, which may lag. See `Database.with_session`.
        timeout: The time limit for each statement, in seconds. A value below 1 is treated as 1. The default is the
            `query_seconds` setting.
        seen: A `Seen` object to share with other connections, so that they see each other's writes at a replica.
        isolation_level: The initial value of `Connection.isolation_level`.
        autocommit: The initial value of `Connection.autocommit`. True commits each statement separately.
        factory: A subclass of `Connection` to instantiate.
        token: The API token for a URL. The default is the environment variable `RAYLITE_TOKEN`.
        transaction_seconds: The initial value of `Connection.transaction_seconds`.
        check_same_thread: Ignored. Any thread may use a connection.
        cached_statements: Ignored.
        uri: Ignored. `name` is never a `file:` URI.
        detect_types: Only 0 is supported.

    Raises:
        NotSupportedError: `detect_types` is not 0.
        OperationalError: The database does not exist, or raylite did not respond.
        ProgrammingError: `name`, `region`, `placement` or `consistency` is invalid.

    Example:
        ```python
        from raylite import dbapi

        connection = dbapi.connect("shop")
        with connection:  # commits at the end of the block
            connection.execute("INSERT INTO orders (customer, qty) VALUES (?, ?)", ("linus", 2))
        assert connection.execute("SELECT count(*) FROM orders").fetchone() == (3,)
        connection.close()
        ```
    """
    if detect_types:
        raise errors.NotSupportedError(
            "raylite has no converters, so `detect_types` must be 0. Convert the values after you fetch them."
        )

    def look_up() -> Database:
        if not (name is None or isinstance(name, str)):
            return name
        database = connecting.connect(name, create=create, region=region, placement=placement, token=token)
        known_databases.add(name, region, token, database)
        return database

    with errors.translate_to_dbapi_errors():
        PlacementMode.parse(placement)
        known = known_databases.find(name, region, token) if name is None or isinstance(name, str) else None
        session = (known or look_up()).with_session(consistency)
        made = factory(session, resolve_timeout(session, timeout), seen, isolation_level, autocommit)
    made.is_current = consistency == FIRST_PRIMARY
    made.transaction_seconds = transaction_seconds
    if known is not None:
        made._reconnect = lambda: look_up().with_session(consistency)
    return made
