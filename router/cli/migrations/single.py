"""Lists or applies one database's migrations for the command line."""

from __future__ import annotations

from pathlib import Path

from raylite.policies.errors import Error
from raylite.router.cli.printing import output
from raylite.router.cli.printing.progress import transfer_progress_bar
from raylite.router.client import api
from raylite.router.execution.background import background
from raylite.router.migrations.migrations import apply_migration, find_pending_migrations


def migrate_and_report(target: str, folder: Path, *, apply: bool, as_json: bool) -> None:
    """Print the pending migrations, or apply them in order and print those that this call applied."""
    database, applied = api.connect(target).inner, list[str]()
    pending = background.run(find_pending_migrations(database, folder))
    if not apply:
        output.print_list_with_heading("pending", [one.name for one in pending], as_json=as_json)
        return
    try:
        for one in pending:
            with transfer_progress_bar(f"Applying {one.name}") as progress:
                if background.run(apply_migration(database, one, progress)):
                    applied.append(one.name)
    except (Error, KeyboardInterrupt):
        if applied:
            output.print_note(f"These migrations were applied and stay applied: {', '.join(applied)}")
        raise
    output.print_list_with_heading("applied", applied, as_json=as_json)
