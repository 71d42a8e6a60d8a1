"""The functions of `raylite.migrations`."""

from __future__ import annotations

import asyncio
import warnings
from contextlib import aclosing
from operator import attrgetter
from os import PathLike
from pathlib import Path
from tempfile import TemporaryDirectory

from raylite.client.catalogue import check_is_string, uses_gateway
from raylite.client.database import AsyncDatabase
from raylite.client.sync import Database
from raylite.integrations.migrations.migrations import (
    apply_migration,
    find_pending_migrations,
    list_migration_files,
    stage_migration_files,
)
from raylite.integrations.migrations.report import MigrationReport, build_report, changed_file_warnings
from raylite.integrations.migrations.rollout import roll_out_migrations
from raylite.protocol import limits
from raylite.protocol.errors import Error, ParameterError, PartlyApplied
from raylite.router.background import background, run_read_only_coroutine
from raylite.router.remote.address import database_name


def apply(database: Database, folder: str | PathLike[str] = "migrations") -> list[str]:
    """Apply the pending migrations in order, each in its own transaction, as `raylite migrations apply` does.

    Several processes may call this at once, and each migration still runs once. A file that is skipped, or has changed
    since it was applied, causes a `RuntimeWarning`.

    Args:
        database: The database. A handle that has a URL needs an `admin` token. A migration may exceed the
            database's size limit, unless that token is restricted to one database.
        folder: The folder that holds the migration files.

    Returns:
        The names of the migrations that this call applied.

    Raises:
        ParameterError: The folder does not exist, or the first pending file has no statements.
        StatementError: The first pending migration failed, and was rolled back.
        PartlyApplied: A later migration failed, and was rolled back. The earlier ones stay applied.
        OutcomeUnknown: A migration may or may not have been applied. Calling `apply` again is safe.

    Example:
        ```python
        from pathlib import Path

        from raylite import migrations

        Path("migrations").mkdir()
        Path("migrations/0001_notes.sql").write_text("CREATE TABLE notes (body TEXT);")
        assert migrations.apply(db) == ["0001_notes.sql"]
        assert migrations.pending(db) == []
        ```
    """
    return background.run(apply_async(database.inner, folder))


def pending(database: Database, folder: str | PathLike[str] = "migrations") -> list[str]:
    """Return the names of the migrations that the database has not applied, in order. See `apply`."""
    return run_read_only_coroutine(pending_async(database.inner, folder))


async def apply_async(database: AsyncDatabase, folder: str | PathLike[str] = "migrations") -> list[str]:
    """Apply the pending migrations from asyncio code. See `apply`."""
    applied: list[str] = []
    for migration in await find_pending_migrations(database, Path(folder), _warn):
        try:
            if await apply_migration(database, migration):
                applied.append(migration.name)
        except Error as error:
            if not applied or error.may_have_applied:
                raise
            kept = f"These migrations were applied and stay applied: {', '.join(applied)}."
            raise PartlyApplied(type(error).__name__, error.summary, kept) from error
    return applied


async def pending_async(database: AsyncDatabase, folder: str | PathLike[str] = "migrations") -> list[str]:
    """Return the names of the pending migrations from asyncio code. See `apply`."""
    return [one.name for one in await find_pending_migrations(database, Path(folder), _warn)]


def apply_all(
    pattern: str,
    folder: str | PathLike[str] = "migrations",
    *,
    parallel: int = limits.DEFAULT_MULTI_DATABASE_CONCURRENCY,
    token: str | None = None,
) -> MigrationReport:
    """Apply the pending migrations to every matching database, as `raylite migrations apply PATTERN` does.

    A database that fails does not stop the others, and raises no error, so check the report's `failed`. To resume
    after a failure or a crash, call again. A migration may exceed a database's size limit. See `apply` for warnings.

    Args:
        pattern: A GLOB pattern such as `tenant-*`, or a URL such as `http://HOST:8787/db/tenant-*`.
        folder: The folder that holds the migration files.
        parallel: The number of databases to migrate at the same time.
        token: For a URL, an API token with the `admin` scope for all databases. The default is the environment
            variable `RAYLITE_TOKEN`.

    Returns:
        The applied migrations and the failures, by database. The report is empty if no database matches.

    Raises:
        ParameterError: An argument or a migration file is invalid. No database was changed.
        Unavailable: The list of databases could not be read.

    Example:
        ```python
        from pathlib import Path

        from raylite import migrations

        Path("schema").mkdir()
        Path("schema/0001_tags.sql").write_text("CREATE TABLE tags (name TEXT);")
        report = migrations.apply_all("sho?", "schema")
        assert (report.applied, report.failed) == ({"shop": ["0001_tags.sql"]}, {})
        ```
    """
    return background.run(apply_all_async(pattern, folder, parallel=parallel, token=token))


async def apply_all_async(
    pattern: str,
    folder: str | PathLike[str] = "migrations",
    *,
    parallel: int = limits.DEFAULT_MULTI_DATABASE_CONCURRENCY,
    token: str | None = None,
) -> MigrationReport:
    """Apply the pending migrations to every matching database from asyncio code. See `apply_all`."""
    check_is_string(pattern, "the pattern")
    if not (database_name(pattern) if uses_gateway(pattern, token) else pattern):
        raise ParameterError("no pattern was given", "Write tenant-*, or end the URL with /db/tenant-*.")
    if type(parallel) is not int or not 1 <= parallel <= limits.MAX_MULTI_DATABASE_CONCURRENCY:
        raise ParameterError(
            f"parallel must be from 1 to {limits.MAX_MULTI_DATABASE_CONCURRENCY}, not {parallel!r}"
        )
    with TemporaryDirectory(prefix="raylite-migration-") as temporary:
        staged = await asyncio.to_thread(
            lambda: stage_migration_files(list_migration_files(Path(folder)), Path(temporary))
        )
        async with aclosing(
            roll_out_migrations(pattern, staged, parallel, apply=True, token=token)
        ) as results:
            outcomes = sorted([one async for one in results], key=attrgetter("database"))
    skipped = dict.fromkeys(warning for one in outcomes for warning in one.warnings)
    for warning in (*skipped, *changed_file_warnings(outcomes)):
        _warn(warning)
    return build_report(outcomes)


def _warn(message: str) -> None:
    warnings.warn(message.removeprefix("Warning: "), RuntimeWarning, stacklevel=2)
