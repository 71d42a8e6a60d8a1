"""The commands about databases that exist, and the options that most commands have.

Schema changes in files (`migrations`), states that cold storage keeps (`time-travel`, `fork`, `verify`), whole
databases (`export`, `import`).
"""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from datetime import UTC, datetime
from pathlib import Path

import click
import msgspec

from raylite.policies.transfer import Kind
from raylite.router.cli import migrations as files
from raylite.router.cli import output
from raylite.router.cli.files import INPUT, OUTPUT
from raylite.router.cli.session import CliSession
from raylite.router.transfer.dump import Selection
from raylite.router.transfer.pipes import descriptor_of

data_option = click.option(
    "--data", "data_dir", type=click.Path(path_type=Path), default=None, help="Data directory (~/.raylite)."
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of tables.")
timestamp_option = click.option(
    "--timestamp",
    default=None,
    help="A past time, as 2026-01-31T12:00:00Z or seconds since 1970. No zone means UTC.",
)
bookmark_option = click.option("--bookmark", default=None, help="A bookmark.")


folder_option = click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("migrations"),
    show_default=True,
    help="Where the migrations are.",
)


@click.group()
def migrations() -> None:
    """Schema changes in numbered files, with the files and the table that wrangler uses."""


@migrations.command()
@click.argument("name")
@click.argument("message")
@folder_option
@json_option
def create(name: str, message: str, folder: Path, as_json: bool) -> None:
    """Make an empty migration for the database NAME, to be filled in."""
    path = files.create(folder, message, datetime.now(UTC))
    output.show({"database": name, "created": str(path)}, as_json=as_json)


@migrations.command(name="list")
@click.argument("name")
@folder_option
@data_option
@json_option
def list_(name: str, folder: Path, data_dir: Path | None, as_json: bool) -> None:
    """List the migrations that the database NAME does not have."""
    with CliSession.joined(data_dir) as session:
        names = [path.name for path in session.pending_migrations(name, folder)]
    output.names("pending", names, as_json=as_json)


@migrations.command()
@click.argument("name")
@folder_option
@data_option
@json_option
def apply(name: str, folder: Path, data_dir: Path | None, as_json: bool) -> None:
    """Apply them in order, each in one transaction; the first that fails ends it, and those before it stay."""
    with CliSession.joined(data_dir) as session:
        output.names("applied", session.apply_migrations(name, folder), as_json=as_json)


DIFFERENT = 1


@click.group(name="time-travel")
def time_travel() -> None:
    """Find the states that cold storage keeps of a database, and return to one."""


@time_travel.command(name="info")
@click.argument("name")
@timestamp_option
@data_option
@json_option
def time_travel_info(name: str, timestamp: str | None, data_dir: Path | None, as_json: bool) -> None:
    """Show the bookmark of now, or of a time, and how far back states are kept."""
    output.understood_time(timestamp)
    with CliSession.joined(data_dir) as session:
        output.show(session.time_travel_info(name, timestamp), as_json=as_json)


@time_travel.command(name="restore")
@click.argument("name")
@timestamp_option
@bookmark_option
@data_option
@json_option
def time_travel_restore(
    name: str, timestamp: str | None, bookmark: str | None, data_dir: Path | None, as_json: bool
) -> None:
    """Make the database what it was; shows the bookmark that undoes it."""
    moment = _moment(timestamp, bookmark)
    if moment is None:
        raise click.UsageError("give either --timestamp or --bookmark")
    with CliSession.joined(data_dir) as session:
        found = session.restore(name, moment)
        output.show({"bookmark": found.bookmark, "undo": found.undo}, as_json=as_json)


@click.command()
@click.argument("name")
@click.argument("new")
@timestamp_option
@bookmark_option
@data_option
@json_option
def fork(
    name: str, new: str, timestamp: str | None, bookmark: str | None, data_dir: Path | None, as_json: bool
) -> None:
    """Create a database NEW that begins as NAME is, or was; what cold storage has is not copied."""
    moment = _moment(timestamp, bookmark)
    with CliSession.joined(data_dir) as session:
        output.info(session.fork(name, new, moment), as_json=as_json)


@click.command()
@click.argument("name")
@data_option
@json_option
def verify(name: str, data_dir: Path | None, as_json: bool) -> None:
    """Restore a database from cold storage alone, and compare it with the one that is served."""
    with CliSession.joined(data_dir) as session:
        found = session.verify(name)
        output.show(msgspec.structs.asdict(found), as_json=as_json)
    sys.exit(DIFFERENT if found.problems else 0)


def _moment(timestamp: str | None, bookmark: str | None) -> str | None:
    if timestamp and bookmark:
        raise click.UsageError("give either --timestamp or --bookmark")
    moment = bookmark if timestamp is None else timestamp
    output.understood_time(moment)
    return moment


@click.command()
@click.argument("name")
@click.option(
    "--output",
    "path",
    required=True,
    type=OUTPUT,
    help="The file to write, or - for standard output.",
)
@click.option(
    "--format",
    "kind",
    type=click.Choice([kind.value for kind in Kind], case_sensitive=False),
    default=None,
    help="sql or sqlite; by default sqlite for .db, .sqlite and .sqlite3, else sql.",
)
@click.option("--table", "tables", multiple=True, help="Only this table; may be repeated.")
@click.option("--no-schema", is_flag=True, help="Rows only.")
@click.option("--no-data", is_flag=True, help="Tables, indexes, triggers and views only.")
@click.option("--region", default=None, help="Region to call from.")
@data_option
@json_option
def export(
    name: str,
    path: Path,
    kind: str | None,
    tables: tuple[str, ...],
    no_schema: bool,
    no_data: bool,
    region: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Write a database into a file of SQL, or a SQLite file."""
    with CliSession.joined(data_dir) as session:
        found = session.export(name, path, kind, Selection(tables, not no_schema, not no_data), region)
    # The summary must not end up in the exported data.
    with redirect_stdout(sys.stderr if descriptor_of(path) == 1 else sys.stdout):
        output.show(msgspec.structs.asdict(found), as_json=as_json)


@click.command(name="import")
@click.argument("name")
@click.option(
    "--file",
    "path",
    required=True,
    type=INPUT,
    help="The file to apply, or - for standard input.",
)
@click.option("--create/--no-create", "create_it", default=True, help="Create the database if there is none.")
@data_option
@json_option
def import_(name: str, path: Path, create_it: bool, data_dir: Path | None, as_json: bool) -> None:
    """Apply a file of SQL, or a SQLite file, in one transaction: all of it or nothing."""
    with CliSession.joined(data_dir) as session:
        found = session.import_file(name, path, create=create_it)
        output.show(msgspec.structs.asdict(found), as_json=as_json)
