"""The command `raylite execute`."""

from __future__ import annotations

from pathlib import Path

import click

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
    pattern_flag,
    resolve_target,
    target_argument,
    url_option,
)
from raylite.cli.files import INPUT_FILE_PARAM_TYPE
from raylite.cli.printing import output
from raylite.cli.printing.rendering import OUTPUT_MODES


@click.command(
    cls=Command,
    help_glossaries={
        "Values of --session": {
            "first-unconstrained": "A read can go to any replica, so it can miss recent writes.",
            "first-primary": "The first query goes to the primary, so it sees every acknowledged write.",
            "always-primary": "Every query goes to the primary.",
            "a bookmark": "The query sees a state that is at least as new as the bookmark.",
        },
        "Values of --mode": OUTPUT_MODES,
    },
    examples=[
        'raylite execute shop --command "SELECT * FROM orders"',
        "raylite execute shop --file schema.sql",
        'raylite execute shop "SELECT * FROM orders" --mode csv > orders.csv',
        'raylite execute --url http://127.0.0.1:8787/db/shop "SELECT * FROM orders"',
        "# Read many databases",
        "raylite execute --pattern 'sh*' \"SELECT count(*) FROM orders\"",
        "# Read from the replica in weur",
        "raylite execute shop --region weur --session first-unconstrained \\",
        '    --command "SELECT * FROM orders"',
        "# Read an earlier state",
        'raylite execute shop --at 2026-01-31T12:00Z --command "SELECT * FROM orders"',
    ],
)
@target_argument
@argument("text", "The SQL to run, instead of --command.", required=False, metavar="[SQL]")
@click.option("-c", "--command", "sql", metavar="SQL", help="The SQL to run.")
@click.option(
    "--file",
    "path",
    type=INPUT_FILE_PARAM_TYPE,
    help="A file of SQL to run, or - for standard input. The file is read as by `raylite import`.",
)
@click.option(
    "--session",
    "constraint",
    default=None,
    metavar="VALUE",
    help="Run one statement in a session, and print the session's bookmark. VALUE sets how fresh a read must be: "
    "first-unconstrained, first-primary, always-primary or a bookmark.",
)
@click.option(
    "--at",
    "moment",
    default=None,
    metavar="BOOKMARK|TIME",
    help=f"Run one read-only statement on an earlier state of the database. {TIME_FORMAT_HELP}",
)
@click.option(
    "--mode",
    type=click.Choice(list(OUTPUT_MODES)),
    metavar="MODE",
    help="How to print the rows. Only a table with a header is followed by the summary on standard output. "
    "Otherwise the summary goes to standard error.  [default: table]",
)
@click.option(
    "--no-header", is_flag=True, help="Omit the column names in the modes table, list, csv and tsv."
)
@timeout_option
@client_region_option
@create_if_missing_option
@pattern_flag
@url_option
@data_dir_option
@json_option
def execute(
    name: str | None,
    text: str | None,
    sql: str | None,
    path: Path | None,
    constraint: str | None,
    moment: str | None,
    mode: str | None,
    no_header: bool,
    timeout: float | None,
    region: str | None,
    create_it: bool | None,
    is_pattern: bool,
    url: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Run SQL on a database.

    Give the SQL as an argument, with --command or with --file. The statements run on the primary by default. The
    database is created if it does not exist, unless you give --no-create or --at, or the first statement needs a table.

    A file runs in one transaction. Otherwise each statement is committed separately, and stays committed if a later
    one fails. To commit statements together, put them between BEGIN and COMMIT.

    Rows are printed as they arrive, in any number, if the SQL is one statement or has only queries. --json instead
    prints one document in D1's format, within the size limit of a result. If columns share a name, each object in
    "results" keeps only the last one, so the document adds the keys "columns" and "rows" with the complete result.

    With --pattern, the SQL must only read. It runs on every matching database, and the first column names each row's
    database. A database that fails does not stop the others. The command then reports it, and the exit status is not 0.
    """
    if text is None and sql is None and path is None and is_name_omitted(name, url, data_dir):
        name, text = None, name
    target = resolve_target(name, url, data_dir, is_name=not is_pattern)
    if sum(one is not None for one in (text, sql, path)) != 1:
        raise click.UsageError("Give exactly one of SQL, --command and --file.")
    if constraint is not None and moment is not None:
        raise click.UsageError("--session and --at cannot be used together.")
    if as_json and (mode or no_header):
        raise click.UsageError("--json cannot be used together with --mode or --no-header.")
    if is_pattern and (create_it or any(one is not None for one in (constraint, moment, region))):
        raise click.UsageError(
            "--pattern cannot be used together with --session, --at, --region or --create."
        )
    output.print_time_argument_as_utc(moment)

    from raylite.cli.execute.execution import ExecuteCommand
    from raylite.cli.execute.result_printer import ResultPrinter
    from raylite.files.dumps.input_files import read_sql

    printer = ResultPrinter(None if as_json else mode or "table", headers=not no_header)
    with open_target(target, data_dir):
        if is_pattern:
            from raylite.cli.execute.across_databases import run_across_databases

            run_across_databases(printer, target, read_sql(path) if path else text or sql or "", timeout)
            return
        execution = ExecuteCommand(printer, target, region, create_it, timeout)
        if path is not None and constraint is None and moment is None:
            execution.run_file(path)
            return
        statements = read_sql(path) if path is not None else text or sql or ""
        if moment is not None:
            execution.run_time_travel_query(statements, moment)
        elif constraint is not None:
            execution.run_in_session(statements, constraint)
        else:
            execution.run_sql(statements)
