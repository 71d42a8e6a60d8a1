"""The commands `raylite import` and `raylite export`."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from pathlib import Path

import click
import msgspec

from raylite.policies.transfer import Kind
from raylite.router.cli import output
from raylite.router.cli.commands.common import (
    create_option,
    data_option,
    database_argument,
    joined,
    json_option,
    region_option,
)
from raylite.router.cli.files import INPUT, OUTPUT
from raylite.router.cli.help import Command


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
    from raylite.router.transfer.dump import Selection
    from raylite.router.transfer.pipes import descriptor_of

    with joined(data_dir) as session:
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
    with joined(data_dir) as session:
        found = session.import_file(name, path, create=create_it)
        output.show(msgspec.structs.asdict(found), as_json=as_json)
