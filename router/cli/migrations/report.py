"""Applies migrations to many databases for the command line, and prints the progress and the result."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Sequence
from contextlib import closing
from operator import attrgetter
from pathlib import Path
from typing import Final

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from raylite.router.admin.matching import blocking, count_matches
from raylite.router.cli.migrations import migrations
from raylite.router.cli.migrations.rollout import MigrationOutcome, roll_out
from raylite.router.cli.printing import output
from raylite.router.cli.printing.progress import console, problems
from raylite.router.cli.printing.wording import counted
from raylite.router.execution.background import background

_MAX_DATABASES_IN_WARNING: Final = 5


def run(pattern: str, folder: Path, parallel: int, *, apply: bool, as_json: bool) -> None:
    """Apply or list the pending migrations of all matching databases. Exit with status 1 if a database fails."""
    with tempfile.TemporaryDirectory(prefix="raylite-migration-") as temporary:
        found = migrations.files(folder)
        staged = migrations.stage(found, Path(temporary)) if apply else migrations.with_checksums(found)
        total = background.run(count_matches(pattern))
        with closing(blocking(roll_out(pattern, staged, parallel, apply=apply))) as results:
            outcomes = sorted(_collect_outcomes(results, total, apply=apply), key=attrgetter("database"))
    _warn_of_changes(outcomes)
    if as_json:
        output.show(_json_report(outcomes, apply=apply), as_json=True)
    else:
        _print_summary(outcomes, apply=apply)
    if any(one.error for one in outcomes):
        raise SystemExit(1)


def _collect_outcomes(
    results: Iterable[MigrationOutcome], total: int, *, apply: bool
) -> list[MigrationOutcome]:
    """Collect the migration result of each database, and show the progress on standard error.

    A terminal gets a progress bar. Any other stream gets a line for each database.
    """
    outcomes: list[MigrationOutcome] = []
    warned: set[str] = set()
    failed, is_terminal = 0, problems.is_terminal
    title = "Migrating" if apply else "Checking"
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=problems, transient=True, disable=not is_terminal) as progress:
        task = progress.add_task(title, total=total)
        try:
            for outcome in results:
                outcomes.append(outcome)
                total = max(total, len(outcomes))  # databases may have been created since the count
                failed += outcome.error is not None
                for warning in outcome.warnings:
                    if warning not in warned:
                        warned.add(warning)
                        output.note(warning)
                outcome.warnings = []
                if outcome.error is not None or not is_terminal:
                    output.note(f"[{len(outcomes)}/{total}] {outcome.database}: {_describe(outcome)}")
                description = f"{title} ({failed:,} failed)" if failed else title
                progress.update(task, description=description, completed=len(outcomes), total=total)
        except KeyboardInterrupt:
            output.note(
                f"Interrupted after {len(outcomes):,} of {total:,} databases. Run the command again to resume."
            )
            raise
    return outcomes


def _warn_of_changes(outcomes: Sequence[MigrationOutcome]) -> None:
    """Print one warning for each migration file that changed after it was applied, however many databases have it."""
    databases_of: dict[str, list[str]] = {}
    for outcome in outcomes:
        for name in outcome.changed:
            databases_of.setdefault(name, []).append(outcome.database)
    for name, databases in databases_of.items():
        named, more = databases[:_MAX_DATABASES_IN_WARNING], databases[_MAX_DATABASES_IN_WARNING:]
        text = ", ".join(named) + (f" and {len(more):,} more" if more else "")
        output.note(migrations.change_warning(name, text))


def _describe(outcome: MigrationOutcome) -> str:
    if outcome.deleted:
        return "skipped, because the database was deleted"
    if outcome.error is not None:
        failed = f"{outcome.pending[0]} failed" if outcome.pending else "cannot find the pending migrations"
        return f"{failed}: {type(outcome.error).__name__}: {outcome.error}"
    if outcome.pending:
        return f"pending {', '.join(outcome.pending)}"
    return f"applied {', '.join(outcome.applied)}" if outcome.applied else "up to date"


def _print_summary(outcomes: Sequence[MigrationOutcome], *, apply: bool) -> None:
    failed = [one for one in outcomes if one.error]
    finished = [one for one in outcomes if not one.error and not one.deleted]
    changed = [one for one in finished if one.applied or one.pending]
    for outcome in failed if apply else [*changed, *failed]:
        console.print(f"{outcome.database}: {_describe(outcome)}", highlight=False, soft_wrap=True)
    counts = [
        f"{len(changed):,} {'migrated' if apply else 'with pending migrations'}",
        f"{len(finished) - len(changed):,} up to date",
        f"{len(failed):,} failed",
    ]
    if deleted := sum(one.deleted for one in outcomes):
        counts.append(f"{deleted:,} deleted")
    console.print(
        f"{counted(len(outcomes), 'database')}: {', '.join(counts)}", highlight=False, soft_wrap=True
    )


def _json_report(outcomes: Sequence[MigrationOutcome], *, apply: bool) -> dict[str, object]:
    return {
        "applied" if apply else "pending": {
            one.database: one.applied if apply else one.pending
            for one in outcomes
            if one.applied or not (one.error or one.deleted)
        },
        "failed": {
            one.database: {
                "migration": one.pending[0] if one.pending else None,
                "error": type(one.error).__name__,
                "message": str(one.error),
            }
            for one in outcomes
            if one.error
        },
        "deleted": [one.database for one in outcomes if one.deleted],
    }
