"""The `time-travel` commands that find a mistake and undo it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click
import msgspec

from raylite.cli.commands.common import TIME_FORMAT_HELP, data_dir_option, json_option, yes_option
from raylite.cli.commands.target import DatabaseCommand, open_target, target_argument
from raylite.cli.printing import output
from raylite.cli.printing.difference import print_difference
from raylite.cli.printing.progress import console, stderr_console
from raylite.client.features.undo.wording import format_commit_time
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError
from raylite.protocol.features import undo as defaults

if TYPE_CHECKING:
    from raylite.client.database import AsyncDatabase

FunctionT = TypeVar("FunctionT", bound=Callable[..., object])


def _range_options(end_default: str) -> Callable[[FunctionT], FunctionT]:
    options = (
        click.option(
            "--commit", metavar="BOOKMARK", help="One commit, by its bookmark in `raylite time-travel log`."
        ),
        click.option(
            "--from",
            "start",
            metavar="WHEN",
            help=f"The bookmark or time before the changes. {TIME_FORMAT_HELP}",
        ),
        click.option(
            "--to", "end", metavar="WHEN", help=f"The bookmark or time after the changes.{end_default}"
        ),
        click.option(
            "--rows",
            type=click.IntRange(0, defaults.MAX_SAMPLE_ROWS),
            default=defaults.DEFAULT_SAMPLE_ROWS,
            show_default=True,
            metavar="N",
            help="How many of each table's inserted, updated and deleted rows to show.",
        ),
    )

    def decorate(function: FunctionT) -> FunctionT:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


def _check_range(commit: str | None, start: str | None, end: str | None) -> None:
    if (commit is None) == (start is None) or (commit is not None and end is not None):
        raise click.UsageError("Give either --commit, or --from and --to.")
    for moment in (start, end):
        output.print_time_argument_as_utc(moment)


async def _resolve_range(
    database: AsyncDatabase, commit: str | None, start: str | None, end: str | None
) -> tuple[str, str]:
    """Return the bookmarks before and after the changes. "10 minutes ago" must not move while a question waits."""
    if commit is None:
        last = (await database.span()).newest if end is None else (await database.at(end)).bookmark
        return (await database.at(start or "")).bookmark, last
    bookmark = str(Bookmark.parse(commit.strip()))
    for found in await database.commits(until=bookmark, limit=1):
        if found.bookmark == bookmark:
            return found.previous, bookmark
    advice = "`raylite time-travel log` lists the commits. For a remote system, add `--url`."
    raise BookmarkError(bookmark, "names no commit in the retained history", advice)


@click.command(
    cls=DatabaseCommand,
    examples=[
        "raylite time-travel log shop",
        "raylite time-travel log shop --since '1 hour ago' --limit 200",
    ],
)
@target_argument
@click.option(
    "--since", metavar="WHEN", help=f"List only commits after this bookmark or time. {TIME_FORMAT_HELP}"
)
@click.option("--until", metavar="WHEN", help="List only commits up to this bookmark or time.")
@click.option(
    "--limit",
    type=click.IntRange(1, defaults.MAX_COMMITS_PER_PAGE),
    default=defaults.DEFAULT_COMMITS_PER_PAGE,
    show_default=True,
    metavar="N",
    help="The most commits to list.",
)
@data_dir_option
@json_option
def log(
    name: str, since: str | None, until: str | None, limit: int, data_dir: Path | None, as_json: bool
) -> None:
    """List a database's commits, newest first.

    Each line has the commit's time, its bookmark, and the size of the pages that it wrote. To see what a commit
    changed, give its bookmark to `raylite time-travel diff --commit`.
    """
    from raylite.cli.waiting import run_with_progress

    for moment in (since, until):
        output.print_time_argument_as_utc(moment)
    with open_target(name, data_dir):
        commits = run_with_progress(
            "Listing the commits of", name, lambda database: database.commits(since, until, limit=limit)
        )
        lines = [
            {
                "time": format_commit_time(one),
                **(
                    msgspec.structs.asdict(one)
                    if as_json
                    else {"bookmark": one.bookmark, "bytes": one.size_bytes}
                ),
            }
            for one in commits
        ]
        output.print_table(lines, as_json=as_json, empty="No commits.")
    if len(commits) == limit and not as_json:
        output.print_note(f"For older commits, use --until {commits[-1].previous}")


@click.command(
    cls=DatabaseCommand,
    examples=[
        "raylite time-travel diff shop --from 2026-01-31T12:00:00Z",
        'raylite time-travel diff shop --commit "$BOOKMARK"',
    ],
)
@target_argument
@_range_options("  [default: now]")
@data_dir_option
@json_option
def diff(
    name: str,
    commit: str | None,
    start: str | None,
    end: str | None,
    rows: int,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Compare the schema and all tables at two points.

    The command counts each table's deleted (-), updated (~) and inserted (+) rows, and shows some of them. With only
    --from, it shows what a restore to that point would discard. The comparison does not block writes.
    """
    from raylite.cli.waiting import run_with_progress

    async def compare(database: AsyncDatabase) -> defaults.Difference:
        return await database.diff(*await _resolve_range(database, commit, start, end), rows=rows)

    _check_range(commit, start, end)
    with open_target(name, data_dir):
        found = run_with_progress("Comparing", name, compare)
        if as_json:
            output.print_json(found)
        else:
            print_difference(found, console)


@click.command(
    cls=DatabaseCommand,
    examples=[
        'raylite time-travel undo shop --commit "$BOOKMARK" --dry-run',
        'raylite time-travel undo shop --from 2026-01-31T12:00:00Z --to "$BOOKMARK"',
    ],
)
@target_argument
@_range_options("")
@click.option("--exclude", multiple=True, metavar="TABLE", help="Leave this table as it is. Can be repeated.")
@click.option("--dry-run", is_flag=True, help="Show the changes and check for conflicts, but change nothing.")
@yes_option
@data_dir_option
@json_option
def undo(
    name: str,
    commit: str | None,
    start: str | None,
    end: str | None,
    rows: int,
    exclude: tuple[str, ...],
    dry_run: bool,
    yes: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Reverse the changes between two points, and keep the later writes.

    The undo is one new commit, which you can undo in turn. It also reverses what triggers and foreign key actions did,
    so they do not run again. If a later write conflicts, the schema has changed or a table is not supported, the
    command names the cause and changes nothing.

    At a terminal, the command shows a preview and asks for confirmation. It does not ask in a script or a pipe.
    """
    from raylite.cli.waiting import run_with_progress

    _check_range(commit, start, end)
    if commit is None and end is None:
        raise click.UsageError("Give --to, the bookmark or time just after the mistake.")
    asks = not (yes or dry_run) and output.is_at_terminal()
    with open_target(name, data_dir):
        points = run_with_progress(
            "Looking up the history of", name, lambda one: _resolve_range(one, commit, start, end)
        )

        def run(verb: str, only_tries: bool) -> defaults.Undone:
            return run_with_progress(
                verb,
                name,
                lambda database: database.undo(*points, exclude=exclude, dry_run=only_tries, rows=rows),
            )

        done = run("Preparing an undo in", True) if asks or dry_run else None
        if asks and done is not None:
            print_difference(done.changes, stderr_console)
            if done.changes:
                click.confirm(f"Make these changes in {name!r}?", abort=True, err=True)
        if done is None or (asks and done.changes):
            done = run("Undoing changes in", False)
        if as_json:
            output.print_json(done)
            return
        if not asks:
            print_difference(done.changes, console)
        if done.bookmark != done.previous:
            output.print_key_value_pairs({"bookmark": done.bookmark}, as_json=False)
        elif done.changes:
            output.print_note("The undo has no conflicts. Nothing was changed.")
