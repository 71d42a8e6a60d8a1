"""`raylite backup` copies cold storage to another location, and `raylite restore` starts a system from that backup."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from raylite.actors.backup import restoring
from raylite.actors.backup.expiry import delete_expired_backup_history
from raylite.actors.backup.restoring import RestoredBackup
from raylite.actors.backup.taking import DatabaseResult, take_backup
from raylite.actors.backup.transfer import Transfer
from raylite.actors.cluster import ray_calls
from raylite.actors.cold import encryption, marker
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.store import Store
from raylite.actors.startup import cold_location, data_format
from raylite.actors.startup.data_directory import DataDirectory
from raylite.actors.storage.files import translate_disk_full
from raylite.cli.lifecycle import cluster
from raylite.cli.printing import output
from raylite.cli.printing.progress import database_progress_bar
from raylite.client import lifecycle
from raylite.client.moments import format_restore_time, format_time_us
from raylite.client.regions import node_region
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.errors.name_rules import violated_name_rule
from raylite.protocol.jurisdictions import (
    NO_JURISDICTIONS,
    find_jurisdiction,
    parse_jurisdictions,
)
from raylite.protocol.system import (
    REGION_OF_UNLABELLED_NODES,
    REGISTRY_DATABASE_NAME,
    retention_days_to_seconds,
)
from raylite.router.background import background
from raylite.runtime.platform.machine import boottime, wall_seconds
from raylite.runtime.platform.paths import data_directory
from raylite.runtime.ports.registry import RecordBackup, RegistryClient

_OUTDATED_WARNING = (
    "it failed in that backup or had been erased, and has the state of an earlier one. "
    "If it was erased, erase it again"
)


class BackupResult(msgspec.Struct, frozen=True):
    """The result of verifying one database in a backup, by restoring it from the backup alone.

    Attributes:
        bookmark: The bookmark that a restore returns to, or "" if the database has a problem or has never been used.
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
    settings = lifecycle.settings()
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
        transfer = Transfer(source, target, report_progress)
        with tempfile.TemporaryDirectory(
            prefix="backup-", dir=data_directory(data_dir), ignore_cleanup_errors=True
        ) as folder:
            results = take_backup(
                transfer, ray_calls.call, background.run, chosen.id_suffix, Path(folder), _warn
            )
        for one in results.values():
            for warning in one.verification.warnings:
                _warn(f"in {one.position.name}, {warning}")
        found = [*map(_build_backup_result, results.values())]
        found.sort(key=lambda one: (one.name != REGISTRY_DATABASE_NAME, one.name))
        if failed := sum(bool(one.problem) for one in found):
            output.print_note(
                f"The backup failed for {failed} of {len(found)} databases. "
                "A restore gives those the state of their last successful backup."
            )
        else:
            background.run(
                RegistryClient(ray_calls.call).perform(RecordBackup(jurisdiction, boottime() - began))
            )
            if kept_seconds:
                report_progress("deleting expired history", 0, 0, 0)
                # The next backup would copy again what cold storage still has.
                _expire(source, target, results, max(kept_seconds, settings.retention_seconds))
    return found


def _warn(text: str) -> None:
    output.print_note(f"Warning: {text}")


def _expire(source: Store, target: Store, results: Mapping[str, DatabaseResult], seconds: float) -> None:
    backup = encryption.unlock(target, marker.read_store_owner(target))
    verified = {one: result.position.bookmark for one, result in results.items() if result.position.bookmark}
    try:
        problems = delete_expired_backup_history(source, backup, verified, seconds, wall_seconds)
    except NotAllowed as error:
        _warn(f"the backup is complete, but keeps its expired history: {error.summary}")
        return
    for one, why in problems.items():
        _warn(f"the backup keeps the expired history of {results[one].position.name}: {why}")


def _open_backup_store(place: str) -> Store:
    return open_store(cold_location.absolute_cold_storage_address(place))


def _build_backup_result(result: DatabaseResult) -> BackupResult:
    name, found = result.position.name, result.verification
    if found.problem or not found.database_bytes:
        return BackupResult(name, "", "", 0.0, found.problem)
    time = format_restore_time(found.time_us) if found.time_us else ""
    return BackupResult(name, str(result.position.bookmark), time, round(found.database_bytes / 1e6, 1), "")


class RestoredSystem(cluster.RecoveredSystem, frozen=True):
    """The result of `raylite restore`.

    Attributes:
        backups: When the restored backup began, or "" if that is not recorded, by location.
        warnings: Why a database has an earlier state than that, by name.
        faults: What the backup could not give of a database that serves its restored state, by name. A deleted
            database has its id as its name.
    """

    backups: dict[str, str]
    warnings: dict[str, str]
    faults: dict[str, str]


def restore(
    place: str,
    data_dir: Path | None,
    regions: str,
    cold: str,
    *,
    wan: bool,
    retention: float = 0.0,
    overrides: Mapping[str, float | str] | None = None,
    up_to_gap: bool = False,
) -> RestoredSystem:
    """Start a system in an empty data directory from the last completed backup at `place`, then add the history.

    After an interruption, the same call continues, even if the system is already running.
    """
    if not violated_name_rule(place) and not Path(place).exists():
        raise ParameterError(
            f"there is no backup folder {place!r}",
            f"To return one database to an earlier state, run `raylite time-travel restore {place} --timestamp TIME`.",
        )
    kept = retention_days_to_seconds(retention)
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
    backups: list[RestoredBackup] = []
    with suppress(FileNotFoundError, msgspec.DecodeError):  # before format 7, the file is empty
        backups = msgspec.json.decode(unfinished.read_bytes(), type=list[RestoredBackup])
    # If the directory holds data, `recover` resumes, or reports why it cannot.
    if held.system_record is None and not held.journals:
        owner = marker.read_store_owner(source)
        marker.check_jurisdiction(source, owner, "")
        encryption.check_key(source, owner)
        target = open_store(own)
        filled = (source.path_or_url, target.path_or_url) if marker.find_store_owner(target) else None
        backups = [one for one in backups if (one.location, one.cold) == filled]  # by an interrupted call
        copies = list[Store]()
        for one in parse_jurisdictions(str((overrides or {}).get("jurisdictions", NO_JURISDICTIONS))):
            copy = open_store(one.cold)
            if (found := marker.find_store_owner(copy)) and found.system_id == owner.system_id:
                marker.check_jurisdiction(copy, found, one.name)
                copies.append(copy)
        with database_progress_bar("Restoring") as report_progress:
            if not backups:
                transfer = Transfer(source, target, report_progress)
                backups.append(
                    restoring.restore_states(
                        transfer, path, _warn, retention_seconds=kept, up_to_gap=up_to_gap
                    )
                )
                _write_progress(unfinished, backups)
            catalogue_us = backups[0].stale_catalogue_us or backups[0].began_us
            backups += [
                restoring.restore_jurisdiction(
                    Transfer(one, one, report_progress), target, catalogue_us, path, _warn,
                    retention_seconds=kept, up_to_gap=up_to_gap,
                )
                for one in copies
            ]  # fmt: skip
        _write_progress(unfinished, backups)
    recovered = cluster.start_system_from_cold_storage(
        data_dir, regions, cold, "", wan=wan, retention=retention, overrides=overrides
    )
    failures: dict[str, str] = {}
    if unfinished.exists() and _is_restored_from(directory, source):
        output.print_note(
            "raylite is serving. Copying the history for time travel. If this is interrupted, run the command again."
        )
        target = open_store(own)
        encryption.check_key(source, marker.read_store_owner(source))
        with database_progress_bar("Restoring") as report_progress:
            expired = backups[0].expired if backups else []
            failures = restoring.restore_history(Transfer(source, target, report_progress), expired)
        if not failures:
            unfinished.unlink(missing_ok=True)
    return _build_report(recovered, backups, failures)


def _write_progress(path: Path, backups: Sequence[RestoredBackup]) -> None:
    with translate_disk_full(path.parent):
        path.write_bytes(msgspec.json.encode(backups))


def _build_report(
    recovered: cluster.RecoveredSystem, backups: Sequence[RestoredBackup], history_failures: Mapping[str, str]
) -> RestoredSystem:
    faults = {one: f"its history is incomplete: {why}" for one, why in history_failures.items()}
    warnings: dict[str, str] = {}
    damaged: dict[str, str] = {}
    for backup in backups:
        warnings |= dict.fromkeys(backup.outdated, _OUTDATED_WARNING)
        warnings |= dict.fromkeys(backup.truncated, "it is restored only up to a gap")
        faults |= {one: f"it is restored without the object {why}" for one, why in backup.bypassed.items()}
        damaged |= backup.damaged
    names = {one.id: one.name for one in recovered.databases}
    faults = {one: why for one, why in faults.items() if one not in damaged}
    faults |= {one: f"it cannot be undeleted: {why}" for one, why in damaged.items() if one not in names}
    databases = [
        cluster.RecoveredDatabase(one.name, one.id, "", "", damaged[one.id]) if one.id in damaged else one
        for one in recovered.databases
    ]
    warnings = {one.name: warnings[one.id] for one in databases if one.id in warnings}
    faults = {names.get(one, one): why for one, why in faults.items()}
    if backups and backups[0].stale_catalogue_us:
        if warnings.get(REGISTRY_DATABASE_NAME) == _OUTDATED_WARNING:  # the fault says more
            del warnings[REGISTRY_DATABASE_NAME]
        other = faults.get(REGISTRY_DATABASE_NAME)
        faults[REGISTRY_DATABASE_NAME] = _describe_stale_catalogue(backups) + (
            f". Also, {other}" if other else ""
        )
    return RestoredSystem(
        recovered.address,
        recovered.data,
        databases,
        recovered.unnamed,
        {one.location: format_time_us(one.began_us) if one.began_us else "" for one in backups},
        warnings,
        faults,
    )


def _describe_stale_catalogue(backups: Sequence[RestoredBackup]) -> str:
    time = format_time_us(backups[0].stale_catalogue_us)
    text = (
        f"the catalogue of databases failed in that backup, and has its state of {time}. "
        "Repeat the later deletions, erasures, renames, changes of settings and revocations of tokens"
    )
    if omitted := [one for backup in backups for one in backup.omitted]:
        text += (
            f". The newer databases with the ids {', '.join(omitted)} are not restored. "
            "Write each to a file with `raylite cold extract --id`, and import that file"
        )
    return text


def _is_restored_from(directory: DataDirectory, backup: Store) -> bool:
    record = directory.read_contents().system_record
    owner = marker.find_store_owner(backup)
    return bool(record and owner and record.predecessor == owner.system_id and not owner.jurisdiction)
