"""The result of a rollout, for Python and for the command line."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from raylite.integrations.migrations import migrations
from raylite.integrations.migrations.rollout import MigrationOutcome
from raylite.protocol.json_encoding import make_json_encodable

_MAX_DATABASES_IN_WARNING: Final = 5


@make_json_encodable
class MigrationFailure(msgspec.Struct, frozen=True):
    """The error that stopped the migrations of one database.

    Attributes:
        migration: The migration that failed, or None if the error came from outside a migration.
        error: The name of the error's class, such as `StatementError`.
        message: The error's text.
    """

    migration: str | None
    error: str
    message: str


@make_json_encodable
class MigrationReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of `migrations.apply_all`. `raylite migrations apply --pattern --json` prints the same fields.

    Attributes:
        applied: The migrations that this call applied, by database. One that was up to date has an empty list.
        failed: A `MigrationFailure` for each database that still lacks a migration, or may lack one.
        deleted: The databases that were deleted during the call.
        over_limit: The databases that a migration has left above their size limit. JSON omits an empty list.
        pending: After a check, the missing migrations of each database that is behind.
    """

    applied: dict[str, list[str]]
    failed: dict[str, MigrationFailure]
    deleted: list[str]
    over_limit: list[str] = []
    pending: dict[str, list[str]] = {}


def build_report(outcomes: Sequence[MigrationOutcome]) -> MigrationReport:
    """Summarize the outcomes, in their order."""
    return MigrationReport(
        {
            one.database: one.applied_migrations
            for one in outcomes
            if one.applied_migrations or not (one.error or one.was_database_deleted)
        },
        {
            one.database: MigrationFailure(next(iter(one.pending_migrations), None), *one.error)
            for one in outcomes
            if one.error
        },
        [one.database for one in outcomes if one.was_database_deleted],
        [one.database for one in outcomes if one.is_over_limit],
        {
            one.database: one.pending_migrations
            for one in outcomes
            if one.pending_migrations and not one.error
        },
    )


def changed_file_warnings(outcomes: Sequence[MigrationOutcome]) -> Iterator[str]:
    """Yield one warning for each migration file that changed after it was applied, however many databases have it."""
    databases_of: dict[str, list[str]] = {}
    for outcome in outcomes:
        for name in outcome.files_changed_since_applied:
            databases_of.setdefault(name, []).append(outcome.database)
    for name, databases in databases_of.items():
        named = databases[:_MAX_DATABASES_IN_WARNING]
        more = databases[_MAX_DATABASES_IN_WARNING:]
        text = ", ".join(named) + (f" and {len(more):,} more" if more else "")
        yield migrations.changed_file_warning(name, text)
