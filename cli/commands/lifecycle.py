"""The commands that start and stop raylite."""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path
from typing import cast

import click

from raylite.cli.commands.common import (
    data_dir_option,
    json_option,
    jurisdictions_option,
    none_unless_given,
    open_cli_session,
    simulate_wan_option,
    simulated_regions_option,
)
from raylite.cli.commands.help import Command
from raylite.cli.commands.http import start_http_gateways
from raylite.cli.files import INPUT_FILE_PARAM_TYPE
from raylite.cli.lifecycle.settings import parse_setting_overrides
from raylite.cli.printing import output
from raylite.protocol import limits
from raylite.protocol.config import PLACEMENT_MODE_NAMES, Config
from raylite.protocol.sizes import parse_size_bytes
from raylite.protocol.wording import count_with_noun


@click.command(
    cls=Command,
    examples=[
        "raylite up",
        "raylite up --regions enam,weur --wan --http 8787",
        "raylite up --set query_seconds=120 --set sqlite_heap_bytes=2GiB",
        "raylite up --placement shared",
        "# Use an existing Ray cluster",
        "RAY_ADDRESS=auto raylite up --cold s3://bucket/prefix",
    ],
)
@simulated_regions_option
@click.option(
    "--wan/--no-wan",
    default=None,
    help="Add realistic network delays between the simulated regions.  [default: the previous setting, or --no-wan]",
)
@click.option(
    "--cold",
    default="",
    metavar="LOCATION",
    help="The location of cold storage, which holds snapshots and logs for time travel and recovery. "
    "Give a folder that every node can access, or an s3://, gs:// or az:// URL. `off` disables cold storage.  "
    "[default: the previous setting, or the folder `cold` in the data directory]",
)
@click.option(
    "--accept-cold-loss",
    is_flag=True,
    help="Start although cold storage lacks data, because its previous location is lost. A database that needs that "
    "data cannot open. See docs/operations/cold-storage.md.",
)
@jurisdictions_option
@click.option(
    "--hibernate",
    default=limits.HIBERNATE_SECONDS,
    callback=none_unless_given,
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
    type=click.Choice(PLACEMENT_MODE_NAMES),
    help="Where databases run: `dedicated` in their own actors, `shared` in hosts, or `auto` in either. "
    "`isolated` never uses a host, even during a failover. See `raylite placement`.  "
    "[default: the previous setting, or auto]",
)
@click.option(
    "--set",
    "assignments",
    multiple=True,
    metavar="NAME=VALUE",
    help=f"Change a setting, for this and later starts. Repeat the option to change several. Times are in seconds, "
    f"and sizes may end in a unit, as in 2GiB. The settings are {', '.join(Config.__struct_fields__)}.",
)
@click.option(
    "--http",
    "port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Also start the D1-compatible HTTP API on 127.0.0.1:PORT. See `raylite serve`.",
)
@click.option(
    "--nodes",
    "expected_nodes",
    type=click.IntRange(1),
    metavar="N",
    help="Wait for storage nodes to join the cluster at RAY_ADDRESS: for N before creating a system, and for a "
    "majority of N before starting an existing one. Use it where machines boot in any order.",
)
@click.option(
    "--no-dashboard",
    is_flag=True,
    help="Start the Ray head node without Ray's dashboard. This saves memory, but `ray job submit` needs it.",
)
@click.option(
    "--object-store-memory",
    metavar="SIZE",
    help="The size of the head node's object store, such as 2GiB. Only your own Ray programs fill it.  "
    "[default: Ray's, 30% of the available memory]",
)
@data_dir_option
@json_option
def up(
    regions: str,
    wan: bool | None,
    cold: str,
    accept_cold_loss: bool,
    jurisdictions: tuple[str, ...],
    hibernate: float | None,
    retention: float,
    mode: str | None,
    assignments: tuple[str, ...],
    port: int | None,
    expected_nodes: int | None,
    no_dashboard: bool,
    object_store_memory: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Start raylite in the background.

    The command starts its own Ray head node on this machine and runs raylite on that node. If RAY_ADDRESS is set,
    raylite runs on the Ray cluster at that address instead. Existing databases in the data directory are opened again.

    With --json or in a pipe, the output has the Ray cluster's address. It is spelled 127.0.0.01 because Ray would
    replace 127.0.0.1 with the machine's outward address. Only --json prints the authentication token of a head node
    that the command started. Ray's commands and its dashboard work with Ray's stored token, which
    `ray get-auth-token` prints.

    On an existing Ray cluster, the command checks cold storage from every storage node. If a node cannot use the
    location given with --cold, the exit status is 1 and raylite keeps running.

    If raylite is already running, the command does not change raylite's settings, and fails if an option asks for a
    different value. Use `raylite upgrade` for that. --http still starts the HTTP API.
    """
    from raylite.actors.cluster.gateways import GatewayOptions
    from raylite.cli.lifecycle import cluster
    from raylite.runtime.ports.client import RayNodeOptions

    if expected_nodes and (regions or wan or "RAY_ADDRESS" not in os.environ):
        raise click.UsageError(
            "--nodes requires RAY_ADDRESS, and cannot be used together with --regions or --wan."
        )
    object_store_bytes = parse_size_bytes(object_store_memory or "")
    if object_store_memory is not None and object_store_bytes is None:
        raise click.UsageError("--object-store-memory needs a size, such as 2GiB.")
    if object_store_bytes and "RAY_ADDRESS" in os.environ:
        raise click.UsageError("With RAY_ADDRESS, give --object-store-memory to `ray start` instead.")
    overrides = parse_setting_overrides(assignments, mode, jurisdictions)
    found = cluster.start_raylite_system(
        data_dir,
        regions,
        cold,
        hibernate,
        retention,
        wan=wan,
        overrides=overrides,
        node=RayNodeOptions(not no_dashboard, object_store_bytes),
        expected_nodes=expected_nodes or 0,
        accepts_cold_loss=accept_cold_loss,
    )
    if port is not None:
        with open_cli_session(data_dir):
            found["http"] = start_http_gateways(GatewayOptions("127.0.0.1", port, ""))[0]
    text = _describe_start(found, data_dir)
    if not as_json:
        found.pop("token", None)  # a pipe often ends in a log
        if not found["started"]:
            found["started"] = "no (raylite is already running and keeps its settings)"
    output.print_summary(text, found, as_json=as_json)


def _describe_start(found: dict[str, object], data_dir: Path | None) -> str:
    """Return what `raylite up` prints at a terminal: the next steps, and no secret."""
    from raylite.actors.cluster.ray_version import TOKEN_MODE_VARIABLES

    data = "" if data_dir is None else f" --data {shlex.quote(str(data_dir))}"
    state = "is running" if found["started"] else "is already running and keeps its settings"
    lines = [f"raylite {state}. Its data is in {found['data']}."]
    if "wan" in found:
        lines.append("It simulates network delays between regions, until you start it with --no-wan.")
    if "http" in found:
        lines.append(f"HTTP API: {found['http']}")
    if "dashboard" in found:
        lines.append(f"Ray's dashboard: {found['dashboard']}")
    lines += ["", f"Open a database:  raylite shell NAME --create{data}"]
    if "token" in found:  # this command started Ray
        lines += [f"For Ray's tools:  export {name}={value}" for name, value in TOKEN_MODE_VARIABLES.items()]
        lines += ["Show Ray's token: ray get-auth-token", f"Stop raylite:     raylite down{data}"]
    return "\n".join(lines)


@click.command(
    cls=Command,
    examples=["raylite down", "# On your own Ray cluster", "RAY_ADDRESS=auto raylite down && ray stop"],
)
@data_dir_option
@json_option
def down(data_dir: Path | None, as_json: bool) -> None:
    """Stop raylite and keep all data.

    The command uploads all acknowledged writes to cold storage. It then stops the processes that `raylite up` started.
    If the upload fails, the processes are still stopped and the exit status is 1. Writes that were not uploaded remain
    in the data directory, and raylite uploads them after its next start.

    If you started the Ray cluster yourself, the command stops raylite's actors, and Ray keeps running. The next
    `raylite up` may have other options, or come from a newer release. The command warns if the cluster's head leaves it
    to raylite to find dead nodes, because other workloads then wait a long time for a lost node.
    """
    from raylite.cli.lifecycle import cluster

    found = cluster.stop_raylite_system(data_dir)
    if not as_json:
        found["ended"] = count_with_noun(len(cast("list[int]", found["ended"])), "process", "processes")
    output.print_key_value_pairs(found, as_json=as_json)


@click.command(cls=Command, examples=["raylite upgrade --check", "raylite upgrade --set query_seconds=120"])
@click.option("--check", "only_check", is_flag=True, help="Only check the nodes, and say what would change.")
@click.option(
    "--set",
    "assignments",
    multiple=True,
    metavar="NAME=VALUE",
    help="Change a setting, as `raylite up --set` does. Repeat the option to change several.",
)
@click.option(
    "--hibernate", type=float, metavar="SECONDS", help="Change the idle time before a database hibernates."
)
@click.option(
    "--retention",
    default=0.0,
    metavar="DAYS",
    help="Days of history to keep.  [default: the current setting]",
)
@click.option("--yes", "-y", is_flag=True, help="Do not ask at a terminal before the data format is raised.")
@data_dir_option
@json_option
def upgrade(
    only_check: bool,
    assignments: tuple[str, ...],
    hibernate: float | None,
    retention: float,
    yes: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Switch a running system to a new release or settings.

    Install the new release beside the old one, at the same path on every node, with the same versions of Ray and
    Python. Then run its command on the node where `raylite up` ran. Ray keeps running.

    The command changes nothing unless every node is ready. It starts the new processes, gives open transactions 10
    seconds, and switches while queries wait. If it is interrupted, raylite may be stopped: run the command again.
    See docs/operations/upgrades.md.
    """
    from raylite.cli.lifecycle.upgrade import upgrade_system

    overrides = parse_setting_overrides(assignments, None, ())
    found = upgrade_system(data_dir, overrides, hibernate, retention, only_check=only_check, is_confirmed=yes)
    output.print_key_value_pairs(found, as_json=as_json)


@click.command(cls=Command, examples=["raylite demo", "raylite demo --wan --seconds 20"])
@click.option(
    "--file",
    "path",
    type=INPUT_FILE_PARAM_TYPE,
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
@simulate_wan_option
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
    from raylite.cli.demo import run as run_demo

    sys.exit(run_demo(path, regions.split(","), wan=wan, seconds=seconds, data_dir=data_dir, as_json=as_json))
