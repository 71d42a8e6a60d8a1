"""Applies migrations to many databases for the command line, and prints the progress and the result."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import closing, redirect_stdout
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from raylite.cli.advice import fit_advice
from raylite.cli.printing import output
from raylite.cli.printing.progress import console, stderr_console
from raylite.client.matching import count_matching_databases, iterate_async_generator_blocking
from raylite.integrations.migrations import migrations
from raylite.integrations.migrations.report import build_report, changed_file_warnings
from raylite.integrations.migrations.rollout import MigrationOutcome, roll_out_migrations
from raylite.protocol.wording import count_with_noun
from raylite.router.background import background


def run_rollout_and_report(pattern: str, folder: Path, parallel: int, *, apply: bool, as_json: bool) -> None:
    """Apply or list the pending migrations of all matching databases. Exit with status 1 if a database fails."""
    with tempfile.TemporaryDirectory(prefix="raylite-migration-") as temporary:
        found = migrations.list_migration_files(folder)
        staged = (
            migrations.stage_migration_files(found, Path(temporary))
            if apply
            else migrations.migrations_with_checksums(found)
        )
        total = background.run(count_matching_databases(pattern))
        rollout = roll_out_migrations(pattern, staged, parallel, apply=apply)
        if any(one.error for one in _report(rollout, total, apply=apply, as_json=as_json)):
            raise SystemExit(1)


def report_framework_rollout(
    rollout: AsyncGenerator[MigrationOutcome], total: int, *, check: bool, as_json: bool
) -> None:
    """Run or check Django's or Alembic's migrations. Exit with status 1 if a database fails or is behind."""
    outcomes = _report(rollout, total, apply=not check, as_json=as_json)
    if any(one.error or one.pending_migrations for one in outcomes):
        raise SystemExit(1)


def _report(
    rollout: AsyncGenerator[MigrationOutcome], total: int, *, apply: bool, as_json: bool
) -> list[MigrationOutcome]:
    with redirect_stdout(sys.stderr), closing(iterate_async_generator_blocking(rollout)) as results:
        outcomes = sorted(
            _collect_migration_outcomes(results, total, apply=apply), key=attrgetter("database")
        )
    for warning in changed_file_warnings(outcomes):
        output.print_note(warning)
    if over := [one.database for one in outcomes if one.is_over_limit]:
        output.print_note(f"Warning: these databases are now above their size limit: {', '.join(over)}")
    if as_json:
        output.print_key_value_pairs(_build_json_report(outcomes, apply=apply), as_json=True)
    else:
        _print_summary(outcomes, apply=apply)
    return outcomes


def _collect_migration_outcomes(
    results: Iterable[MigrationOutcome], total: int, *, apply: bool
) -> list[MigrationOutcome]:
    """Collect the migration result of each database, and show the progress on standard error.

    A terminal gets a progress bar. Any other stream gets a line for each database.
    """
    outcomes: list[MigrationOutcome] = []
    warned: set[str] = set()
    failed = 0
    is_terminal = stderr_console.is_terminal
    title = "Migrating" if apply else "Checking"
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=stderr_console, transient=True, disable=not is_terminal) as progress:
        task = progress.add_task(title, total=total)
        try:
            for outcome in results:
                outcomes.append(outcome)
                total = max(total, len(outcomes))  # databases may have been created since the count
                failed += outcome.error is not None
                for warning in outcome.warnings:
                    if warning not in warned:
                        warned.add(warning)
                        output.print_note(warning)
                outcome.warnings = []
                if outcome.error is not None or not is_terminal:
                    output.print_note(
                        f"[{len(outcomes)}/{total}] {outcome.database}: {_describe_outcome(outcome)}"
                    )
                description = f"{title} ({failed:,} failed)" if failed else title
                progress.update(task, description=description, completed=len(outcomes), total=total)
        except KeyboardInterrupt:
            output.print_note(
                f"Interrupted after {len(outcomes):,} of {total:,} databases. Run the command again to resume."
            )
            raise
    return outcomes


def _describe_outcome(outcome: MigrationOutcome) -> str:
    if outcome.was_database_deleted:
        return "skipped, because the database was deleted"
    if outcome.error is not None:
        failed = f"{outcome.pending_migrations[0]} failed" if outcome.pending_migrations else "failed"
        return f"{failed}: {fit_advice(': '.join(outcome.error))}"
    if outcome.pending_migrations:
        return f"pending {', '.join(outcome.pending_migrations)}"
    return f"applied {', '.join(outcome.applied_migrations)}" if outcome.applied_migrations else "up to date"


def _print_summary(outcomes: Sequence[MigrationOutcome], *, apply: bool) -> None:
    failed = [one for one in outcomes if one.error]
    finished = [one for one in outcomes if not one.error and not one.was_database_deleted]
    changed = [one for one in finished if one.applied_migrations or one.pending_migrations]
    for outcome in failed if apply else [*changed, *failed]:
        console.print(f"{outcome.database}: {_describe_outcome(outcome)}", highlight=False, soft_wrap=True)
    counts = [
        f"{len(changed):,} {'migrated' if apply else 'with pending migrations'}",
        f"{len(finished) - len(changed):,} up to date",
        f"{len(failed):,} failed",
    ]
    if deleted := sum(one.was_database_deleted for one in outcomes):
        counts.append(f"{deleted:,} deleted")
    console.print(
        f"{count_with_noun(len(outcomes), 'database')}: {', '.join(counts)}", highlight=False, soft_wrap=True
    )


def _build_json_report(outcomes: Sequence[MigrationOutcome], *, apply: bool) -> dict[str, object]:
    report: dict[str, Any] = msgspec.to_builtins(build_report(outcomes))
    if apply:
        return report
    checked = report.pop("applied")
    report.pop("pending", None)  # it omits the databases that are up to date
    return {
        "pending": {one.database: one.pending_migrations for one in outcomes if one.database in checked},
        **report,
    }
