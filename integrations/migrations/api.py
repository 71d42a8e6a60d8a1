"""The functions of `raylite.migrations`."""

from __future__ import annotations

import warnings
from os import PathLike
from pathlib import Path

from raylite.client.database import AsyncDatabase
from raylite.client.sync import Database
from raylite.integrations.migrations.migrations import apply_migration, find_pending_migrations
from raylite.protocol.errors import Error, PartlyApplied
from raylite.router.background import background, run_read_only_coroutine


def apply(database: Database, folder: str | PathLike[str] = "migrations") -> list[str]:
    """Apply the pending migrations in order, each in its own transaction, as `raylite migrations apply` does.

    Several processes may call this at once, and each migration still runs once. A file that is skipped, or has changed
    since it was applied, causes a `RuntimeWarning`.

    Args:
        database: The database. A handle that has a URL needs an `admin` token.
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


def _warn(message: str) -> None:
    warnings.warn(message.removeprefix("Warning: "), RuntimeWarning, stacklevel=2)
