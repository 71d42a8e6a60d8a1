"""The commands `raylite import` and `raylite export`."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final, cast

import click
import msgspec
from rich.filesize import decimal as format_size

from raylite.cli.commands.common import (
    TIME_FORMAT_HELP,
    client_region_option,
    create_if_missing_option,
    data_dir_option,
    json_option,
    timeout_option,
)
from raylite.cli.commands.help import Command, argument
from raylite.cli.commands.target import (
    is_name_omitted,
    open_target,
    resolve_target,
    target_argument,
    url_option,
)
from raylite.cli.files import INPUT_FILE_PARAM_TYPE, OUTPUT_FILE_PARAM_TYPE
from raylite.cli.printing import output
from raylite.files.tables.formats import EXPORT_FORMATS, Format, table_name_for_file
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.wording import count_with_noun

_TABLE_FILE_FORMATS: Final = [one.value for one in Format]
_EXPORT_FORMATS: Final = [one.value for one in EXPORT_FORMATS]


class _HiddenPandas:
    """Hides pandas from imports in a block. Arrow would import it to convert any Python value, which takes long."""

    def __enter__(self) -> None:
        sys.meta_path.insert(0, self)

    def __exit__(self, *_: object) -> None:
        sys.meta_path.remove(self)

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError("a file is loaded without pandas", name=name)


def _resolve_target_and_file(
    name: str | None,
    file: str | None,
    option: Path | None,
    file_type: click.Path,
    url: str | None,
    data_dir: Path | None,
) -> tuple[str, Path]:
    """Return the database, and the file from either the argument or its option."""
    if file is None and option is None and is_name_omitted(name, url, data_dir):
        name, file = None, name
    target = resolve_target(name, url, data_dir)
    if file is None:
        if option is None:
            raise click.UsageError("Missing argument 'FILE'.")
        return target, option
    if option is not None:
        raise click.UsageError("Give the file only once: as an argument or as an option.")
    return target, cast("Path", file_type.convert(file, None, click.get_current_context()))


@click.command(
    cls=Command,
    examples=[
        "raylite export shop shop.sql",
        "raylite export shop shop.db",
        "raylite export shop orders.sql --table orders --no-schema",
        "raylite export shop orders.csv --table orders",
        "raylite export shop january.db --at 2026-01-31T12:00:00Z",
        "raylite export shop - | gzip > shop.sql.gz",
    ],
)
@target_argument
@argument(
    "file",
    "The file to write, or - for standard output. The path may be a pipe or a symbolic link. "
    "When writing to a pipe, raylite first saves a temporary copy in $TMPDIR, so that directory needs free space.",
    required=False,
)
@click.option("--output", "path", type=OUTPUT_FILE_PARAM_TYPE, help="Another way to give FILE.")
@click.option(
    "--format",
    "kind",
    type=click.Choice(
        [TransferFormat.SQL.value, TransferFormat.SQLITE.value, *_EXPORT_FORMATS], case_sensitive=False
    ),
    default=None,
    metavar="FORMAT",
    help="The output format: `sql` for SQL statements, `sqlite` for a SQLite database file, "
    f"or for one table {', '.join(_EXPORT_FORMATS)}.  "
    "[default: chosen by the extension of the output file]",
)
@click.option(
    "--table",
    "tables",
    multiple=True,
    metavar="TABLE",
    help="Export only this table. Repeat the option for more tables in a SQL export. "
    "Not available when exporting to a SQLite file.  [default: all tables]",
)
@click.option(
    "--no-schema", is_flag=True, help="Export the rows without the CREATE statements. Only for a SQL export."
)
@click.option(
    "--no-data",
    is_flag=True,
    help="Export only the definitions of tables, indexes, triggers and views. Only for a SQL export.",
)
@click.option(
    "--escape-formulas",
    is_flag=True,
    help="Prefix CSV and TSV text that begins with =, +, - or @ with an apostrophe, "
    "so that spreadsheets do not run it.",
)
@click.option(
    "--at",
    "moment",
    metavar="BOOKMARK|TIME",
    help=f"Export an earlier state of the database. {TIME_FORMAT_HELP}",
)
@client_region_option
@url_option
@data_dir_option
@json_option
def export(
    name: str | None,
    file: str | None,
    path: Path | None,
    kind: str | None,
    tables: tuple[str, ...],
    no_schema: bool,
    no_data: bool,
    escape_formulas: bool,
    moment: str | None,
    region: str | None,
    url: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Export a database, or one table as CSV, JSON or Parquet.

    The export is a consistent snapshot that includes every write acknowledged before the command started. Writes
    continue during the export. A SQL export has the same form as a Cloudflare D1 export. An export has no remains of
    deleted rows.

    Without --format, the extension of the output file selects the format. The extensions .db, .db3, .s3db, .sl3,
    .sqlite and .sqlite3 produce a SQLite file. The extensions .csv, .tsv, .json, .jsonl and .parquet produce a table
    file, which needs --table. A final .gz adds gzip compression. Extensions of unsupported formats, such as .zip, are
    refused. Any other file name produces SQL.
    """
    from raylite.cli.connecting import connect_to_target
    from raylite.cli.printing.progress import transfer_progress_bar
    from raylite.files.pipes import file_descriptor_for_path

    target, path = _resolve_target_and_file(name, file, path, OUTPUT_FILE_PARAM_TYPE, url, data_dir)
    with open_target(target, data_dir):
        database = connect_to_target(target, create=False, region=region)
        with transfer_progress_bar(f"Exporting {database.name}") as progress:
            found = (database if moment is None else database.at(moment)).export(
                path,
                kind=kind,
                tables=tables,
                schema=not no_schema,
                data=not no_data,
                escape_formulas=escape_formulas,
                progress=progress,
            )
    # The summary must not end up in the exported data.
    with redirect_stdout(sys.stderr if file_descriptor_for_path(path) == 1 else sys.stdout):
        text = f"Exported {format_size(found.size)} from {database.name} to {found.path}."
        output.print_summary(text, msgspec.structs.asdict(found), as_json=as_json)


def _parse_column_types(
    _: click.Context, __: click.Parameter, assignments: tuple[str, ...]
) -> dict[str, str]:
    """Parse the values of `--type`. A column's name may contain `=`."""
    parts = [one.rpartition("=") for one in assignments]
    if not all(column for column, _, _ in parts):
        raise click.BadParameter("Use COLUMN=TYPE, for example --type zip=TEXT.")
    return {column: kind for column, _, kind in parts}


@click.command(
    name="import",
    cls=Command,
    examples=[
        "raylite import shop shop.sql",
        "raylite import shop-copy shop.db",
        "zcat shop.sql.gz | raylite import shop -",
        "raylite import shop orders.csv",
        "raylite import shop orders.csv --table sales --type zip=TEXT",
    ],
)
@target_argument
@argument(
    "file",
    "The file to import, or - for standard input. The path may be a pipe or a symbolic link. "
    "When reading from a pipe, raylite first saves the input in $TMPDIR, so that directory needs free space.",
    required=False,
)
@click.option("--file", "path", type=INPUT_FILE_PARAM_TYPE, help="Another way to give FILE.")
@click.option(
    "--table",
    metavar="TABLE",
    help="Load a CSV, TSV, JSON, JSON Lines, Parquet or Excel file into this table. A missing table is created.  "
    "[default: the name of the argument FILE, if it has the extension of such a file]",
)
@click.option(
    "--format",
    "kind",
    type=click.Choice(_TABLE_FILE_FORMATS, case_sensitive=False),
    metavar="FORMAT",
    help=f"The format of a table file: {', '.join(_TABLE_FILE_FORMATS)}.  "
    "[default: chosen by the extension or content]",
)
@click.option(
    "--type",
    "types",
    multiple=True,
    callback=_parse_column_types,
    metavar="COLUMN=TYPE",
    help="Read a column as INTEGER, REAL, TEXT, BLOB, BOOLEAN or VECTOR. Repeat the option for more columns.  "
    "[default: the column's type in the table, or the type that fits all its values]",
)
@click.option(
    "--encoding",
    metavar="NAME",
    help="The encoding of a text file without a byte order mark, such as cp1252.  [default: utf-8]",
)
@click.option(
    "--delimiter",
    metavar="CHARACTER",
    help="The character between CSV fields, or `tab`.  [default: detected]",
)
@click.option(
    "--decimal",
    type=click.Choice([".", ","]),
    help="The decimal separator of numbers in text.  [default: detected in CSV]",
)
@click.option(
    "--no-header", is_flag=True, help="The CSV file has no row of names. Match columns by position."
)
@click.option(
    "--skip-lines",
    type=click.IntRange(0),
    metavar="N",
    help="The number of lines above the header of a CSV file.  [default: detected]",
)
@click.option(
    "--quotes/--no-quotes",
    default=None,
    help="Whether quotes enclose the fields of a CSV or TSV file. With --no-quotes, a quote is ordinary text.  "
    "[default: --quotes, unless the file is ambiguous]",
)
@click.option(
    "--key",
    metavar="KEY",
    help="The key that holds the rows in a JSON object, such as data.items. It is needed if the object has other data.",
)
@click.option("--sheet", metavar="NAME", help="The sheet to read from an Excel workbook that has several.")
@click.option(
    "--index/--no-index",
    default=None,
    help="Whether to load the index that pandas saved in a Parquet file. By default, only row numbers are left out.",
)
@timeout_option
@create_if_missing_option
@url_option
@data_dir_option
@json_option
def import_file_command(
    name: str | None,
    file: str | None,
    path: Path | None,
    table: str | None,
    kind: str | None,
    types: dict[str, str],
    encoding: str | None,
    delimiter: str | None,
    decimal: str | None,
    no_header: bool,
    skip_lines: int | None,
    quotes: bool | None,
    key: str | None,
    sheet: str | None,
    index: bool | None,
    timeout: float | None,
    create_it: bool | None,
    url: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Import SQL, a SQLite file, or CSV, JSON, Parquet or Excel.

    The import runs in one transaction, so either the whole file is applied or none of it. Dumps from sqlite3 and
    from Cloudflare D1 are accepted, and files may be compressed with gzip. A SQLite file can be imported only into a
    database that has no tables.

    The rows of a CSV, JSON, Parquet or Excel file are appended to one table, and the columns are matched by name. That
    needs raylite's `files` extra. Standard error shows how raylite read the file. An ambiguous file is refused.
    See docs/guides/import-export.md.
    """
    from raylite.cli.connecting import connect_to_target
    from raylite.cli.printing.progress import transfer_progress_bar

    is_positional = path is None  # released scripts may import SQL with --file, whatever its extension
    target, path = _resolve_target_and_file(name, file, path, INPUT_FILE_PARAM_TYPE, url, data_dir)
    if table is None and is_positional:
        table = table_name_for_file(path)
    table_options = (kind, delimiter, decimal, skip_lines, quotes, key, sheet, index)
    if table is None and (types or no_header or any(one is not None for one in table_options)):
        raise click.UsageError(
            "--format, --type, --delimiter, --decimal, --no-header, --skip-lines, --quotes, --key, --sheet and "
            "--index require --table."
        )
    with open_target(target, data_dir):
        database = connect_to_target(target, create=create_it)
        if table is None:
            with transfer_progress_bar(f"Importing into {database.name}") as progress:
                imported = database.import_file(path, encoding=encoding, progress=progress, timeout=timeout)
            amount = (
                f"{count_with_noun(imported.statements, 'statement')}, "
                f"{count_with_noun(imported.changes, 'row')} changed"
                if imported.statements
                else format_size(imported.size)
            )
            text = f"Imported {path} into {database.name} ({amount})."
            output.print_summary(text, msgspec.structs.asdict(imported), as_json=as_json)
            return
        with transfer_progress_bar(f"Loading {table}") as progress, _HiddenPandas():
            loaded = database.load(
                table,
                path,
                kind=kind,
                types=types,
                encoding=encoding,
                delimiter=delimiter,
                decimal=decimal,
                header=not no_header,
                skip_lines=skip_lines,
                quotes=quotes,
                key=key,
                sheet=sheet,
                index=index,
                progress=progress,
                timeout=timeout,
            )
        for note in loaded.notes:
            output.print_note(note)
        facts = msgspec.structs.asdict(loaded)
        columns = [f"{column} {declared}".rstrip() for column, declared in loaded.columns.items()]
        if not as_json:
            del facts["notes"]
            facts["columns"] = columns
        text = f"Loaded {count_with_noun(loaded.rows, 'row')} into the table {loaded.table} ({', '.join(columns)})."
        output.print_summary(text, facts, as_json=as_json)
