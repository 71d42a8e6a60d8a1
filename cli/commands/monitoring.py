"""The commands that show load, problems and running queries."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

import click

from raylite.cli.commands.common import (
    data_dir_option,
    database_pattern_argument,
    json_option,
    open_cli_session,
    refuse_empty,
)
from raylite.cli.commands.help import Command, argument
from raylite.cli.commands.target import (
    DatabaseCommand,
    open_target,
    pattern_flag,
    refuse_pattern,
    target_argument,
)
from raylite.client.monitoring.wording import ACTOR_TABLE_COLUMN_HELP, QUERY_RANKING_MEASURES
from raylite.protocol.errors.extras import require_extra
from raylite.router.remote.address import URL_VARIABLE, database_name, is_url


@click.command(
    cls=DatabaseCommand,
    covers_all=True,
    help_glossaries={"Columns": ACTOR_TABLE_COLUMN_HELP},
    examples=["raylite status", "raylite status shop", "raylite status --json | jq .tolerated_nodes"],
)
@argument("name", "Show only this database's primary and replicas, as `raylite info` does.", default="")
@data_dir_option
@json_option
def status(name: str, data_dir: Path | None, as_json: bool) -> None:
    """Show raylite's problems, actors and fault tolerance.

    The fault tolerance is the number of nodes that can be lost without losing committed data. The output also
    says what the loss of Ray's head node would do, and lists the last day's restarts of actors with their causes. It
    names a custom routing policy, and that policy's latest failure. In a wide terminal, the table of actors has extra
    columns for node, uptime and database size.

    A host has one row for all its primaries and replicas. The row shows their number, their total sizes, and their
    worst lag and quorum.

    The exit status is 1 if an actor is still starting, does not respond or reports a problem. Without Ray's head node,
    the command cannot find the actors. It then says so within seconds, and the exit status is 1.
    """
    from raylite.cli.status import reports
    from raylite.protocol.catalogue import expected_running_actor_names

    if is_url(name) and not database_name(name):
        raise click.UsageError(
            "By URL, `raylite status` shows one database, so give its NAME. For the whole system, run the command "
            f"on one of its nodes, with --data DIR or without {URL_VARIABLE}."
        )
    if name:
        with open_target(name, data_dir):
            info = reports.print_database_status(name, as_json=as_json)
        is_well = sum(not one.problems for one in info.actors) == len(expected_running_actor_names(info))
    else:
        with open_cli_session(data_dir) as session:
            found = session.system_status()
            reports.print_system_status(found, as_json=as_json)
        is_well = found.is_healthy
    if not is_well:
        raise SystemExit(1)


def _column_help_for_top_command() -> dict[str, dict[str, str]]:
    from raylite.cli.status.top import QUERY_LOAD_COLUMN_HELP

    return {"Columns": QUERY_LOAD_COLUMN_HELP}


@click.command(
    cls=Command,
    help_glossaries=_column_help_for_top_command,
    examples=["raylite top", "raylite top 'tenant-*'", "raylite top --every 10 > load.txt"],
)
@database_pattern_argument
@click.option(
    "--every",
    default=2.0,
    type=click.FloatRange(0.2),
    show_default=True,
    metavar="SECONDS",
    help="The number of seconds between screen updates.",
)
@data_dir_option
def top(pattern: str, every: float, data_dir: Path | None) -> None:
    """Watch the load and problems of all databases.

    The busiest database is listed first. Press q or Ctrl-C to quit. If standard output is not a terminal, the
    command prints one report and exits.

    Each host has a row with its totals, which the pattern does not filter. Of the databases in hosts, only the busiest
    are listed.
    """
    from raylite.cli.status.top import run_live_view

    with open_cli_session(data_dir) as session:
        run_live_view(partial(session.status_with_busiest_databases, pattern), every, pattern)


@click.command(cls=DatabaseCommand, target="database", examples=["raylite ui", "raylite ui --port 0"])
@argument("database", "The database to open first.", default="", metavar="[NAME]")
@click.option(
    "--host", default="127.0.0.1", show_default=True, metavar="HOST", help="The address to listen on."
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=8321,
    show_default=True,
    metavar="PORT",
    help="The port to listen on. 0 selects a free port.",
)
@data_dir_option
def ui(database: str, host: str, port: int, data_dir: Path | None) -> None:
    """Serve a web page to monitor and query databases.

    The web page shows load, problems and expensive queries. You can also use the page to sort, filter, edit and
    download tables, run SQL, and fork or restore a database. Open the URL that the command prints, and press Ctrl-C to
    stop the server.

    The URL that the command prints contains a secret key, which gives full access to all databases, or with --url
    the access of the token. The web page is served without TLS, so use an SSH tunnel for remote access.

    The command needs raylite's `ui` extra.
    """
    require_extra("`raylite ui`", "ui", "nicegui")
    from raylite.router.background import background
    from raylite.ui.monitor import SystemMonitor
    from raylite.ui.serving import serve as serve_pages
    from raylite.ui.system import System

    with open_target(database, data_dir):
        if is_url(database):
            system = System.at_url(database)
        else:
            from raylite.client.monitoring.system import (
                fetch_gateway_urls,
                fetch_status_with_busiest_databases,
            )

            monitor = SystemMonitor(lambda: background.run(fetch_status_with_busiest_databases("")))
            system = System.joined(monitor, lambda: background.run(fetch_gateway_urls()))
        serve_pages(
            system,
            host,
            port,
            database_name(database),
            lambda address: click.echo(f"Open {address} (Ctrl-C stops the server)", err=True),
        )


@click.command(
    cls=Command,
    examples=["raylite logs", "raylite logs shop --follow", "raylite logs --warnings --json | jq .text"],
)
@database_pattern_argument
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(0),
    default=50,
    show_default=True,
    metavar="N",
    help="The number of past events to show.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
@click.option("--warnings", "only_warnings", is_flag=True, help="Show only warnings and errors.")
@data_dir_option
@click.option(
    "--json", "as_json", is_flag=True, help="Print each event as a line of JSON, with all its fields."
)
def logs(
    pattern: str, lines: int, follow: bool, only_warnings: bool, data_dir: Path | None, as_json: bool
) -> None:
    """Show this node's log of events and problems.

    The log records changes of state, problems, restarts, and administrative requests to the HTTP API. The command reads
    logs/raylite.jsonl in the data directory, so it also works when raylite is stopped or does not respond.

    Each node of a cluster has its own log. Run the command on the node whose actors you want to see.
    """
    from raylite.cli.logs import print_log
    from raylite.runtime.platform.log import LOG_FILE_NAME
    from raylite.runtime.platform.paths import data_directory

    path = data_directory(data_dir) / "logs" / LOG_FILE_NAME
    print_log(
        path, pattern, min(lines, sys.maxsize), only_warnings=only_warnings, follow=follow, as_json=as_json
    )


@click.command(cls=Command, examples=["raylite prometheus > prometheus.yml"])
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Where to keep the files that the configuration names. If DIR has the setgid bit, its group can read them, "
    "including Ray's token.  [default: the previous folder, or `prometheus` in the data directory]",
)
@data_dir_option
def prometheus(folder: Path | None, data_dir: Path | None) -> None:
    """Print a Prometheus configuration with alert rules.

    The configuration keeps working after a restart, because each start of raylite updates the files that it names. Run
    the command and Prometheus on Ray's head node.
    """
    from raylite.actors.cluster.prometheus import files
    from raylite.cli.printing import output
    from raylite.client import lifecycle
    from raylite.protocol.errors import Error
    from raylite.runtime.platform.machine import describe_exception
    from raylite.runtime.platform.paths import node_data_directory

    with open_cli_session(data_dir):
        settings = lifecycle.settings()
        path = node_data_directory(settings.data_dir, settings.simulated_region_names)
        try:
            configuration = files.set_up(path, settings, folder)
        except OSError as error:
            raise Error(f"Cannot write Prometheus's files: {describe_exception(error)}") from None
    if not files.has_targets(path):
        output.print_note(
            "Warning: Ray lists no targets here. Use the head node, and start it with the dashboard."
        )
    click.echo(configuration, nl=False)


@click.command(
    cls=DatabaseCommand,
    examples=["raylite queries", "raylite queries 'tenant-*' --url http://127.0.0.1:8787"],
)
@database_pattern_argument
@data_dir_option
@json_option
def queries(pattern: str, data_dir: Path | None, as_json: bool) -> None:
    """List the running queries, longest-running first.

    The list includes open transactions. To stop a query, pass its id to `raylite cancel`. By URL, both commands need an
    `admin` token for all databases.
    """
    from raylite.cli.status import reports
    from raylite.client.catalogue import choose_admin
    from raylite.protocol.operations import ListQueries
    from raylite.router.background import background

    with open_target(pattern, data_dir):
        admin, pattern = choose_admin(pattern)
        reports.print_running_queries(
            background.run(admin.send(ListQueries(pattern))).queries, as_json=as_json
        )


@click.command(cls=DatabaseCommand, target="database", examples=["raylite cancel 5f3a9c01"])
@argument("query", "The id of the query or transaction, as shown by `raylite queries`.", metavar="ID")
@click.option(
    "--database",
    default="",
    metavar="NAME",
    callback=refuse_empty,
    help="Cancel the query only if this database runs it.",
)
@data_dir_option
@json_option
def cancel(query: str, database: str, data_dir: Path | None, as_json: bool) -> None:
    """Cancel a running query and roll back its writes.

    The client that sent the query receives the error `Cancelled`.
    """
    from raylite.cli.status import reports
    from raylite.client.catalogue import choose_admin
    from raylite.protocol.operations import CancelQuery
    from raylite.router.background import background

    try:
        number = int(query, 16)
    except ValueError:
        raise click.UsageError(
            f"{query!r} is not a valid query id. Run `raylite queries` to see the ids."
        ) from None
    refuse_pattern(database, "Give one name, or omit --database.")
    with open_target(database, data_dir):
        admin, database = choose_admin(database)
        reports.print_running_queries(
            [background.run(admin.send(CancelQuery(number, database)))], as_json=as_json
        )


@click.command(
    cls=DatabaseCommand,
    help_glossaries={
        "Measures": {
            "ms": "The total time that SQLite spent on all runs of the query.",
            "runs": "The number of runs.",
            "mean_ms": "The mean time of a run.",
            "slowest_ms": "The time of the slowest run.",
            "rows_read": "The estimated number of rows that all runs read.",
            "rows_written": "The number of rows that all runs wrote.",
            "returned": "The number of rows that all runs returned.",
        }
    },
    examples=[
        "raylite insights shop",
        "raylite insights shop --sort-by runs --count 5",
        "raylite insights --pattern 'tenant-*' --sort-by mean_ms",
    ],
)
@target_argument
@pattern_flag
@click.option(
    "--sort-by",
    type=click.Choice(QUERY_RANKING_MEASURES),
    default="ms",
    show_default=True,
    metavar="MEASURE",
    help=f"The measure to rank queries by: {', '.join(QUERY_RANKING_MEASURES)}.",
)
@click.option(
    "--count",
    type=click.IntRange(1),
    default=10,
    show_default=True,
    metavar="N",
    help="The number of queries to show.",
)
@data_dir_option
@json_option
def insights(
    name: str, is_pattern: bool, sort_by: str, count: int, data_dir: Path | None, as_json: bool
) -> None:
    """Show the most expensive queries and suggest indexes.

    Queries that differ only in their literal values are grouped. If a query scans a whole table, the output shows the
    scan from the query plan. The output suggests an index only if SQLite would use that index.

    With --pattern, the command adds up the queries of the 20 matching databases that
    rank highest in `raylite usage`. It names the database in which each query ranks highest, and plans it there.

    The statistics cover the stored usage of the last 31 days. For a database in a jurisdiction, a statement can appear
    as a label. See docs/guides/usage.md.
    """
    from raylite.cli.printing.output import print_note
    from raylite.cli.status import reports
    from raylite.client import connecting
    from raylite.client.monitoring.insights import fetch_insights_across_databases, fetch_query_insights
    from raylite.protocol.wording import count_with_noun

    if not is_pattern:
        refuse_pattern(name)
    with open_target(name, data_dir):
        if is_pattern:
            found, databases = fetch_insights_across_databases(name, sort_by, count)
            print_note(f"The figures cover the top {count_with_noun(databases, 'database')} with queries.")
        else:
            found = fetch_query_insights(connecting.connect(name), sort_by, count)
        reports.print_query_insights(found, as_json=as_json)
