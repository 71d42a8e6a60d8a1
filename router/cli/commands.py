"""The commands about databases that exist, and the options that most commands have.

States that cold storage keeps (`time-travel`, `fork`, `verify`), and whole databases (`export`, `import`).
"""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final

import click
import msgspec

from raylite.policies.transfer import Kind
from raylite.router.cli import output
from raylite.router.cli.files import INPUT, OUTPUT
from raylite.router.cli.help import Command, Group, argument
from raylite.router.cli.session import CliSession
from raylite.router.client.moments import CLOCK_SKEW_SECONDS
from raylite.router.transfer.dump import Selection
from raylite.router.transfer.pipes import descriptor_of

TIME_FORMAT: Final = (
    "Give a time in ISO 8601 format (2026-01-31T12:00:00Z) or as seconds since 1970. "
    "A time without a zone is read as UTC. "
    f"A time more than {CLOCK_SKEW_SECONDS:g} s ahead of this machine's clock is refused."
)
UNKNOWN_REGIONS: Final = (
    "An unknown region is an error if raylite simulates its regions on one machine. "
    "Otherwise it causes only a warning, because a node in that region may join later."
)

database_argument = argument("name", "The name of the database.")
data_option = click.option(
    "--data",
    "data_dir",
    type=click.Path(path_type=Path),
    default=None,
    metavar="DIR",
    help="The data directory.  [default: $RAYLITE_DATA, or ~/.raylite]",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
timestamp_option = click.option(
    "--timestamp", default=None, metavar="TIME", help=f"Use the database's state at this time. {TIME_FORMAT}"
)
bookmark_option = click.option(
    "--bookmark",
    default=None,
    metavar="BOOKMARK",
    help="Use the database's state at this bookmark. `raylite time-travel info` shows bookmarks.",
)
region_option = click.option(
    "--region",
    default=None,
    metavar="REGION",
    help=f"Connect as a client in this region, which determines the nearest replica. {UNKNOWN_REGIONS}  "
    "[default: this node's region]",
)
create_option = click.option(
    "--create/--no-create",
    "create_it",
    default=True,
    show_default=True,
    help="Whether to create the database if it does not exist.",
)

DIFFERENT = 1


@click.group(
    name="time-travel",
    cls=Group,
    examples=[
        "raylite time-travel info shop",
        "raylite time-travel restore shop --timestamp 2026-01-31T12:00:00Z",
    ],
)
def time_travel() -> None:
    """Find or restore an earlier state of a database.

    Cold storage keeps every state of a database for the retention period, which is 30 days unless you set `raylite
    up --retention`. To read an earlier state without restoring it, use `raylite execute --at`.
    """


@time_travel.command(
    name="info",
    examples=[
        "raylite time-travel info shop",
        "raylite time-travel info shop --timestamp 2026-01-31T12:00:00Z",
    ],
)
@database_argument
@timestamp_option
@data_option
@json_option
def time_travel_info(name: str, timestamp: str | None, data_dir: Path | None, as_json: bool) -> None:
    """Show a database's bookmark and its earliest restore point.

    A bookmark identifies one state of a database. The command shows the bookmark of the current state, or of the
    state at --timestamp. It also shows the oldest state that can still be restored.
    """
    output.understood_time(timestamp)
    with CliSession.joined(data_dir) as session:
        output.show(session.time_travel_info(name, timestamp), as_json=as_json)


@time_travel.command(
    name="restore",
    examples=[
        "raylite time-travel restore shop --timestamp 2026-01-31T12:00:00Z",
        "# Undo the restore with the undo bookmark that it printed",
        'raylite time-travel restore shop --bookmark "$UNDO"',
    ],
)
@database_argument
@timestamp_option
@bookmark_option
@data_option
@json_option
def time_travel_restore(
    name: str, timestamp: str | None, bookmark: str | None, data_dir: Path | None, as_json: bool
) -> None:
    """Restore a database to a timestamp or bookmark.

    Give either --timestamp or --bookmark. The restore replaces the database's contents in a single new write, so open
    sessions keep working. The command prints the bookmark of the state just before the restore. To undo the restore,
    run the command again with that bookmark.
    """
    moment = _moment(timestamp, bookmark)
    if moment is None:
        raise click.UsageError("Give --timestamp or --bookmark to choose the state to restore.")
    with CliSession.joined(data_dir) as session:
        found = session.restore(name, moment)
        output.show({"bookmark": found.bookmark, "undo": found.undo}, as_json=as_json)


@click.command(
    cls=Command,
    examples=[
        "raylite fork shop shop-staging",
        "raylite fork shop shop-january --timestamp 2026-01-31T12:00:00Z",
    ],
)
@argument("name", "The name of the database to copy.")
@argument("new", "The name of the new database.")
@timestamp_option
@bookmark_option
@data_option
@json_option
def fork(
    name: str, new: str, timestamp: str | None, bookmark: str | None, data_dir: Path | None, as_json: bool
) -> None:
    """Copy a database, as it is now or as it was earlier.

    The new database starts from the current state of the source database, unless you give --timestamp or --bookmark.
    Later writes to either database do not affect the other. In cold storage, the new database reuses the source's
    existing snapshots and logs instead of copying them.
    """
    moment = _moment(timestamp, bookmark)
    with CliSession.joined(data_dir) as session:
        output.info(session.fork(name, new, moment), as_json=as_json)


@click.command(cls=Command, examples=["raylite verify shop"])
@database_argument
@data_option
@json_option
def verify(name: str, data_dir: Path | None, as_json: bool) -> None:
    """Check that cold storage can restore a database.

    The command builds a temporary copy of the database from cold storage alone, and compares the copy with the live
    database page by page. The primary's node needs free disk space for two copies of the database.

    The exit status is 1 if the live database differs from the copy rebuilt from cold storage, or if either of the two
    is corrupt.
    """
    with CliSession.joined(data_dir) as session:
        found = session.verify(name)
        output.show(msgspec.structs.asdict(found), as_json=as_json)
    sys.exit(DIFFERENT if found.problems else 0)


def _moment(timestamp: str | None, bookmark: str | None) -> str | None:
    if timestamp and bookmark:
        raise click.UsageError("--timestamp and --bookmark cannot be used together.")
    moment = bookmark if timestamp is None else timestamp
    output.understood_time(moment)
    return moment


@click.command(
    cls=Command,
    examples=[
        "raylite export shop --output shop.sql",
        "raylite export shop --output shop.db",
        "raylite export shop --output orders.sql --table orders --no-schema",
        "raylite export shop --output - | gzip > shop.sql.gz",
    ],
)
@database_argument
@click.option(
    "--output",
    "path",
    required=True,
    type=OUTPUT,
    help="The file to write, or - for standard output. The path may be a pipe or a symbolic link. "
    "When writing to a pipe, raylite first saves a temporary copy in $TMPDIR, so that directory needs free space.",
)
@click.option(
    "--format",
    "kind",
    type=click.Choice([kind.value for kind in Kind], case_sensitive=False),
    default=None,
    help="The output format: `sql` for SQL statements, or `sqlite` for a SQLite database file.  "
    "[default: chosen by the extension of the output file]",
)
@click.option(
    "--table",
    "tables",
    multiple=True,
    metavar="TABLE",
    help="Export only this table. Repeat the option for more tables. "
    "Not available when exporting to a SQLite file.  [default: all tables]",
)
@click.option(
    "--no-schema",
    is_flag=True,
    help="Export the rows without the CREATE statements. Not available when exporting to a SQLite file.",
)
@click.option(
    "--no-data",
    is_flag=True,
    help="Export only the definitions of tables, indexes, triggers and views. "
    "Not available when exporting to a SQLite file.",
)
@region_option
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
    """Export a database as SQL or as a SQLite file.

    The export is a consistent snapshot that includes every write acknowledged before the command started. Writes
    continue during the export. A SQL export has the same form as a Cloudflare D1 export.

    Without --format, the extension of the output file selects the format. The extensions .db, .db3, .s3db, .sl3,
    .sqlite and .sqlite3 produce a SQLite file. Extensions of unsupported formats, such as .csv, .json, .parquet and
    .gz, are refused. Any other file name produces SQL.
    """
    with CliSession.joined(data_dir) as session:
        found = session.export(name, path, kind, Selection(tables, not no_schema, not no_data), region)
    # The summary must not end up in the exported data.
    with redirect_stdout(sys.stderr if descriptor_of(path) == 1 else sys.stdout):
        output.show(msgspec.structs.asdict(found), as_json=as_json)


@click.command(
    name="import",
    cls=Command,
    examples=[
        "raylite import shop --file shop.sql",
        "raylite import shop-copy --file shop.db",
        "zcat shop.sql.gz | raylite import shop --file -",
    ],
)
@database_argument
@click.option(
    "--file",
    "path",
    required=True,
    type=INPUT,
    help="The file to import, or - for standard input. The path may be a pipe or a symbolic link. "
    "When reading from a pipe, raylite first saves the input in $TMPDIR, so that directory needs free space.",
)
@create_option
@data_option
@json_option
def import_(name: str, path: Path, create_it: bool, data_dir: Path | None, as_json: bool) -> None:
    """Import a file of SQL, or a SQLite file.

    The import runs in one transaction, so either the whole file is applied or none of it. Dumps from sqlite3 and
    from Cloudflare D1 are accepted. A SQLite file can be imported only into a database that has no tables.
    """
    with CliSession.joined(data_dir) as session:
        found = session.import_file(name, path, create=create_it)
        output.show(msgspec.structs.asdict(found), as_json=as_json)
