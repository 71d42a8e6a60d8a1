"""`raylite backup` copies cold storage to another location, and `raylite restore` starts a system from that backup."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from raylite.actors.cluster import ray_calls
from raylite.actors.cluster.primaries import for_each_primary
from raylite.actors.cold import copying, encryption, marker, names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.backup import (
    BackupVerification,
    delete_expired_backup_history,
    verify_backup,
)
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.listing import has_objects, list_database_ids
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.store import Store
from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS
from raylite.actors.primary.primary import Primary
from raylite.actors.startup import cold_location, data_format
from raylite.actors.startup.data_directory import DataDirectory
from raylite.actors.storage.files import translate_disk_full
from raylite.cli.lifecycle import cluster
from raylite.cli.printing import output
from raylite.cli.printing.progress import database_progress_bar
from raylite.client import api
from raylite.client.moments import format_time_us
from raylite.client.regions import node_region
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Corrupt, Error, NotAllowed, ParameterError
from raylite.protocol.errors.name_rules import violated_name_rule
from raylite.protocol.jurisdictions import find_jurisdiction, id_suffix_of
from raylite.protocol.system import (
    REGION_OF_UNLABELLED_NODES,
    REGISTRY_ACTOR_NAME,
    REGISTRY_DATABASE_NAME,
    retention_days_to_seconds,
)
from raylite.router.background import background
from raylite.runtime.platform.machine import boottime, wall_seconds
from raylite.runtime.platform.paths import data_directory
from raylite.runtime.ports.listing import list_databases
from raylite.runtime.ports.rpc import ActorMethodCaller, make_actor_proxy

_UPLOAD_TIMEOUT_SECONDS = 5 * limits.COLD_FLUSH_TIMEOUT_SECONDS
"""The total time that a backup waits for all running databases to upload their writes to cold storage.

Without a total limit, the timeouts of the databases could add up.
"""


class BackupResult(msgspec.Struct, frozen=True):
    """The result of verifying one database in a backup, by restoring it from the backup alone.

    Attributes:
        bookmark: The bookmark of the newest log entry, or "" if the database has never been used.
        time: The time of that entry, or "".
        problem: What is wrong with the database in the backup, or "" if it is complete.
    """

    name: str
    bookmark: str
    time: str
    megabytes: float
    problem: str


def back_up(
    place: str, data_dir: Path | None, jurisdiction: str = "", retention: float = 0.0
) -> list[BackupResult]:
    """Copy cold storage to the backup at `place`, then verify the backup by restoring each database from it alone.

    Only a complete backup is recorded for the status, and loses the history that is older than `retention` days.
    """
    began = boottime()
    kept_seconds = retention_days_to_seconds(retention)
    settings = api.settings()
    if not settings.cold:
        raise NotAllowed(
            "making a backup while cold storage is disabled",
            "To enable cold storage, run `raylite down`, then `raylite up --cold` with a folder or URL.",
        )
    chosen = (
        find_jurisdiction(settings.config.jurisdictions, jurisdiction)
        if jurisdiction
        else settings.cold_stores[0]
    )
    if (
        jurisdiction
        and not settings.simulated_region_names
        and node_region(REGION_OF_UNLABELLED_NODES) not in chosen.regions
    ):
        raise NotAllowed(
            f"backing up the jurisdiction {jurisdiction!r} from a node outside it",
            f"The verification writes temporary files. Run the command on a node in {' or '.join(chosen.regions)}.",
        )
    source = open_store(chosen.cold)
    target = _open_backup_store(place)
    marker.check_store_owner(source, settings.system_id)
    encryption.check_key(source, marker.read_store_owner(source))
    with database_progress_bar("Backing up") as report_progress:
        report_progress("uploading the latest writes", 0, 0, 0)
        entries = background.run(list_databases(ray_calls.call))
        entries = [one for one in entries if id_suffix_of(one.database_id) == chosen.id_suffix]
        registry_id = marker.read_store_owner(source).registry_id
        upload_problems = background.run(flush_to_cold_storage(ray_calls.call, entries, registry_id))
        copying.copy_store(source, target, partial(report_progress, "copying"), copying.select_new)
        unlocked = encryption.unlock(target, marker.read_store_owner(target))
        found: list[BackupResult] = []
        databases = {} if jurisdiction else {registry_id: REGISTRY_DATABASE_NAME}
        databases |= {one.database_id: one.name for one in entries}
        with tempfile.TemporaryDirectory(
            prefix="backup-", dir=data_directory(data_dir), ignore_cleanup_errors=True
        ) as folder:
            verify = partial(_verify_and_repair, source, target, unlocked, Path(folder))
            for proven in map_with_read_ahead(
                verify, databases, limits.BACKUP_CONCURRENT_DATABASES, retries=1
            ):
                name = databases[proven.database_id]
                for warning in proven.warnings:
                    output.print_note(f"Warning: in {name}, {warning}")
                found.append(_build_backup_result(name, proven, upload_problems.get(proven.database_id, "")))
                report_progress("verifying", len(found), len(databases), 0)
        if not any(one.problem for one in found):
            background.run(
                ray_calls.call(REGISTRY_ACTOR_NAME, "record_backup", jurisdiction, boottime() - began)
            )
            if kept_seconds:
                report_progress("deleting expired history", 0, 0, 0)
                # The next backup would copy again what cold storage still has.
                _expire(source, unlocked, databases, max(kept_seconds, settings.retention_seconds))
    for other in () if jurisdiction else settings.cold_stores[1:]:
        output.print_note(
            f"The jurisdiction {other.name!r} needs its own backup, with --jurisdiction {other.name}."
        )
    return found


def _verify_and_repair(
    source: Store, target: Store, unlocked: Store, folder: Path, database_id: str
) -> BackupVerification:
    """Verify a database in the backup. If that fails, copy every object that the backup lacks, and verify it again."""
    proven = verify_backup(unlocked, database_id, folder, READ_CONNECTION_EXTENSIONS)
    if not proven.problems:
        return proven
    if not any(has_objects(one, names.archive_folder(database_id)) for one in (source, target)):
        return BackupVerification(database_id)  # it has never been used
    owners = {database_id}
    with suppress(Corrupt):
        if state := Archive(unlocked, database_id).read_state():
            owners |= state.manifest.fork_ancestor_database_ids
    copying.copy_archives(source, target, sorted(owners), lambda *_: None, copying.select_all)
    return verify_backup(unlocked, database_id, folder, READ_CONNECTION_EXTENSIONS)


def _expire(source: Store, backup: Store, databases: Mapping[str, str], seconds: float) -> None:
    try:
        problems = delete_expired_backup_history(source, backup, databases, seconds, wall_seconds)
    except NotAllowed as error:
        output.print_note(f"Warning: the backup is complete, but keeps its expired history: {error.summary}")
        return
    for one, why in problems.items():
        output.print_note(f"Warning: the backup keeps the expired history of {databases[one]}: {why}")


def _open_backup_store(place: str) -> Store:
    return open_store(cold_location.absolute_cold_storage_address(place))


async def flush_to_cold_storage(
    call: ActorMethodCaller, entries: Sequence[DatabaseEntry], registry_id: str
) -> dict[str, str]:
    """Upload the committed writes of the running databases and the catalogue to cold storage.

    Return a message for each upload that failed, by database id.
    """
    seconds = 2 * limits.COLD_FLUSH_TIMEOUT_SECONDS
    awake = [one for one in entries if not one.is_hibernating]
    failures = {one.database_id: f"no response within {_UPLOAD_TIMEOUT_SECONDS:g} s" for one in awake}

    async def flush(primary: Primary, database_id: str) -> None:
        try:
            await primary.flush_to_cold_storage()
        except Error as error:
            failures[database_id] = error.summary
        else:
            failures.pop(database_id, None)

    with suppress(TimeoutError):
        async with asyncio.timeout(_UPLOAD_TIMEOUT_SECONDS):
            await for_each_primary(call, awake, lambda primary, one: flush(primary, one.database_id), seconds)
    if failures:  # a database that has hibernated meanwhile has uploaded its writes
        with suppress(Error):
            still_awake = {one.database_id for one in await list_databases(call, awake=True)}
            failures = {one: reason for one, reason in failures.items() if one in still_awake}
    await flush(make_actor_proxy(Primary, call, REGISTRY_ACTOR_NAME, seconds), registry_id)
    return {one: f"the latest writes may be missing from the backup: {why}" for one, why in failures.items()}


def _build_backup_result(name: str, one: BackupVerification, upload_problems: str) -> BackupResult:
    problem = "; ".join([*one.problems, *([upload_problems] if upload_problems else [])])
    time = format_time_us(one.newest_entry_time_us) if one.newest_entry_time_us else ""
    return BackupResult(name, one.bookmark, time, round(one.database_bytes / 1e6, 1), problem)


def restore(
    place: str,
    data_dir: Path | None,
    regions: str,
    cold: str,
    *,
    wan: bool,
    retention: float = 0.0,
    overrides: Mapping[str, float | str] | None = None,
) -> cluster.RecoveredSystem:
    """Start a system in an empty data directory from the newest states in the backup at `place`, then add the history.

    After an interruption, the same call continues, even if the system is already running.
    """
    if not violated_name_rule(place) and not Path(place).exists():
        raise ParameterError(
            f"there is no backup folder {place!r}",
            f"To return one database to an earlier state, run `raylite time-travel restore {place} --timestamp TIME`.",
        )
    retention_days_to_seconds(retention)  # validate before the long copy
    path = data_directory(data_dir)
    for store in (cold, place):
        data_format.check_stored_format_versions(path, store)
    directory = DataDirectory(path)
    held = directory.read_contents()
    source = _open_backup_store(place)
    unfinished = path / "restoring"
    if cluster.find_running_cluster(path) is not None and not (
        unfinished.exists() and _is_restored_from(directory, source)
    ):
        raise NotAllowed(
            f"Restoring into the data directory of a running system ({path})",
            "Use --data to give an empty directory. "
            "To return one database to an earlier state, use `raylite time-travel restore`.",
        )
    own = cold_location.choose_cold_storage_address(directory, cold)
    # If the directory holds data, `recover` resumes, or reports why it cannot.
    if held.system_record is None and not held.journals:
        owner = marker.read_store_owner(source)
        marker.check_jurisdiction(source, owner, "")
        select = partial(copying.select_newest_state, encryption.unlock(source, owner))
        with database_progress_bar("Restoring") as report_progress:
            copying.copy_store(source, open_store(own), partial(report_progress, "the newest states"), select)
        with translate_disk_full(path):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            unfinished.touch()
    recovered = cluster.start_system_from_cold_storage(
        data_dir, regions, cold, "", wan=wan, retention=retention, overrides=overrides
    )
    if unfinished.exists() and _is_restored_from(directory, source):
        output.print_note(
            "raylite is serving. Copying the history for time travel. If this is interrupted, run the command again."
        )
        target = open_store(own)
        encryption.check_key(source, marker.read_store_owner(source))
        with database_progress_bar("Restoring") as report_progress:
            report = partial(report_progress, "the history")
            copying.copy_archives(source, target, list_database_ids(source), report, copying.select_history)
        unfinished.unlink(missing_ok=True)
    return recovered


def _is_restored_from(directory: DataDirectory, backup: Store) -> bool:
    record = directory.read_contents().system_record
    owner = marker.find_store_owner(backup)
    return bool(record and owner and record.predecessor == owner.system_id and not owner.jurisdiction)
