"""The command line, `raylite`. The docstrings of the commands are their `--help` and the manual's reference."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final, cast

import click
import msgspec

from raylite.actors.cluster.gateways import Listen
from raylite.policies import limits
from raylite.policies.config import PLACEMENTS, Config
from raylite.policies.errors import Error, Invalid
from raylite.router.cli import cluster, output
from raylite.router.cli.backup import back_up
from raylite.router.cli.backup import restore as restored
from raylite.router.cli.commands import (
    TIME_FORMAT,
    create_option,
    data_option,
    database_argument,
    export,
    fork,
    import_,
    json_option,
    region_option,
    time_travel,
    verify,
)
from raylite.router.cli.databases import create, list_, placement
from raylite.router.cli.demo import run as run_demo
from raylite.router.cli.files import INPUT, read_sql
from raylite.router.cli.help import Group, argument
from raylite.router.cli.http import serve, serve_at, token
from raylite.router.cli.insights import MEASURES
from raylite.router.cli.insights import insights as found_insights
from raylite.router.cli.migration_commands import migrations
from raylite.router.cli.monitoring import status, top
from raylite.router.cli.resolve import resolve
from raylite.router.cli.session import CliSession
from raylite.router.cli.settings import parse_overrides
from raylite.router.cli.simulate import simulate
from raylite.router.cli.wording import counted

FAILED = 1
REFUSED = 3

SECTIONS: Final = {
    "Start and stop": ("up", "down", "demo"),
    "Databases": ("create", "list", "info", "execute", "migrations", "placement", "delete", "undelete"),
    "Import and export": ("import", "export"),
    "Time travel and backups": ("time-travel", "fork", "backup", "restore", "verify"),
    "Monitoring": ("status", "top", "ui", "queries", "cancel", "insights"),
    "Repair": ("recover", "resolve", "replace-follower", "rebalance"),
    "HTTP API": ("serve", "token"),
    "Development": ("simulate",),
}
EXIT_STATUSES: Final = {
    "0": "The command succeeded.",
    str(FAILED): "The command failed, or a check found a problem. "
    "The error message says whether a write can have taken effect.",
    "2": "The command was used incorrectly, for example with an unknown option.",
    str(REFUSED): "The request was invalid, for example because of a SQL error or an unknown database. "
    "A retry fails in the same way.",
}

regions_option = click.option(
    "--regions",
    default="",
    metavar="REGIONS",
    help="Simulate these regions on this machine, as a comma-separated list of names.  "
    "[default: enam,weur,apac; if RAY_ADDRESS is set, the nodes' own region labels are used instead]",
)
wan_option = click.option(
    "--wan", is_flag=True, help="Add realistic network delays between the simulated regions."
)
recovered_retention_option = click.option(
    "--retention",
    default=0.0,
    metavar="DAYS",
    help="Days of history to keep for time travel. raylite deletes older history from cold storage. "
    "If you previously ran raylite with a longer retention, give that value again here.  [default: 30]",
)


class RootGroup(Group):
    """Turns raylite's errors into a line on standard error and an exit status."""

    def invoke(self, ctx: click.Context) -> object:
        """Runs a command."""
        try:
            return super().invoke(ctx)
        except Error as error:
            output.problem(error)
            sys.exit(REFUSED if isinstance(error, Invalid) else FAILED)


@click.group(
    cls=RootGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    sections=SECTIONS,
    definitions={"Exit status": EXIT_STATUSES},
    examples=[
        "raylite up",
        'raylite execute shop --command "CREATE TABLE orders (item TEXT)"',
        "raylite status",
        "raylite down",
    ],
)
@click.version_option(package_name="raylite")
def main() -> None:
    """Run replicated SQLite databases on a Ray cluster.

    Start with `raylite up`. Run `raylite COMMAND --help` for the options and examples of a command.

    Most commands accept --json to print JSON, and --data DIR to use a data directory other than ~/.raylite.
    """


@main.command(
    examples=[
        "raylite up",
        "raylite up --regions enam,weur --wan --http 8787",
        "raylite up --set query_seconds=120 --set sqlite_heap_bytes=2GiB",
        "raylite up --placement shared",
        "# Use an existing Ray cluster",
        "RAY_ADDRESS=auto raylite up --cold s3://bucket/prefix",
    ]
)
@regions_option
@wan_option
@click.option(
    "--cold",
    default="",
    metavar="LOCATION",
    help="The location of cold storage, which holds snapshots and logs for time travel and recovery. "
    "Give a folder that every node can access, or an s3://, gs:// or az:// URL. `off` disables cold storage.  "
    "[default: the previous setting, or the folder `cold` in the data directory]",
)
@click.option(
    "--hibernate",
    default=limits.HIBERNATE_SECONDS,
    show_default=True,
    metavar="SECONDS",
    help="Stop a database's processes after this many seconds without a query. "
    "The next query wakes the database. With 0, only a full host hibernates databases.",
)
@click.option(
    "--retention",
    default=0.0,
    metavar="DAYS",
    help="Days of history to keep for time travel and undelete.  [default: the previous setting, or 30]",
)
@click.option(
    "--placement",
    "mode",
    type=click.Choice(PLACEMENTS),
    help="Where databases run: `dedicated` in their own actors, `shared` in hosts, or `auto` in either. "
    "See `raylite placement`.  [default: the previous setting, or auto]",
)
@click.option(
    "--set",
    "assignments",
    multiple=True,
    metavar="NAME=VALUE",
    help=f"Change a setting, for this and later starts. Repeat the option to change several. Times are in seconds, "
    f"and sizes may end in KiB, MiB or GiB. The settings are {', '.join(Config.__struct_fields__)}.",
)
@click.option(
    "--http",
    "port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Also start the D1-compatible HTTP API on 127.0.0.1:PORT. See `raylite serve`.",
)
@data_option
@json_option
def up(
    regions: str,
    wan: bool,
    cold: str,
    hibernate: float,
    retention: float,
    mode: str | None,
    assignments: tuple[str, ...],
    port: int | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Start raylite in the background.

    The command starts its own Ray head node on this machine and runs raylite on that node. If RAY_ADDRESS is set,
    raylite runs on the Ray cluster at that address instead. Existing databases in the data directory are opened again.

    The output shows the Ray cluster's address. If the command started the Ray head node itself, the output includes
    Ray's dashboard URL and authentication token.

    If raylite is already running, the command does not change raylite's settings, and fails if --set or
    --placement asks for a different value. --http still starts the HTTP API.
    """
    overrides = parse_overrides(assignments, mode)
    found = cluster.up(data_dir, regions, cold, hibernate, retention, wan=wan, overrides=overrides)
    if port is not None:
        with CliSession.joined(data_dir):
            found["http"] = serve_at(Listen("127.0.0.1", port, ""))[0]
    if not as_json and not found["started"]:
        found["started"] = "no (raylite is already running and keeps its settings)"
    output.show(found, as_json=as_json)


@main.command(
    examples=[
        "# Rebuild all databases in an empty data directory",
        "raylite recover --cold s3://bucket/prefix --data ./recovered",
        "# Rebuild one database while raylite is running",
        "raylite recover shop --gone follower:2,follower:3,follower:4",
    ]
)
@argument("name", "The database to rebuild. Omit the name to rebuild all databases.", default="")
@click.option(
    "--cold",
    default="",
    metavar="LOCATION",
    help="The cold storage to rebuild from: a folder, or an s3://, gs:// or az:// URL.  "
    "[default: the previous setting, or the folder `cold` in the data directory]",
)
@recovered_retention_option
@regions_option
@wan_option
@click.option(
    "--discard-followers",
    "discarded",
    default="",
    metavar="SYSTEM",
    help="Recover from cold storage even though some nodes still have follower log files (journals). "
    "The files are moved aside, not deleted, and writes that exist only in those files are not recovered. "
    "SYSTEM is the id that `raylite recover` prints when it refuses to run without this option.",
)
@click.option(
    "--gone",
    default="",
    metavar="FOLLOWERS",
    help="The followers that are permanently lost, as a comma-separated list such as follower:2,follower:3. "
    "Use this option only together with a database name.",
)
@data_option
@json_option
def recover(
    name: str,
    cold: str,
    retention: float,
    regions: str,
    wan: bool,
    discarded: str,
    gone: str,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Rebuild databases after their followers' disks are lost.

    Without a database name, the command rebuilds all databases from cold storage alone and starts raylite. Make sure
    that no other raylite cluster is still using the same cold storage. Writes that had not been uploaded to cold
    storage are lost.

    With a database name, the command rebuilds only that database, and raylite must be running. Use this form when the
    database has lost three or more of its five followers. The data comes from cold storage and from the surviving
    follower with the longest log. Writes that neither source holds are lost.

    The options --cold, --retention, --regions, --wan and --discard-followers cannot be combined with a database name.

    For each database, the output shows the bookmark and time of the last recovered write. See
    docs/operations/recovery.md.
    """
    if not name:
        if gone:
            raise click.UsageError("--gone requires the NAME of a database.")
        found = cluster.recover(data_dir, regions, cold, discarded, wan=wan, retention=retention)
        output.recovered(found, as_json=as_json)
        return
    if cold or retention or regions or wan or discarded:
        raise click.UsageError(
            "--cold, --retention, --regions, --wan and --discard-followers cannot be used with the NAME of a database."
        )
    with CliSession.joined(data_dir) as session:
        output.rebuilt(session.recover(name, gone.split(",") if gone else ()), as_json=as_json)


@main.command(examples=["raylite backup /mnt/backups/raylite", "raylite backup s3://backups/raylite"])
@argument(
    "place", "Where to store the backup: a folder, or an s3://, gs:// or az:// URL.", metavar="LOCATION"
)
@data_option
@json_option
def backup(place: str, data_dir: Path | None, as_json: bool) -> None:
    """Back up all databases and verify the backup.

    The command copies the contents of cold storage to the backup location. The backup includes the time travel history
    and every write that was acknowledged before the command started. Later backups to the same location copy only new
    data.

    To verify the backup, the command restores each database to a temporary file in the data directory. That directory
    needs enough free space to hold the largest database. The exit status is 1 if a database is incomplete or corrupt in
    the backup.
    """
    with CliSession.joined(data_dir):
        found = back_up(place, data_dir)
        output.table([msgspec.structs.asdict(one) for one in found], as_json=as_json)
    if any(one.problem for one in found):
        raise SystemExit(FAILED)


@main.command(examples=["raylite restore s3://backups/raylite --data ./restored"])
@argument("place", "The folder or URL that was given to `raylite backup`.", metavar="LOCATION")
@click.option(
    "--cold",
    default="",
    metavar="LOCATION",
    help="The cold storage that the restored databases will use: a folder, or an s3://, gs:// or az:// URL. "
    "The backup is copied to this location.  "
    "[default: the folder `cold` in the data directory]",
)
@recovered_retention_option
@regions_option
@wan_option
@data_option
@json_option
def restore(
    place: str, cold: str, retention: float, regions: str, wan: bool, data_dir: Path | None, as_json: bool
) -> None:
    """Restore all databases from a backup and start raylite.

    The command copies the backup into cold storage, rebuilds every database from that copy, and starts raylite. The
    data directory must be empty. The backup is not modified.

    To return one database to an earlier state, use `raylite time-travel restore`.
    """
    output.recovered(restored(place, data_dir, regions, cold, wan=wan, retention=retention), as_json=as_json)


@main.command(
    examples=["raylite down", "# On your own Ray cluster", "RAY_ADDRESS=auto raylite down && ray stop"]
)
@data_option
@json_option
def down(data_dir: Path | None, as_json: bool) -> None:
    """Stop raylite and keep all data.

    The command uploads all acknowledged writes to cold storage. It then stops the processes that `raylite up` started.
    If the upload fails, the processes are still stopped and the exit status is 1. Writes that were not uploaded remain
    in the data directory, and raylite uploads them after its next start.

    If you started the Ray cluster yourself, the command only uploads the latest writes to cold storage. raylite keeps
    running until you stop Ray.
    """
    found = cluster.down(data_dir)
    if not as_json:
        found["ended"] = counted(len(cast("list[int]", found["ended"])), "process", "processes")
    output.show(found, as_json=as_json)


@main.command(examples=["raylite ui", "raylite ui --port 0"])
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
@data_option
def ui(host: str, port: int, data_dir: Path | None) -> None:
    """Serve a web page to monitor and query databases.

    The web page shows load, problems and expensive queries. You can also use the page to browse and edit tables, run
    SQL, and fork or restore a database. Open the URL that the command prints, and press Ctrl-C to stop the server.

    The URL that the command prints contains a secret key, which gives full access to all databases. The web page is
    served without TLS, so use an SSH tunnel for remote access.

    The web page needs optional Python packages. Install them with `pip install '.[ui]'` in a clone of the raylite
    repository.
    """
    try:
        from raylite.router.cli.ui.serving import serve as serve_pages  # noqa: PLC0415 - only here it is needed
    except ModuleNotFoundError as error:
        raise click.ClickException(
            f"The web page needs a package that is not installed ({error.name}). "
            "In a clone of the raylite repository, run: pip install '.[ui]'"
        ) from None
    with CliSession.joined(data_dir) as session:
        serve_pages(
            session,
            host,
            port,
            lambda address: click.echo(f"Open {address} (Ctrl-C stops the server)", err=True),
        )


@main.command(examples=["raylite rebalance"])
@data_option
@json_option
def rebalance(data_dir: Path | None, as_json: bool) -> None:
    """Spread each database's followers over the nodes.

    raylite does not move a database's five durability followers when new nodes join the cluster. A database that was
    created on a one-node cluster therefore keeps all its followers on that node until you run this command. Writes
    continue while the followers are moved.
    """
    with CliSession.joined(data_dir) as session:
        output.replaced(session.rebalance(), as_json=as_json)


@main.command(
    name="replace-follower",
    examples=["raylite replace-follower follower:3", "raylite replace-follower follower:3 --with follower:5"],
)
@argument("follower", "The follower to replace, as named by `raylite status`.")
@click.option(
    "--with",
    "other",
    default="",
    metavar="FOLLOWER",
    help="The follower that takes over from the replaced follower.  [default: chosen by raylite]",
)
@data_option
@json_option
def replace_follower(follower: str, other: str, data_dir: Path | None, as_json: bool) -> None:
    """Replace a durability follower in all databases.

    Use this command when a follower is permanently lost, or before you remove its node. Writes continue during the
    replacement.

    raylite replaces a follower automatically after the follower has not responded for ten minutes.
    """
    with CliSession.joined(data_dir) as session:
        output.replaced(session.replace_follower(follower, other), as_json=as_json)


@main.command(definitions={"Columns": output.ACTOR_COLUMNS}, examples=["raylite info shop"])
@database_argument
@data_option
@json_option
def info(name: str, data_dir: Path | None, as_json: bool) -> None:
    """Show a database's regions, size and replication lag.

    The output says where the database runs, and has one row for the primary and one for each running replica. The
    command does not wake a hibernating database.
    """
    with CliSession.joined(data_dir) as session:
        output.info(session.info(name), as_json=as_json)


@main.command(
    definitions={
        "Measures": {
            "ms": "The total time that SQLite spent on all runs of the query.",
            "runs": "The number of runs.",
            "slowest_ms": "The time of the slowest run.",
            "rows_read": "The estimated number of rows that all runs read.",
            "rows_written": "The number of rows that all runs wrote.",
            "returned": "The number of rows that all runs returned.",
        }
    },
    examples=["raylite insights shop", "raylite insights shop --sort-by runs --count 5"],
)
@database_argument
@click.option(
    "--sort-by",
    type=click.Choice(MEASURES),
    default="ms",
    show_default=True,
    metavar="MEASURE",
    help=f"The measure to rank queries by: {', '.join(MEASURES)}.",
)
@click.option(
    "--count",
    type=click.IntRange(1),
    default=10,
    show_default=True,
    metavar="N",
    help="The number of queries to show.",
)
@data_option
@json_option
def insights(name: str, sort_by: str, count: int, data_dir: Path | None, as_json: bool) -> None:
    """Show the most expensive queries and suggest indexes.

    Queries that differ only in their literal values are grouped. If a query scans a whole table, the output shows the
    scan from the query plan. The output suggests an index only if SQLite would use that index.

    The statistics cover the queries that the primary and the replicas have run since their processes started.
    In-process reads, in which a client reads a local replica's file directly, are not counted.
    """
    with CliSession.joined(data_dir):
        output.insights(found_insights(name, sort_by, count), as_json=as_json)


@main.command(examples=["raylite queries"])
@data_option
@json_option
def queries(data_dir: Path | None, as_json: bool) -> None:
    """List the running queries, longest-running first.

    The list covers all databases and includes open transactions. To stop a query, pass its id to `raylite cancel`.
    """
    with CliSession.joined(data_dir) as session:
        output.queries(session.queries(), as_json=as_json)


@main.command(examples=["raylite cancel 5f3a9c01"])
@argument("query", "The id of the query or transaction, as shown by `raylite queries`.", metavar="ID")
@data_option
@json_option
def cancel(query: str, data_dir: Path | None, as_json: bool) -> None:
    """Cancel a running query and roll back its writes.

    The client that sent the query receives the error `Cancelled`.
    """
    try:
        number = int(query, 16)
    except ValueError:
        raise click.UsageError(
            f"{query!r} is not a valid query id. Run `raylite queries` to see the ids."
        ) from None
    with CliSession.joined(data_dir) as session:
        output.queries([session.cancel(number)], as_json=as_json)


@main.command(examples=["raylite delete shop", "raylite delete shop --yes"])
@database_argument
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@data_option
@json_option
def delete(name: str, yes: bool, data_dir: Path | None, as_json: bool) -> None:
    """Delete a database and all its data.

    If cold storage is on, `raylite undelete` can bring the database back until the retention period (30 days by
    default) has passed.
    """
    if not yes:
        click.confirm(f"Delete the database {name!r} and all its data?", abort=True, err=True)
    with CliSession.joined(data_dir) as session:
        session.delete(name)
        output.show({"deleted": name}, as_json=as_json)


@main.command(examples=["raylite undelete shop", "raylite undelete shop --as shop-old"])
@argument("name", "The name or id of the deleted database.")
@click.option(
    "--as",
    "new_name",
    default="",
    metavar="NEW",
    help="Bring the database back under this name. Required if another database now has the original name.",
)
@data_option
@json_option
def undelete(name: str, new_name: str, data_dir: Path | None, as_json: bool) -> None:
    """Bring back a deleted database from cold storage.

    The database returns with the data that it had when it was deleted, and gets a new id. Cold storage keeps a
    deleted database for the retention period, which is 30 days unless you set `raylite up --retention`.
    """
    with CliSession.joined(data_dir) as session:
        output.databases([session.undelete(name, new_name)], as_json=as_json)


@main.command(
    definitions={
        "Values of --session": {
            "first-unconstrained": "A read can go to any replica, so it can miss recent writes.",
            "first-primary": "The first query goes to the primary, so it sees every acknowledged write.",
            "always-primary": "Every query goes to the primary.",
            "a bookmark": "The query sees a state that is at least as new as the bookmark.",
        }
    },
    examples=[
        'raylite execute shop --command "SELECT * FROM orders"',
        "raylite execute shop --file schema.sql",
        "# Read from the replica in weur",
        "raylite execute shop --region weur --session first-unconstrained \\",
        '    --command "SELECT * FROM orders"',
        "# Read an earlier state",
        'raylite execute shop --at 2026-01-31T12:00Z --command "SELECT * FROM orders"',
    ],
)
@database_argument
@click.option("--command", "sql", metavar="SQL", help="The SQL to run.")
@click.option(
    "--file",
    "path",
    type=INPUT,
    help="A UTF-8 file of SQL to run, or - for standard input. The path may be a pipe or a symbolic link.",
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
    help=f"Run one read-only statement on an earlier state of the database. {TIME_FORMAT}",
)
@region_option
@create_option
@data_option
@json_option
def execute(
    name: str,
    sql: str | None,
    path: Path | None,
    constraint: str | None,
    moment: str | None,
    region: str | None,
    create_it: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Run SQL on a database.

    Give the SQL with either --command or --file. The database is created if it does not exist, unless you give
    --no-create or --at.

    By default the statements run on the primary, and each statement is committed separately. If a statement fails,
    the earlier statements stay committed. To apply a file in one transaction, use `raylite import`.

    If several result columns have the same name, the printed table shows every column. With --json, each object in
    "results" keeps only the last column of that name, so the output adds the keys "columns" and "rows" with the
    complete result.
    """
    if (sql is None) == (path is None):
        raise click.UsageError("Give exactly one of --command and --file.")
    if constraint is not None and moment is not None:
        raise click.UsageError("--session and --at cannot be used together.")
    output.understood_time(moment)
    text = read_sql(path) if path is not None else sql or ""
    with CliSession.joined(data_dir) as session:
        if moment is not None:
            found = session.read_past(name, text, moment, region)
        else:
            found = session.execute(name, text, constraint, region, create=create_it)
        output.executed(found, as_json=as_json)


main.add_command(create)
main.add_command(list_)
main.add_command(placement)
main.add_command(status)
main.add_command(top)
main.add_command(time_travel)
main.add_command(fork)
main.add_command(verify)
main.add_command(resolve)
main.add_command(migrations)
main.add_command(export)
main.add_command(import_)
main.add_command(serve)
main.add_command(token)
main.add_command(simulate)


@main.command(examples=["raylite demo", "raylite demo --wan --seconds 20"])
@click.option(
    "--file",
    "path",
    type=INPUT,
    help="A file of SQL to load instead of the sample data, or - for standard input. "
    "The path may be a pipe or a symbolic link.",
)
@click.option(
    "--regions",
    default="enam,weur,apac",
    show_default=True,
    metavar="REGIONS",
    help="Simulate these regions on this machine, as a comma-separated list of names.",
)
@wan_option
@click.option(
    "--seconds",
    default=6.0,
    show_default=True,
    metavar="SECONDS",
    help="How many seconds the demo's clients spend writing and reading.",
)
@click.option(
    "--data",
    "data_dir",
    type=click.Path(path_type=Path),
    default=None,
    metavar="DIR",
    help="Keep the demo's data in this directory.  [default: a temporary directory]",
)
@json_option
def demo(
    path: Path | None, regions: str, wan: bool, seconds: float, data_dir: Path | None, as_json: bool
) -> None:
    """Run a multi-region consistency demo.

    The demo starts a temporary local cluster and loads sample data. Clients in every region then write rows. Each new
    row is read immediately in three ways: in the writer's session, from another region with the writer's bookmark, and
    from another region without a bookmark. Only the third read is allowed to be stale.

    At the end, the demo checks that the primary and all replicas hold intact and identical data. The exit status is 1
    if a check fails.
    """
    sys.exit(run_demo(path, regions.split(","), wan=wan, seconds=seconds, data_dir=data_dir, as_json=as_json))


if __name__ == "__main__":
    main()
