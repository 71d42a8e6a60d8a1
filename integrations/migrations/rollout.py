"""Applies migrations to every database that matches a pattern.

A rollout has no state of its own. Each migration commits together with its row in the migrations table, and the
table's unique index rejects a second copy. A rollout can therefore be killed, repeated or run twice at the same time.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial

from raylite.client.matching import (
    DatabaseMatch,
    following_renames,
    map_databases_concurrently,
    matching_databases,
    open_match,
    with_retries,
)
from raylite.integrations.migrations import migrations
from raylite.integrations.migrations.migrations import Migration
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseNotFound, Error, ParameterError


@dataclass(slots=True)
class MigrationOutcome:
    """The result of a migration rollout for one database.

    Attributes:
        database: The database's name when the rollout began.
        applied_migrations: The migrations that this rollout applied.
        pending_migrations: The migrations that the database is still known to lack. After an error, the first one has
            failed.
        warnings: One message for each skipped file.
        files_changed_since_applied: The applied migrations whose files have changed since.
        error: The class name and the text of the error that stopped the work on this database.
        was_database_deleted: Whether the database was deleted during the rollout, which is not a failure.
    """

    database: str
    applied_migrations: list[str] = field(default_factory=list)
    pending_migrations: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    files_changed_since_applied: list[str] = field(default_factory=list)
    error: tuple[str, str] | None = None
    was_database_deleted: bool = False
    is_over_limit: bool = False

    def mark_over_limit(self) -> None:
        """Record that a migration has left the database above its size limit."""
        self.is_over_limit = True


async def roll_out_migrations(
    pattern: str, staged: Sequence[Migration], parallel: int, *, apply: bool, token: str | None = None
) -> AsyncGenerator[MigrationOutcome]:
    """Apply the pending migrations to each database that matches `pattern`, and yield each database's result.

    Without `apply`, only find the pending migrations.
    """
    migrate = partial(_migrate_database, staged=staged, apply=apply, token=token)
    matches = await matching_databases(pattern, token)
    async with aclosing(map_databases_concurrently(matches, migrate, parallel)) as outcomes:
        async for outcome in outcomes:
            yield outcome


def check_parallel(parallel: int) -> None:
    """Raise `ParameterError` unless this is a valid number of databases to migrate at the same time."""
    if type(parallel) is not int or not 1 <= parallel <= limits.MAX_MULTI_DATABASE_CONCURRENCY:
        raise ParameterError(
            f"parallel must be from 1 to {limits.MAX_MULTI_DATABASE_CONCURRENCY}, not {parallel!r}"
        )


async def _migrate_database(
    match: DatabaseMatch, staged: Sequence[Migration], *, apply: bool, token: str | None
) -> MigrationOutcome:
    outcome = MigrationOutcome(match.name)

    async def migrate(current: DatabaseMatch) -> None:
        database = await open_match(current, token)
        missing, outcome.warnings = await with_retries(
            partial(migrations.select_pending_migrations, database, staged)
        )
        outcome.files_changed_since_applied = await with_retries(
            partial(migrations.select_changed_migrations, database, staged)
        )
        outcome.pending_migrations = [one.name for one in missing]
        for migration in missing if apply else ():
            if await with_retries(
                partial(migrations.apply_staged_migration, database, migration, None, outcome.mark_over_limit)
            ):
                outcome.applied_migrations.append(migration.name)
            outcome.pending_migrations.remove(migration.name)

    try:
        await following_renames(migrate, match, token)
    except DatabaseNotFound:
        outcome.was_database_deleted = True
    except Error as error:
        outcome.error = type(error).__name__, str(error)
    return outcome
