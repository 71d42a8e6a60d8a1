"""The commands that repair databases and their followers, drain a node, and reset the routing policy."""

from __future__ import annotations

from pathlib import Path

import click

from raylite.cli.commands.common import (
    data_dir_option,
    json_option,
    jurisdictions_option,
    open_cli_session,
    placement_after_recovery_option,
    retention_after_recovery_option,
    settings_after_recovery_option,
    simulate_wan_option,
    simulated_regions_option,
)
from raylite.cli.commands.help import Command, argument
from raylite.cli.lifecycle.settings import parse_setting_overrides
from raylite.cli.printing import output
from raylite.protocol import limits


@click.command(
    cls=Command,
    examples=[
        "# Rebuild all databases in an empty data directory",
        "raylite recover --cold s3://bucket/prefix --data ./recovered",
        "# Rebuild one database while raylite is running",
        "raylite recover shop --gone follower:2,follower:3,follower:4",
    ],
)
@argument("name", "The database to rebuild. Omit the name to rebuild all databases.", default="")
@click.option(
    "--cold",
    default="",
    metavar="LOCATION",
    help="The cold storage to rebuild from: a folder, or an s3://, gs:// or az:// URL.  "
    "[default: the previous setting, or the folder `cold` in the data directory]",
)
@retention_after_recovery_option
@placement_after_recovery_option
@settings_after_recovery_option
@simulated_regions_option
@simulate_wan_option
@jurisdictions_option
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
@click.option(
    "--no-report",
    is_flag=True,
    help="Exit as soon as raylite serves, without reading every database's archive for the report. "
    "Run the command again for the report.",
)
@data_dir_option
@json_option
def recover(
    name: str,
    cold: str,
    retention: float,
    mode: str | None,
    assignments: tuple[str, ...],
    regions: str,
    wan: bool,
    jurisdictions: tuple[str, ...],
    discarded: str,
    gone: str,
    no_report: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Rebuild databases after their followers' disks are lost.

    Without a database name, the command rebuilds all databases from cold storage alone, and starts raylite with the old
    system's retention and settings. Each database is read at its first query. Writes that had not been uploaded to cold
    storage are lost. Stop the old cluster if you can, because it refuses writes only once it reaches cold storage.

    With a database name, the command rebuilds only that database, and raylite must be running. Use this form when the
    database has lost three or more of its five followers. The data comes from cold storage and from the surviving
    follower with the longest log. Writes that neither source holds are lost.

    The options that describe a whole system, such as --cold and --retention, cannot be combined with a database name.

    For each database, the output shows the bookmark and time of the last recovered write. See
    docs/operations/recovery.md.
    """
    from raylite.cli.lifecycle import cluster
    from raylite.cli.status import reports

    if not name:
        if gone:
            raise click.UsageError("--gone requires the NAME of a database.")
        found = cluster.start_system_from_cold_storage(
            data_dir,
            regions,
            cold,
            discarded,
            wan=wan,
            retention=retention,
            overrides=parse_setting_overrides(assignments, mode, jurisdictions),
            with_report=not no_report,
        )
        reports.print_system_recovery_report(found, as_json=as_json)
        return
    if jurisdictions or mode or assignments:
        raise click.UsageError(
            "--placement, --set and --jurisdiction cannot be used with the NAME of a database."
        )
    if cold or retention or regions or wan or discarded:
        raise click.UsageError(
            "--cold, --retention, --regions, --wan and --discard-followers cannot be used with the NAME of a database."
        )
    with open_cli_session(data_dir) as session:
        reports.print_database_recovery_report(
            session.recover_database(name, gone.split(",") if gone else ()), as_json=as_json
        )


@click.command(
    cls=Command, examples=["raylite resolve shop _registry", "raylite resolve shop --take-cold-storage"]
)
@argument(
    "names",
    "The names of one or more databases. Use _registry for raylite's internal catalogue of databases.",
    nargs=-1,
    required=True,
)
@click.option(
    "--take-cold-storage",
    is_flag=True,
    help="Keep the live database and resume its uploads, although cold storage holds a conflicting history. "
    "Use this option only on the original cluster, never on a cluster that was started from cloned disks.",
)
@data_dir_option
@json_option
def resolve(names: tuple[str, ...], take_cold_storage: bool, data_dir: Path | None, as_json: bool) -> None:
    """Resolve a data conflict from a restored or cloned disk.

    Run this command when `raylite status` reports data loss in a database. The command accepts the loss, and the
    database keeps the data that it has now.

    If a follower still holds writes that are missing from the live database, the command saves that follower's version
    of the database as a SQLite file. The file is in the folder `lost` of the data directory on the primary's node. The
    follower then rejoins the database. See docs/operations/conflicts.md.
    """
    from raylite.actors.cluster import ray_calls
    from raylite.client.system import resolution
    from raylite.router.background import background

    rows: list[dict[str, object]] = []
    with open_cli_session(data_dir):
        try:
            for name in names:
                work = resolution.resolve_log_conflicts(
                    ray_calls.call, name, take_cold_storage=take_cold_storage
                )
                done = background.run(work, seconds=None) or ["no conflict found"]
                rows += [{"database": name, "result": one} for one in done]
        finally:
            if rows:
                output.print_table(rows, as_json=as_json)


@click.command(
    cls=Command,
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
@data_dir_option
@json_option
def replace_follower(follower: str, other: str, data_dir: Path | None, as_json: bool) -> None:
    """Replace a durability follower in all databases.

    Use this command when a follower is permanently lost, or before you remove its node. Writes continue during the
    replacement.

    raylite replaces a follower automatically after the follower has not responded for ten minutes, or when a node
    with an empty disk takes the place of its node.
    """
    from raylite.cli.status import reports

    with open_cli_session(data_dir) as session:
        reports.print_replaced_followers(session.replace_follower(follower, other), as_json=as_json)


@click.command(cls=Command, examples=["raylite rebalance"])
@data_dir_option
@json_option
def rebalance(data_dir: Path | None, as_json: bool) -> None:
    """Spread each database's followers over the nodes.

    The command first takes more nodes, until raylite holds five nodes and one in each region. Ray's autoscaler does not
    remove those nodes. See docs/operations/nodes.md.

    raylite spreads followers by itself over the nodes that it holds. The command starts that work at once, and waits
    for it. Writes continue while the followers are moved.
    """
    from raylite.cli.status import reports

    with open_cli_session(data_dir) as session:
        reports.print_replaced_followers(session.rebalance_followers(), as_json=as_json)


@click.command(
    cls=Command,
    examples=[
        "raylite drain 10.0.3.17",
        "# Start the drain without waiting for it",
        "raylite drain 3f9c2a --timeout 0",
        "raylite drain 3f9c2a --undo",
    ],
)
@argument("node", "The Ray node: its id, a unique prefix of the id, its IP address or its host name.")
@click.option(
    "--timeout",
    type=click.FloatRange(0),
    default=limits.DRAIN_WAIT_SECONDS,
    metavar="SECONDS",
    help="The time to wait. With 0, the command starts the drain and prints its state.  "
    f"[default: {limits.DRAIN_WAIT_SECONDS:g}]",
)
@click.option(
    "--undo", is_flag=True, help="Let raylite use the node again. Moved databases stay where they are."
)
@data_dir_option
@json_option
def drain(node: str, timeout: float, undo: bool, data_dir: Path | None, as_json: bool) -> None:
    """Move raylite off a node, so that you can stop the node.

    raylite moves its actors to other nodes, and replaces the node's followers in every database. Writes continue
    meanwhile. When Ray drains a node, raylite moves its actors too, but usually keeps the followers for a restart.
    Neither watches for a cloud provider's spot notices, so run this command from your termination handler.

    The command waits until raylite has left the node, and fails if that takes longer than --timeout. The drain then
    continues in the background, and you can repeat the command. See docs/operations/nodes.md.
    """
    from raylite.cli.printing.progress import show_progress_spinner
    from raylite.client.system.draining import drain_node, undrain_node

    with open_cli_session(data_dir):
        if undo:
            undrain_node(node)
            output.print_key_value_pairs({"node": node, "state": "available"}, as_json=as_json)
            return
        with show_progress_spinner(f"Node {node}") as step:
            status = drain_node(node, timeout=timeout, progress=lambda now: step(now.summary))
        facts: dict[str, object] = {"node": status.node, "state": "drained" if status.done else "draining"}
        if as_json or not status.done:
            facts |= {"actors": status.actors, "databases": status.databases, "problem": status.problem}
        output.print_key_value_pairs(facts, as_json=as_json)


@click.command(cls=Command, name="reset-routing", examples=["raylite reset-routing"])
@data_dir_option
@json_option
def reset_routing(data_dir: Path | None, as_json: bool) -> None:
    """Remove a custom routing policy.

    Sessions then read from the nearest replica again, in every client and gateway. A program sets a policy with
    `raylite.set_routing_policy`, and `raylite status` shows it.
    """
    from raylite.client.system.routing_policy import set_routing_policy

    with open_cli_session(data_dir):
        set_routing_policy(None)
    output.print_summary(
        "The default routing policy applies.", {"routing_policy": "default"}, as_json=as_json
    )
