"""Lists or applies one database's migrations for the command line."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from raylite.cli.printing import output
from raylite.cli.printing.progress import transfer_progress_bar
from raylite.client import connecting
from raylite.integrations.migrations.migrations import apply_migration, find_pending_migrations
from raylite.protocol.errors import Error
from raylite.router.background import background


def migrate_and_report(target: str, folder: Path, *, apply: bool, as_json: bool) -> None:
    """Print the pending migrations, or apply them in order and print those that this call applied."""
    database = connecting.connect(target)._inner
    applied = list[str]()
    pending = background.run(find_pending_migrations(database, folder))
    if not apply:
        output.print_list_with_heading("pending", [one.name for one in pending], as_json=as_json)
        return
    warn = partial(output.print_note, "Warning: the database is now above its size limit.")
    try:
        for one in pending:
            with transfer_progress_bar(f"Applying {one.name}") as progress:
                if background.run(apply_migration(database, one, progress, warn)):
                    applied.append(one.name)
    except (Error, KeyboardInterrupt):
        if applied:
            output.print_note(f"These migrations were applied and stay applied: {', '.join(applied)}")
        raise
    output.print_list_with_heading("applied", applied, as_json=as_json)
