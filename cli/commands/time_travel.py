"""The commands that use cold storage: time travel, forks and backups."""

from __future__ import annotations

import sys
from pathlib import Path

import click
import msgspec

from raylite.cli.commands import undo
from raylite.cli.commands.common import (
    TIME_FORMAT_HELP,
    data_dir_option,
    database_argument,
    json_option,
    jurisdictions_option,
    open_cli_session,
    placement_after_recovery_option,
    retention_after_recovery_option,
    settings_after_recovery_option,
    simulate_wan_option,
    simulated_regions_option,
    yes_option,
)
from raylite.cli.commands.help import Command, Group, argument
from raylite.cli.commands.limits import new_database_limit_options
from raylite.cli.commands.target import DatabaseCommand, open_target, target_argument
from raylite.cli.exit_status import EXIT_FAILED
from raylite.cli.lifecycle.settings import parse_setting_overrides
from raylite.cli.printing import output
from raylite.client.moments import format_restore_time, parse_bookmark_or_none, parse_past_time_us
from raylite.protocol.database_limits import DatabaseLimits
from raylite.protocol.errors.name_rules import violated_name_rule
from raylite.router.remote.address import beside

timestamp_option = click.option(
    "--timestamp",
    default=None,
    metavar="TIME",
    help=f"Use the database's state at this time. {TIME_FORMAT_HELP}",
)
bookmark_option = click.option(
    "--bookmark",
    default=None,
    metavar="BOOKMARK",
    help="Use the database's state at this bookmark. `raylite time-travel info` shows bookmarks.",
)
up_to_gap_option = click.option(
    "--up-to-gap",
    is_flag=True,
    help="If part of a database's log is missing, use the state before that gap. The writes after it are lost.",
)


@click.group(
    name="time-travel",
    cls=Group,
    examples=[
        "raylite time-travel info shop",
        "raylite time-travel log shop",
        "raylite time-travel restore shop --timestamp 2026-01-31T12:00:00Z",
    ],
)
def time_travel() -> None:
    """Undo a mistake, or restore an earlier state of a database.

    Cold storage keeps every state of a database for the retention period, which is 30 days unless you set `raylite
    up --retention`. To read an earlier state without restoring it, use `raylite execute --at`.
    """


for _command in (undo.log, undo.diff, undo.undo):
    time_travel.add_command(_command)


@time_travel.command(
    cls=DatabaseCommand,
    name="info",
    examples=[
        "raylite time-travel info shop",
        "raylite time-travel info shop --timestamp 2026-01-31T12:00:00Z",
    ],
)
@target_argument
@timestamp_option
@data_dir_option
@json_option
def time_travel_info(name: str, timestamp: str | None, data_dir: Path | None, as_json: bool) -> None:
    """Show a database's bookmark and its earliest restore point.

    A bookmark identifies one state of a database. The command shows the bookmark of the current state, or of the
    state at --timestamp. It also shows the oldest state that can still be restored.
    """
    from raylite.cli.printing.progress import show_progress_spinner
    from raylite.client import connecting

    output.print_time_argument_as_utc(timestamp)
    with open_target(name, data_dir):
        database = connecting.connect(name)
        with show_progress_spinner(f"Looking up restore points of {database.name}"):
            span = database.span()
            bookmark = span.newest if timestamp is None else database.at(timestamp).bookmark
        facts: dict[str, object] = {
            "bookmark": bookmark,
            "oldest": span.oldest,
            "oldest_time": format_restore_time(span.oldest_us),
        }
        output.print_key_value_pairs(facts, as_json=as_json)


@time_travel.command(
    cls=DatabaseCommand,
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
@yes_option
@data_dir_option
@json_option
def time_travel_restore(
    name: str, timestamp: str | None, bookmark: str | None, yes: bool, data_dir: Path | None, as_json: bool
) -> None:
    """Restore a database to a timestamp or bookmark.

    Give either --timestamp or --bookmark. The restore replaces the database's contents in a single new write, so open
    sessions keep working. The command prints the bookmark of the state just before the restore. To undo the restore,
    run the command again with that bookmark.

    A restore discards all later writes. `raylite time-travel diff` shows them, and `raylite time-travel undo` keeps
    them.

    At a terminal, the command asks for confirmation. It does not ask in a script or a pipe.
    """
    from raylite.cli.waiting import run_with_progress

    moment = timestamp_or_bookmark(timestamp, bookmark)
    if moment is None:
        raise click.UsageError("Give --timestamp or --bookmark to choose the state to restore.")
    if not yes and output.is_at_terminal():
        if parse_bookmark_or_none(moment) is None:  # "10 minutes ago" must not move while the question waits
            moment = f"{parse_past_time_us(moment) / 1_000_000:.6f}"
        click.confirm(f"Replace the contents of {name!r} with that earlier state?", abort=True, err=True)
    with open_target(name, data_dir):
        found = run_with_progress("Restoring", name, lambda database: database.restore(moment))
        output.print_key_value_pairs({"bookmark": found.bookmark, "undo": found.undo}, as_json=as_json)


@click.command(
    cls=DatabaseCommand,
    examples=[
        "raylite fork shop shop-staging",
        "raylite fork shop shop-january --timestamp 2026-01-31T12:00:00Z",
    ],
)
@argument("name", "The name of the database to copy.")
@argument("new", "The name of the new database.")
@timestamp_option
@bookmark_option
@new_database_limit_options
@data_dir_option
@json_option
def fork(
    name: str,
    new: str,
    timestamp: str | None,
    bookmark: str | None,
    max_bytes: int | None,
    read_only: bool,
    protected: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Copy a database, as it is now or as it was earlier.

    The new database starts from the current state of the source database, unless you give --timestamp or --bookmark.
    Later writes to either database do not affect the other. In cold storage, the new database reuses the source's
    existing snapshots and logs instead of copying them.
    """
    from raylite.cli.status import reports
    from raylite.cli.waiting import run_with_progress
    from raylite.client import connecting
    from raylite.protocol.catalogue import expected_running_actor_names

    moment = timestamp_or_bookmark(timestamp, bookmark)
    with open_target(name, data_dir):
        wanted = DatabaseLimits(max_bytes, read_only, protected)
        run_with_progress("Forking", name, lambda database: database.fork(new, moment, limits=wanted))
        made = connecting.connect(beside(name, new))
        made.prepare("SELECT 1").all()  # fail if the new database serves no queries
        found = made.info()
        # The primary has answered a query, but the replicas of a new database may still be starting.
        reports.print_database_info(found, expected_running_actor_names(found)[1:], as_json=as_json)


@click.command(cls=DatabaseCommand, examples=["raylite verify shop"])
@target_argument
@data_dir_option
@json_option
def verify(name: str, data_dir: Path | None, as_json: bool) -> None:
    """Check that cold storage can restore a database.

    The command builds a temporary copy of the database from cold storage alone, and compares the copy with the live
    database page by page. The primary's node needs free disk space for one copy of the database.

    The exit status is 1 if the live database differs from the copy rebuilt from cold storage, or if either of the two
    is corrupt. An inconsistency that SQL has caused, such as a stale full-text index, gets only a warning.
    """
    from raylite.cli.waiting import run_with_progress

    with open_target(name, data_dir):
        found = run_with_progress("Verifying", name, lambda database: database.verify())
        output.print_key_value_pairs(msgspec.structs.asdict(found), as_json=as_json)
    sys.exit(EXIT_FAILED if found.problems else 0)


@click.command(
    cls=Command, examples=["raylite backup /mnt/backups/raylite", "raylite backup s3://backups/raylite"]
)
@argument(
    "place", "Where to store the backup: a folder, or an s3://, gs:// or az:// URL.", metavar="LOCATION"
)
@click.option(
    "--jurisdiction",
    default="",
    metavar="NAME",
    help="Back up this jurisdiction's databases, which other backups omit. LOCATION must lie in the jurisdiction.",
)
@click.option(
    "--exclude-jurisdiction",
    "excluded",
    multiple=True,
    metavar="NAME",
    help="Confirm that this backup leaves out a jurisdiction, which needs its own. Repeat the option for each.",
)
@click.option(
    "--retention",
    default=0.0,
    metavar="DAYS",
    help="After a complete backup, delete the history that the backup has held for this many days, "
    "or for the system's own retention if that is longer.  [default: delete nothing]",
)
@data_dir_option
@json_option
def backup(
    place: str,
    jurisdiction: str,
    excluded: tuple[str, ...],
    retention: float,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Back up all databases and verify the backup.

    The command copies the contents of cold storage to the backup location. The backup includes the time travel history
    and every write that was acknowledged before the command started. Later backups to the same location copy only new
    data. An interrupted backup changes nothing that a restore sees.

    To verify the backup, the command restores each database to a temporary file in the data directory. That directory
    needs enough free space to hold the largest database. The exit status is 1 if a database is incomplete or corrupt in
    the backup. That database keeps its state from the previous backup, and the others are backed up. An inconsistency
    that SQL has caused, such as a stale full-text index, gets only a warning.

    A jurisdiction's databases need a backup of their own, with --jurisdiction. The ordinary backup exits with 1 unless
    --exclude-jurisdiction names each jurisdiction. It backs up the other databases all the same.
    """
    from raylite.cli.lifecycle.backup import back_up
    from raylite.client import catalogue, lifecycle
    from raylite.protocol.jurisdictions import find_jurisdiction

    if jurisdiction and excluded:
        raise click.UsageError("--jurisdiction and --exclude-jurisdiction cannot be used together.")
    with open_cli_session(data_dir):
        if not violated_name_rule(place) and not Path(place).exists() and catalogue.list_databases(place):
            raise click.UsageError(
                f"{place!r} is a database, but LOCATION is where to store the backup of all databases. "
                f"Use `raylite export {place}` for one database, or ./{place} for a folder of that name."
            )
        settings = lifecycle.settings()
        accepted = [find_jurisdiction(settings.config.jurisdictions, name) for name in excluded]
        omitted = (
            [] if jurisdiction else [one.name for one in settings.cold_stores[1:] if one not in accepted]
        )
        found = back_up(place, data_dir, jurisdiction, retention)
        output.print_table([msgspec.structs.asdict(one) for one in found], as_json=as_json)
    for name in omitted:
        output.print_note(
            f"The backup lacks the databases of the jurisdiction {name!r}. Back them up to a location inside it, with "
            f"--jurisdiction {name}. Then add --exclude-jurisdiction {name} to this command."
        )
    if omitted or any(one.problem for one in found):
        raise SystemExit(EXIT_FAILED)


@click.command(cls=Command, examples=["raylite restore s3://backups/raylite --data ./restored"])
@argument("place", "The folder or URL that was given to `raylite backup`.", metavar="LOCATION")
@click.option(
    "--cold",
    default="",
    metavar="LOCATION",
    help="The cold storage that the restored databases will use: a folder, or an s3://, gs:// or az:// URL. "
    "The backup is copied to this location.  "
    "[default: the folder `cold` in the data directory]",
)
@up_to_gap_option
@retention_after_recovery_option
@placement_after_recovery_option
@settings_after_recovery_option
@simulated_regions_option
@simulate_wan_option
@jurisdictions_option
@data_dir_option
@json_option
def restore(
    place: str,
    cold: str,
    up_to_gap: bool,
    retention: float,
    mode: str | None,
    assignments: tuple[str, ...],
    regions: str,
    wan: bool,
    jurisdictions: tuple[str, ...],
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Restore all databases from a backup and start raylite.

    The command copies each database's state in the last completed backup into cold storage, and starts raylite with the
    original's retention and settings. Databases that had been erased or purged are not copied. While raylite serves,
    the command copies the history for time travel. If it is interrupted, run it again. The data directory must be
    empty. The backup is not modified. If an encryption key is set, the backup must be encrypted with it.

    Every object is verified as it is copied. If one is damaged or missing, the command names its database, and the exit
    status is 1. raylite serves the databases whose states are intact.

    First copy each jurisdiction's backup with `raylite cold copy` and no key, and give that copy with --jurisdiction.

    To return one database to an earlier state, use `raylite time-travel restore`. To write one database from a backup
    to a file, use `raylite cold extract`.
    """
    from raylite.cli.lifecycle.backup import restore as restored
    from raylite.cli.status import reports

    overrides = parse_setting_overrides(assignments, mode, jurisdictions)
    found = restored(
        place, data_dir, regions, cold, wan=wan, retention=retention, overrides=overrides, up_to_gap=up_to_gap
    )
    reports.print_system_recovery_report(found, as_json=as_json)
    for location, time in found.backups.items():
        output.print_note(
            f"Restored the backup of {time} from {location}."
            if time
            else f"Restored the newest states in {location}, which records no completed backup. Check their times."
        )
    for name, warning in found.warnings.items():
        output.print_note(f"Warning: {name}: {warning}.")
    for name, fault in found.faults.items():
        output.print_note(f"The backup is damaged or unreadable for {name}: {fault}.")
    if failed := sum(bool(one.problem) for one in found.databases):
        output.print_note(
            f"{failed} of {len(found.databases)} databases could not be restored. raylite serves the others. "
            "For the state before a gap, run `raylite cold extract` or a new restore with --up-to-gap."
        )
    if failed or found.faults:
        raise SystemExit(EXIT_FAILED)


def timestamp_or_bookmark(timestamp: str | None, bookmark: str | None) -> str | None:
    """Return the value of --timestamp or --bookmark, which exclude each other."""
    if timestamp and bookmark:
        raise click.UsageError("--timestamp and --bookmark cannot be used together.")
    moment = bookmark if timestamp is None else timestamp
    output.print_time_argument_as_utc(moment)
    return moment
