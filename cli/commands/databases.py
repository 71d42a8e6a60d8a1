"""The commands that create, list, place, rename and delete databases."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from raylite.cli.commands.common import (
    UNKNOWN_REGION_HELP,
    data_dir_option,
    database_argument,
    database_pattern_argument,
    json_option,
    yes_option,
)
from raylite.cli.commands.help import argument
from raylite.cli.commands.limits import new_database_limit_options
from raylite.cli.commands.target import DatabaseCommand, open_target, target_argument
from raylite.cli.exit_status import EXIT_FAILED
from raylite.cli.printing import output
from raylite.client.monitoring.wording import ACTOR_TABLE_COLUMN_HELP, describe_primary_placement
from raylite.policies.placement.replication import ReplicationSetting
from raylite.protocol import limits
from raylite.protocol.config import DURABILITY_NAMES, PLACEMENT_MODE_NAMES
from raylite.protocol.database_limits import DatabaseLimits
from raylite.protocol.errors import DatabaseNotFound
from raylite.router.remote.address import database_name

DEFAULT_LIST_LIMIT: Final = 100
"""The number of databases that `raylite list` shows by default, without --json."""


@click.command(
    cls=DatabaseCommand,
    examples=[
        "raylite create shop",
        "raylite create orders --location weur --replication weur,apac",
        "raylite create billing --placement dedicated",
    ],
)
@argument(
    "name",
    f"The name of the new database: up to {limits.NAME_CHARACTERS} letters, digits, hyphens and underscores, "
    "starting with a letter or digit.",
)
@click.option(
    "--location",
    default="",
    metavar="REGION",
    help="The region in which to run the database's primary. "
    "If that region has no node, the nearest region with a node is used.  [default: this node's region]",
)
@click.option(
    "--replication",
    default="auto",
    show_default=True,
    metavar="VALUE",
    help="Where to run read replicas. Give a comma-separated list of regions, `auto` for every region that has a "
    f"node, or `disabled` for no replicas. {UNKNOWN_REGION_HELP}",
)
@click.option(
    "--placement",
    "mode",
    type=click.Choice(PLACEMENT_MODE_NAMES),
    default="auto",
    show_default=True,
    help="Where the database runs. See `raylite placement`.",
)
@click.option(
    "--durability",
    type=click.Choice(DURABILITY_NAMES),
    help="Where the followers run. See `raylite durability`.  [default: the system's setting]",
)
@click.option(
    "--jurisdiction",
    metavar="NAME",
    help="Store the database only in this jurisdiction. This cannot change later.",
)
@click.option(
    "--allowed-regions",
    metavar="REGIONS",
    help="Store the database only in these comma-separated regions. This cannot change later.",
)
@new_database_limit_options
@data_dir_option
@json_option
def create(
    name: str,
    location: str,
    replication: str,
    mode: str,
    durability: str | None,
    jurisdiction: str | None,
    allowed_regions: str | None,
    max_bytes: int | None,
    read_only: bool,
    protected: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Create an empty database."""
    from raylite.cli.status import reports
    from raylite.client import catalogue, connecting

    with open_target(name, data_dir):
        created = catalogue.create_database(
            name,
            location_hint=location,
            replication=replication,
            placement=mode,
            durability=durability,
            allowed_regions=allowed_regions,
            jurisdiction=jurisdiction,
            limits=DatabaseLimits(max_bytes, read_only, protected),
        )
        reports.print_databases([created], as_json=as_json)
        if warning := connecting.connect(name).info().warning:
            output.print_note(f"Warning: {warning}")
    for region in ReplicationSetting.parse(replication).regions_without_nodes(created.replicas):
        output.print_note(
            f"Warning: {created.name} has no replica in {region!r}, because that region has no node."
        )


@click.command(
    name="list",
    cls=DatabaseCommand,
    help_glossaries={
        "Columns": {
            "primary": "The region of the primary.",
            "replicas": "The regions that have a read replica. `*` marks a replica that starts at the first session "
            "read in its region.",
            "runs in": "The host that runs the primary, `dedicated` if the primary is an actor of its own, or "
            "`hibernating` if the database is stopped until its next query.",
        }
    },
    examples=[
        "raylite list",
        "raylite list 'tenant-*' --awake",
        "raylite list --limit 500 --after tenant-0499",
        "raylite list --deleted",
        "raylite list --json | jq -r '.[].name'",
    ],
)
@database_pattern_argument
@click.option(
    "--limit",
    type=click.IntRange(1),
    metavar="N",
    help=f"Show at most this many databases.  [default: {DEFAULT_LIST_LIMIT}, or all with --json]",
)
@click.option("--after", default="", metavar="NAME", help="Start after this name, to get the next page.")
@click.option("--awake", is_flag=True, help="Leave out hibernating databases.")
@click.option(
    "--deleted", is_flag=True, help="List the databases that can be undeleted or are being erased, instead."
)
@data_dir_option
@json_option
def list_databases_command(
    pattern: str,
    limit: int | None,
    after: str,
    awake: bool,
    deleted: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """List databases in the order of their names.

    With --json and a pattern, --limit, --after or --awake, each object also has the keys "placement", "host" and
    "on_demand". Use the pattern '*' to get these keys for all databases.
    """
    from raylite.cli.status import reports
    from raylite.cli.status.deleted import print_deleted_databases
    from raylite.client.catalogue import choose_admin, iterate_deleted_databases
    from raylite.protocol.operations import ListDatabases
    from raylite.router.background import background

    shown = limit or (None if as_json else DEFAULT_LIST_LIMIT)
    if deleted and awake:
        raise click.UsageError("--deleted and --awake cannot be used together.")
    with open_target(pattern, data_dir):
        admin, pattern = choose_admin(pattern)
        if deleted:
            print_deleted_databases(iterate_deleted_databases(admin, pattern, after), shown, as_json=as_json)
            return
        # The extra database shows that more follow.
        page = background.run(admin.send(ListDatabases(pattern, after, shown and shown + 1, awake=awake)))
        databases = page.databases[:shown]
        if pattern or after or awake or limit:
            reports.print_databases(databases, as_json=as_json, detailed=True, empty="No databases match.")
        else:
            reports.print_databases(databases, as_json=as_json)
    if len(page.databases) > len(databases):
        output.print_note(
            f"Showing {len(databases):,} of {page.total:,} databases. For "
            f"the next page, use --after {databases[-1].name}"
        )


@click.command(
    cls=DatabaseCommand, help_glossaries={"Columns": ACTOR_TABLE_COLUMN_HELP}, examples=["raylite info shop"]
)
@target_argument
@data_dir_option
@json_option
def info(name: str, data_dir: Path | None, as_json: bool) -> None:
    """Show a database's regions, size, limits and replica lag.

    The output says where the database runs, and has one row for the primary and one for each running replica. The
    command does not wake a hibernating database.
    """
    from raylite.cli.status import reports

    with open_target(name, data_dir):
        reports.print_database_status(name, as_json=as_json)


@click.command(
    cls=DatabaseCommand,
    help_glossaries={
        "Placements": {
            "auto": "Follow `raylite up --placement`. By default, the first few databases and the busiest ones are "
            "dedicated, and the others are hosted.",
            "dedicated": "The primary and each replica have a process of their own. After a failover or a drain, "
            "the database runs in a host for a short time.",
            "isolated": "Like dedicated, but the database never runs in a host. A failover takes longer, and needs "
            "Ray's head.",
            "shared": "The primary and replicas run in hosts, which are processes that many databases share.",
        }
    },
    examples=["raylite placement shop", "raylite placement shop dedicated"],
)
@target_argument
@argument(
    "mode",
    "The new placement: auto, dedicated, isolated or shared. Omit it to show the current one.",
    type=click.Choice(PLACEMENT_MODE_NAMES),
    required=False,
    metavar="[PLACEMENT]",
)
@data_dir_option
@json_option
def placement(name: str, mode: str | None, data_dir: Path | None, as_json: bool) -> None:
    """Show or choose where a database runs.

    An awake database moves in the background, so the output can still show its previous location. Queries wait briefly
    during the move. The command does not wake a hibernating database.
    """
    from raylite.client import connecting

    with open_target(name, data_dir):
        database = connecting.connect(name)
        if mode is not None:
            database.set_placement(mode)
        found = database.info()
        facts: dict[str, object] = {"database": found.name, "placement": found.placement}
        if as_json:
            facts |= {"host": found.host, "asleep": found.asleep}
        else:
            facts["runs_in"] = describe_primary_placement(found.host, asleep=found.asleep)
        output.print_key_value_pairs(facts, as_json=as_json)


@click.command(cls=DatabaseCommand, examples=["raylite rename shop store"])
@database_argument
@argument("new_name", "The new name.", metavar="NEW")
@data_dir_option
@json_option
def rename(name: str, new_name: str, data_dir: Path | None, as_json: bool) -> None:
    """Give a database another name.

    Its id, history, bookmarks and tokens stay. Open transactions get 10 seconds to end. Clients must then connect with
    the new name, and the old one is free for another database.
    """
    from raylite.cli.status import reports
    from raylite.client import catalogue

    with open_target(name, data_dir):
        reports.print_databases([catalogue.rename_database(name, new_name)], as_json=as_json)


@click.command(
    cls=DatabaseCommand,
    examples=["raylite delete shop", "raylite delete shop --yes", "raylite delete shop --erase --yes"],
)
@database_argument
@click.option(
    "--erase",
    is_flag=True,
    help="Remove the data from the nodes and cold storage now, so that it cannot be undeleted. NAME can also be an "
    "id. A deleted database needs its id if other deleted or erased ones had its name.",
)
@click.option(
    "--force", is_flag=True, help="Delete even if the last writes cannot be uploaded to cold storage."
)
@yes_option
@data_dir_option
@json_option
def delete(name: str, erase: bool, force: bool, yes: bool, data_dir: Path | None, as_json: bool) -> None:
    """Delete or erase a database.

    If cold storage is on, `raylite undelete` can bring a deleted database back until the retention period (30 days by
    default) has passed.

    An erasure lists the copies that remain, such as forks and backups. If a node or cold storage is unavailable, the
    command exits with status 1, and the erasure continues in the background.
    """
    from raylite.cli.status import deleted
    from raylite.client import catalogue

    if not yes:
        question = "Erase the database {!r}? This cannot be undone." if erase else "Delete the database {!r}?"
        click.confirm(question.format(name), abort=True, err=True)
    with open_target(name, data_dir):
        try:
            erasure = catalogue.delete_database(name, erase=erase, force=force)
        except DatabaseNotFound as error:
            error.advice = (
                f"See `raylite list` for existing databases{', and `raylite list --deleted`' if erase else ''}. "
                "For a remote system, add `--url`."
            )
            raise
        if erasure is None:
            output.print_key_value_pairs({"deleted": database_name(name)}, as_json=as_json)
        else:
            deleted.print_erasure(erasure, as_json=as_json)
    if erasure and not erasure.is_complete:
        raise SystemExit(EXIT_FAILED)


@click.command(cls=DatabaseCommand, examples=["raylite undelete shop", "raylite undelete shop --as shop-old"])
@argument("name", "The name or id of the deleted database.")
@click.option(
    "--as",
    "new_name",
    default="",
    metavar="NEW",
    help="Bring the database back under this name. Required if another database now has the original name.",
)
@data_dir_option
@json_option
def undelete(name: str, new_name: str, data_dir: Path | None, as_json: bool) -> None:
    """Bring back a deleted database from cold storage.

    The database returns with the data that it had when it was deleted, and gets a new id. Cold storage keeps a
    deleted database for the retention period, which is 30 days unless you set `raylite up --retention`.
    """
    from raylite.cli.status import reports
    from raylite.client import catalogue

    with open_target(name, data_dir):
        reports.print_databases([catalogue.undelete_database(name, new_name)], as_json=as_json)
