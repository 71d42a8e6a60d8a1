"""The `raylite migrations` commands."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import click

from raylite.cli.commands.common import data_dir_option, json_option
from raylite.cli.commands.help import Group, argument
from raylite.cli.commands.target import (
    open_target,
    pattern_flag,
    resolve_target,
    target_argument,
    url_option,
)
from raylite.cli.printing import output
from raylite.protocol import limits
from raylite.protocol.errors.extras import require_extra

parallel_databases_option = click.option(
    "--parallel",
    type=click.IntRange(1, limits.MAX_MULTI_DATABASE_CONCURRENCY),
    default=limits.DEFAULT_MULTI_DATABASE_CONCURRENCY,
    show_default=True,
    metavar="N",
    help="With --pattern, the number of databases to work on at the same time.",
)
folder_option = click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("migrations"),
    show_default=True,
    metavar="DIR",
    help="The folder that holds the migration files.",
)


@click.group(
    cls=Group,
    examples=[
        'raylite migrations create shop "add orders"',
        "raylite migrations list shop",
        "raylite migrations apply shop",
    ],
)
def migrations() -> None:
    """Create, list and apply schema migrations.

    A migration is a numbered SQL file. Each database records its applied migrations in the table d1_migrations. The
    files and the table are compatible with `wrangler d1 migrations`.
    """


@migrations.command(
    examples=["# Creates migrations/0001_add_orders.sql", 'raylite migrations create shop "add orders"']
)
@argument(
    "name",
    "A database name, as wrangler requires. It does not affect the file, which you can apply to any database.",
)
@argument("message", "A short description, which becomes part of the file name.")
@folder_option
@json_option
def create(name: str, message: str, folder: Path, as_json: bool) -> None:
    """Create an empty migration file with the next number.

    Write your SQL into the new migration file, then run `raylite migrations apply`. This command does not connect to
    the database.
    """
    from raylite.integrations.migrations import migrations as files

    path = files.create_migration_file(folder, message, datetime.now(UTC))
    output.print_key_value_pairs({"database": name, "created": str(path)}, as_json=as_json)


@migrations.command(
    name="list",
    examples=[
        "raylite migrations list shop --folder db/migrations",
        "raylite migrations list --pattern 'tenant-*'",
    ],
)
@target_argument
@pattern_flag
@folder_option
@parallel_databases_option
@url_option
@data_dir_option
@json_option
def list_pending_migrations_command(
    name: str | None,
    is_pattern: bool,
    folder: Path,
    parallel: int,
    url: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """List the migrations that have not been applied yet.

    With --pattern, the command wakes every matching database. The exit status is 1 if a database could not be read.
    """
    target = resolve_target(name, url, data_dir, is_name=not is_pattern)
    _migrate(target, folder, parallel, data_dir, is_pattern=is_pattern, apply=False, as_json=as_json)


@migrations.command(
    examples=["raylite migrations apply shop", "raylite migrations apply --pattern 'tenant-*' --parallel 32"]
)
@target_argument
@pattern_flag
@folder_option
@parallel_databases_option
@url_option
@data_dir_option
@json_option
def apply(
    name: str | None,
    is_pattern: bool,
    folder: Path,
    parallel: int,
    url: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Apply the pending migrations in order.

    Each migration runs in its own transaction. If a migration fails, it is rolled back and the database gets no
    further migrations. Earlier migrations stay applied. A file without statements is an error, and a file that has
    changed since it was applied gets a warning.

    With --pattern, the command migrates all matching databases in parallel, and continues if one of them fails. It
    then lists the failures, and the exit status is 1. To resume after a failure or an interruption, run the command
    again.

    The command applies files named like 0001_users.sql or 0001_users/migration.sql. Any other SQL file beside a
    migration.sql is skipped with a warning, and so is 0001_users.down.sql if 0001_users.sql or 0001_users.up.sql
    exists. An SQL file in any other subfolder fails the command.
    """
    target = resolve_target(name, url, data_dir, is_name=not is_pattern)
    _migrate(target, folder, parallel, data_dir, is_pattern=is_pattern, apply=True, as_json=as_json)


@migrations.command(
    examples=[
        "raylite migrations alembic template",
        "raylite migrations alembic 'tenant-*' --parallel 8",
        "raylite migrations alembic 'tenant-*' --check",
        "raylite migrations alembic 'tenant-*' --downgrade --revision 27c6a30d7c24",
    ]
)
@argument(
    "name",
    "The databases, as a pattern with *, ? or [...]. Quote it in the shell. Omit it if --url has it.",
    required=False,
    metavar="[PATTERN]",
)
@click.option("--revision", default="head", show_default=True, metavar="ID", help="The revision to reach.")
@click.option("--downgrade", is_flag=True, help="Revert the revisions after --revision.")
@click.option(
    "--check",
    is_flag=True,
    help="Only list the databases that are behind. If there is one, the exit status is 1.",
)
@click.option(
    "--config",
    type=click.Path(dir_okay=False, resolve_path=True, path_type=Path),
    default="alembic.ini",
    show_default=True,
    help="Alembic's configuration file.",
)
@click.option(
    "--section", default="alembic", show_default=True, metavar="NAME", help="The section of that file."
)
@click.option(
    "-x", "x_arguments", multiple=True, metavar="TEXT", help="An argument for env.py, as with `alembic -x`."
)
@click.option(
    "--parallel",
    type=click.IntRange(1, limits.MAX_MULTI_DATABASE_CONCURRENCY),
    default=limits.DEFAULT_MIGRATION_PROCESSES,
    show_default=True,
    metavar="N",
    help="The number of processes.",
)
@url_option
@data_dir_option
@json_option
def alembic(
    name: str | None,
    revision: str,
    downgrade: bool,
    check: bool,
    config: Path,
    section: str,
    x_arguments: tuple[str, ...],
    parallel: int,
    url: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Run a project's Alembic revisions on many databases.

    The command runs the project's env.py for each database, and leads the connections that env.py opens to that
    database. Each revision has the effect that it has in plain Alembic, but one that fails leaves nothing behind.

    A database that fails does not stop the others. The command then lists the failures, and the exit status is 1. To
    resume after a failure or an interruption, run the command again.
    """
    require_extra("`raylite migrations alembic`", "alembic", "alembic")
    from raylite.cli.migrations.report import report_framework_rollout
    from raylite.client.matching import count_matching_databases
    from raylite.integrations.migrations.alembic_runner import AlembicRunner, load_config
    from raylite.integrations.migrations.frameworks import roll_out_with_framework
    from raylite.router.background import background

    if downgrade and revision == "head":
        raise click.UsageError("--downgrade requires --revision.")
    target = resolve_target(name, url, data_dir)
    get_config = partial(load_config, config, section, x_arguments)
    with open_target(target, data_dir):
        total = background.run(count_matching_databases(target))
        with redirect_stdout(sys.stderr):
            runner = AlembicRunner(get_config, revision, downgrade=downgrade, token=None, check=check)
        rollout = roll_out_with_framework(target, runner, parallel, None)
        report_framework_rollout(rollout, total, check=check, as_json=as_json)


def _migrate(
    target: str,
    folder: Path,
    parallel: int,
    data_dir: Path | None,
    *,
    is_pattern: bool,
    apply: bool,
    as_json: bool,
) -> None:
    from raylite.cli.migrations import report, single

    with open_target(target, data_dir):
        if is_pattern:
            report.run_rollout_and_report(target, folder, parallel, apply=apply, as_json=as_json)
        else:
            single.migrate_and_report(target, folder, apply=apply, as_json=as_json)
