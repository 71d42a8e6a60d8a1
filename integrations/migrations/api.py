"""The functions of `raylite.migrations`."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing
from contextvars import copy_context
from functools import partial
from operator import attrgetter
from os import PathLike
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from raylite.client.database import AsyncDatabase
from raylite.client.matching import check_pattern, count_matching_databases, iterate_async_generator_blocking
from raylite.client.sync import Database
from raylite.integrations.migrations.frameworks import roll_out_with_framework
from raylite.integrations.migrations.migrations import (
    apply_migration,
    find_pending_migrations,
    list_migration_files,
    stage_migration_files,
)
from raylite.integrations.migrations.report import MigrationReport, build_report, changed_file_warnings
from raylite.integrations.migrations.rollout import check_parallel, roll_out_migrations
from raylite.protocol import limits
from raylite.protocol.errors import Error, PartlyApplied
from raylite.protocol.errors.extras import require_extra
from raylite.router.background import background, run_read_only_coroutine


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
    return background.run(apply_async(database._inner, folder))


def pending(database: Database, folder: str | PathLike[str] = "migrations") -> list[str]:
    """Return the names of the migrations that the database has not applied, in order. See `apply`."""
    return run_read_only_coroutine(pending_async(database._inner, folder))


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
    """Apply the pending migrations to every matching database, as `raylite migrations apply --pattern` does.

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
    check_pattern(pattern, token)
    check_parallel(parallel)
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


def apply_alembic(
    pattern: str,
    config: str | PathLike[str] | Callable[[], Any] = "alembic.ini",
    revision: str = "head",
    *,
    downgrade: bool = False,
    parallel: int = limits.DEFAULT_MIGRATION_PROCESSES,
    token: str | None = None,
    progress: Callable[[str], object] | None = None,
    check: bool = False,
) -> MigrationReport:
    """Run a project's Alembic revisions on every matching database, as `raylite migrations alembic` does.

    A database that fails does not stop the others, and raises no error, so check the report's `failed`. To resume, call
    again.

    Args:
        pattern: A name or a GLOB pattern, which can be the end of a URL.
        config: The path of Alembic's configuration file, or a function that returns its `Config`. The function
            runs again for each database.
        revision: The revision to reach.
        downgrade: Whether to revert the revisions after `revision`.
        parallel: The number of processes. With 1, or with `raylite.local`, the revisions run in this process.
        token: For a URL, an API token with the `write` scope for all databases. The default is `RAYLITE_TOKEN`.
        progress: A function that gets the name of each database that has finished or failed.
        check: Whether to change nothing, and only list the databases that are behind in the report's `pending`.

    Raises:
        ParameterError: No database matches, the project or the revision does not exist, or `env.py` fails. Nothing
            was changed.
    """
    require_extra("`apply_alembic`", "alembic", "alembic")
    from raylite.integrations.migrations import alembic_runner  # noqa: PLC0415 - Alembic is an extra

    check_pattern(pattern, token)
    check_parallel(parallel)
    get_config = config if callable(config) else partial(alembic_runner.load_config, Path(config).resolve())
    background.run(count_matching_databases(pattern, token))
    with ThreadPoolExecutor(1) as thread:  # env.py may start an event loop, and the caller may be in one
        runner = thread.submit(
            copy_context().run,
            alembic_runner.AlembicRunner,
            get_config,
            revision,
            downgrade=downgrade,
            token=token,
            check=check,
        ).result()
    outcomes = []
    with closing(
        iterate_async_generator_blocking(roll_out_with_framework(pattern, runner, parallel, token))
    ) as results:
        for outcome in results:
            outcomes.append(outcome)
            if progress is not None:
                progress(outcome.database)
    return build_report(sorted(outcomes, key=attrgetter("database")))


def _warn(message: str) -> None:
    warnings.warn(message.removeprefix("Warning: "), RuntimeWarning, stacklevel=2)
