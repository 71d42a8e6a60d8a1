"""The command line, `raylite`. Exit status: 0 done, 1 a violation or an error of the system, 2 wrong use, 3 refused."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import cast

import click
import msgspec

from raylite.actors.cluster.gateways import Listen
from raylite.policies import limits
from raylite.policies.errors import Error, Invalid
from raylite.policies.replication import Replication
from raylite.router.cli import cluster, output
from raylite.router.cli.backup import back_up
from raylite.router.cli.backup import restore as restored
from raylite.router.cli.commands import (
    data_option,
    export,
    fork,
    import_,
    json_option,
    migrations,
    time_travel,
    verify,
)
from raylite.router.cli.demo import run as run_demo
from raylite.router.cli.files import INPUT, read_sql
from raylite.router.cli.http import serve, serve_at, token
from raylite.router.cli.insights import MEASURES
from raylite.router.cli.insights import insights as found_insights
from raylite.router.cli.resolve import resolve
from raylite.router.cli.session import CliSession
from raylite.router.cli.simulate import simulate
from raylite.router.cli.top import watch

FAILED = 1
REFUSED = 3


class Group(click.Group):
    """Turns raylite's errors into a line on standard error and an exit status."""

    def invoke(self, ctx: click.Context) -> object:
        """Runs a command."""
        try:
            return super().invoke(ctx)
        except Error as error:
            output.problem(error)
            sys.exit(REFUSED if isinstance(error, Invalid) else FAILED)


@click.group(cls=Group, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="raylite")
def main() -> None:
    """SQLite databases on a Ray cluster: quorum durability, near read replicas, sequentially consistent sessions."""


@main.command()
@click.option(
    "--regions", default="", help="Regions to simulate on this node, with commas between (enam,weur,apac)."
)
@click.option("--wan", is_flag=True, help="Delay messages between regions by realistic round trips.")
@click.option(
    "--cold", default="", help="Cold storage: a folder, an s3://, gs:// or az:// URL, or off (DATA/cold)."
)
@click.option(
    "--hibernate",
    default=limits.HIBERNATE_SECONDS,
    show_default=True,
    help="Seconds until a database that nobody uses has no processes any more; 0: never.",
)
@click.option(
    "--retention",
    default=0.0,
    metavar="DAYS",
    help="Days for which every state can be restored (as at the last start, at first 30).",
)
@click.option(
    "--http", "port", type=click.IntRange(1, 65535), help="Also serve D1's protocols at 127.0.0.1:PORT."
)
@data_option
@json_option
def up(
    regions: str,
    wan: bool,
    cold: str,
    hibernate: float,
    retention: float,
    port: int | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Start raylite here, or add it to the Ray cluster that RAY_ADDRESS names."""
    found = cluster.up(data_dir, regions, cold, hibernate, retention, wan=wan)
    if port is not None:
        with CliSession.joined(data_dir):
            found["http"] = serve_at(Listen("127.0.0.1", port, ""))[0]
    output.show(found, as_json=as_json)


@main.command()
@click.argument("name", default="")
@click.option("--cold", default="", help="Cold storage that has what is left, as for `up` (DATA/cold).")
@click.option("--regions", default="", help="As for `up`.")
@click.option("--wan", is_flag=True, help="As for `up`.")
@click.option(
    "--discard-followers",
    "discarded",
    default="",
    metavar="SYSTEM",
    help="Move aside what the nodes still have of the system of this id.",
)
@click.option(
    "--gone", default="", metavar="FOLLOWERS", help="With NAME: those that are lost for good, with commas."
)
@data_option
@json_option
def recover(
    name: str,
    cold: str,
    regions: str,
    wan: bool,
    discarded: str,
    gone: str,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Rebuild a system of which only cold storage is left, and say up to which bookmark each database was.

    With NAME only that database, which has lost three of its followers, in a system that runs.
    """
    if not name:
        if gone:
            raise click.UsageError("--gone needs the NAME of a database.")
        output.recovered(cluster.recover(data_dir, regions, cold, discarded, wan=wan), as_json=as_json)
        return
    if cold or regions or wan or discarded:
        raise click.UsageError("With the NAME of a database there is no other option than --gone.")
    with CliSession.joined(data_dir) as session:
        output.rebuilt(session.recover(name, gone.split(",") if gone else ()), as_json=as_json)


@main.command()
@click.argument("place")
@data_option
@json_option
def backup(place: str, data_dir: Path | None, as_json: bool) -> None:
    """Copy cold storage to PLACE, a folder or URL, and restore every database from there to see that it works.

    Called again, it copies what is new. Ends with 1 if a database is not whole there.
    """
    with CliSession.joined(data_dir):
        found = back_up(place, data_dir)
        output.table([msgspec.structs.asdict(one) for one in found], as_json=as_json)
    if any(one.problem for one in found):
        raise SystemExit(FAILED)


@main.command()
@click.argument("place")
@click.option("--cold", default="", help="Cold storage of the new system, as for `up` (DATA/cold).")
@click.option("--regions", default="", help="As for `up`.")
@click.option("--wan", is_flag=True, help="As for `up`.")
@data_option
@json_option
def restore(place: str, cold: str, regions: str, wan: bool, data_dir: Path | None, as_json: bool) -> None:
    """Start a new system with all that a backup at PLACE has, in an empty data directory. The backup stays as it is."""
    output.recovered(restored(place, data_dir, regions, cold, wan=wan), as_json=as_json)


@main.command()
@data_option
@json_option
def down(data_dir: Path | None, as_json: bool) -> None:
    """Upload to cold storage, then stop what `up` started. Data is kept."""
    found = cluster.down(data_dir)
    if not as_json:
        found["ended"] = f"{len(cast('list[int]', found['ended']))} processes"
    output.show(found, as_json=as_json)


@main.command()
@data_option
@json_option
def status(data_dir: Path | None, as_json: bool) -> None:
    """Show what is wrong, every actor, and how many nodes may be lost. Ends with 1 if anything is wrong."""
    with CliSession.joined(data_dir) as session:
        found = session.system()
        output.system(found, as_json=as_json)
    if not found.is_well:
        raise SystemExit(1)


@main.command()
@click.option("--every", default=2.0, type=click.FloatRange(0.2), help="Seconds between two looks.")
@data_option
def top(every: float, data_dir: Path | None) -> None:
    """Show what each database does, the busiest first, until Ctrl-C; without a terminal, once."""
    with CliSession.joined(data_dir) as session:
        watch(session.system, every)


@main.command()
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen at.")
@click.option(
    "--port", type=click.IntRange(0, 65535), default=8321, show_default=True, help="0: any that is free."
)
@data_option
def ui(host: str, port: int, data_dir: Path | None) -> None:
    """Serve a page that shows what databases do, and works with them, until Ctrl-C."""
    try:
        from raylite.router.cli.ui.serving import serve as serve_pages  # noqa: PLC0415 - only here it is needed
    except ModuleNotFoundError as error:
        raise click.ClickException(
            f"{error}. Install what the page needs: pip install 'raylite[ui]'"
        ) from None
    with CliSession.joined(data_dir) as session:
        serve_pages(session, host, port, lambda address: click.echo(f"Open {address}", err=True))


@main.command()
@data_option
@json_option
def rebalance(data_dir: Path | None, as_json: bool) -> None:
    """Move durability followers that share a node to nodes that came later; writes go on."""
    with CliSession.joined(data_dir) as session:
        output.replaced(session.rebalance(), as_json=as_json)


@main.command(name="replace-follower")
@click.argument("follower")
@click.option("--with", "other", default="", help="Who takes its place; else the placement policy chooses.")
@data_option
@json_option
def replace_follower(follower: str, other: str, data_dir: Path | None, as_json: bool) -> None:
    """Put another follower in the place of one that is gone for good, in all databases; writes go on."""
    with CliSession.joined(data_dir) as session:
        output.replaced(session.replace_follower(follower, other), as_json=as_json)


@main.command()
@click.argument("name")
@click.option("--location", default="", help="Region for the primary.")
@click.option("--replication", default="auto", help="auto, disabled, or regions with commas between.")
@data_option
@json_option
def create(name: str, location: str, replication: str, data_dir: Path | None, as_json: bool) -> None:
    """Create a database."""
    with CliSession.joined(data_dir) as session:
        entry = session.create(name, location, replication)
        output.databases([entry], as_json=as_json)
    for region in Replication.parse(replication).unmet(entry.replicas):
        output.note(f"Warning: {name} has no replica in {region!r}, because that region has no node.")


@main.command(name="list")
@data_option
@json_option
def list_(data_dir: Path | None, as_json: bool) -> None:
    """List databases."""
    with CliSession.joined(data_dir) as session:
        output.databases(session.databases(), as_json=as_json)


@main.command()
@click.argument("name")
@data_option
@json_option
def info(name: str, data_dir: Path | None, as_json: bool) -> None:
    """Show one database: where it is, its size, and how far each copy is."""
    with CliSession.joined(data_dir) as session:
        output.info(session.info(name), as_json=as_json)


@main.command()
@click.argument("name")
@click.option("--sort-by", type=click.Choice(MEASURES), default="ms", show_default=True, help="The measure.")
@click.option("--count", type=click.IntRange(1), default=10, show_default=True, help="How many texts.")
@data_option
@json_option
def insights(name: str, sort_by: str, count: int, data_dir: Path | None, as_json: bool) -> None:
    """Show what a database has been asked, what it cost, and what reads whole tables.

    Texts that differ in their values alone are one. It is what the database's copies have answered since their
    processes began. Reads that sessions make in their own process are not among it.
    """
    with CliSession.joined(data_dir):
        output.insights(found_insights(name, sort_by, count), as_json=as_json)


@main.command()
@data_option
@json_option
def queries(data_dir: Path | None, as_json: bool) -> None:
    """Show the queries that are under way, the longest first."""
    with CliSession.joined(data_dir) as session:
        output.queries(session.queries(), as_json=as_json)


@main.command()
@click.argument("query", metavar="ID")
@data_option
@json_option
def cancel(query: str, data_dir: Path | None, as_json: bool) -> None:
    """End a query by the id that `raylite queries` shows; what it has written is taken back."""
    try:
        number = int(query, 16)
    except ValueError:
        raise click.UsageError(f"{query!r} is no query's id. `raylite queries` shows them.") from None
    with CliSession.joined(data_dir) as session:
        output.queries([session.cancel(number)], as_json=as_json)


@main.command()
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask.")
@data_option
@json_option
def delete(name: str, yes: bool, data_dir: Path | None, as_json: bool) -> None:
    """Delete a database with all its data."""
    if not yes:
        click.confirm(f"Delete {name} with all its data?", abort=True, err=True)
    with CliSession.joined(data_dir) as session:
        session.delete(name)
        output.show({"deleted": name}, as_json=as_json)


@main.command()
@click.argument("name")
@click.option("--as", "new_name", default="", help="Another name, if that is taken by now.")
@data_option
@json_option
def undelete(name: str, new_name: str, data_dir: Path | None, as_json: bool) -> None:
    """Bring a deleted database back, by its name or id, while cold storage keeps it."""
    with CliSession.joined(data_dir) as session:
        output.databases([session.undelete(name, new_name)], as_json=as_json)


@main.command()
@click.argument("name")
@click.option("--command", "sql", help="SQL to run.")
@click.option("--file", "path", type=INPUT, help="A file of SQL, or - for standard input.")
@click.option(
    "--session",
    "constraint",
    default=None,
    help="first-unconstrained, first-primary, always-primary, or a bookmark; prints the bookmark to hand on.",
)
@click.option("--at", "moment", default=None, help="Read the state at a bookmark or a time.")
@click.option("--region", default=None, help="Region to call from.")
@click.option("--create/--no-create", "create_it", default=True, help="Create the database if there is none.")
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
    """Run SQL on a database, which is created if it does not exist."""
    if (sql is None) == (path is None):
        raise click.UsageError("give either --command or --file")
    if constraint is not None and moment is not None:
        raise click.UsageError("give either --session or --at: a past state has no session")
    output.understood_time(moment)
    text = read_sql(path) if path is not None else sql or ""
    with CliSession.joined(data_dir) as session:
        if moment is not None:
            found = session.read_past(name, text, moment, region)
        else:
            found = session.execute(name, text, constraint, region, create=create_it)
        output.executed(found, as_json=as_json)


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


@main.command()
@click.option(
    "--file",
    "path",
    type=INPUT,
    help="Your own SQL to load.",
)
@click.option("--regions", default="enam,weur,apac", show_default=True)
@click.option("--wan", is_flag=True, help="Delay messages between regions by realistic round trips.")
@click.option("--seconds", default=6.0, show_default=True, help="How long clients run.")
@click.option("--data", "data_dir", type=click.Path(path_type=Path), default=None, help="Keep the data here.")
@json_option
def demo(
    path: Path | None, regions: str, wan: bool, seconds: float, data_dir: Path | None, as_json: bool
) -> None:
    """The main job: clients in all regions write, hand on and read; then every copy is checked."""
    sys.exit(run_demo(path, regions.split(","), wan=wan, seconds=seconds, data_dir=data_dir, as_json=as_json))


if __name__ == "__main__":
    main()
