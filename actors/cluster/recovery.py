"""Creates a new system from the cold storage of a system whose disks are lost (docs/operations/recovery.md).

The new system has its own id, so followers of the old system that return are rejected and join no quorum. The new
system's record names its predecessor, and the position up to which cold storage held the catalogue. Writing that record
commits the recovery: if it is interrupted afterwards, the next start of any kind continues it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from raylite.actors.cold import encryption, marker, names, probe
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.connections import connect
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.listing import list_database_ids
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.cold.recovery import plan_recovery, upload_epoch_start_entry
from raylite.actors.cold.saved_catalogue import read_saved_catalogue
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents, StoredOptions
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.config import config_with_overrides
from raylite.protocol.errors import Corrupt, NotAllowed
from raylite.protocol.system import SystemRecord
from raylite.protocol.versions import DATA_FORMAT_VERSION
from raylite.runtime.platform.machine import token_hex, wall_us


def begin_recovery_from_cold_storage(
    directory: DataDirectory,
    address: str,
    disks: Iterable[DirectoryContents],
    retention_seconds: float = 0.0,
    overrides: Mapping[str, float | str] | None = None,
) -> SystemRecord:
    """Create and return the identity record of a raylite system that is recovered from cold storage.

    `address` is the location of cold storage. The record is stored in the data directory `directory`. One
    that an earlier attempt left there or on the nodes' `disks` is reused. After an error, nothing was
    changed. The store's errors propagate.

    The directory also gets the lost system's retention and settings, except where the operator gives others.

    Raises:
        ParameterError: The store does not record the retention, and `retention_seconds` is 0.
        NotAllowed: A data directory has files of a raylite system other than the one being recovered.
        Corrupt: The store has no catalogue of databases.
    """
    held = (directory.read_contents(), *disks)
    begun = next((one.system_record for one in held if one.system_record and one.system_record.rebuilt), None)
    _check_no_files_of_other_system(held, begun)
    if begun is None:
        begun, options = plan_system(directory, address, held, retention_seconds, overrides)
        directory.store_options(options)  # before the record, because any start may continue the recovery
        directory.set_cold_storage_address(address)
    directory.store_system_identity_and_followers(begun, None, 0)
    return begun


def take_over_cold_storage(record: SystemRecord, address: str) -> None:
    """Make the recovered system the owner of cold storage, and write the initial state of its catalogue's log.

    Idempotent. Raises `ForeignDirectory` if another system was rebuilt from the store. The store's errors propagate.
    """
    assert record.rebuilt is not None, "the system was rebuilt from a store"
    mark = OwnerMarker(record.system_id, record.registry_id)
    marker.take_over_store(open_store(address), mark, record.predecessor)
    archive = Archive(connect(address, record.system_id, 0.0), record.registry_id)
    upload_epoch_start_entry(archive, record.rebuilt)


def databases_missing_from_catalogue(address: str, known: Iterable[str]) -> list[str]:
    """Return the ids of the databases that have objects in cold storage and are not in `known`."""
    return sorted(set(list_database_ids(open_store(address))).difference(known))


def plan_system(
    directory: DataDirectory,
    address: str,
    held: Iterable[DirectoryContents],
    retention_seconds: float,
    overrides: Mapping[str, float | str] | None,
) -> tuple[SystemRecord, StoredOptions]:
    """Return the identity and the options of a system that continues from cold storage. Nothing is changed."""
    store = open_store(address)
    owner = marker.read_store_owner(store)
    marker.check_jurisdiction(store, owner, "")
    if not owner.registry_id:
        raise Corrupt(
            "cold storage",
            f"marker file `{marker.FIRST_OWNER_MARKER_NAME}`",
            "the file does not say where the catalogue of databases is stored",
        )
    archive = Archive(encryption.unlock(store, owner), owner.registry_id)
    rebuilt = plan_recovery(archive)
    if rebuilt.bookmark == str(empty_log_bookmark(owner.registry_id)):
        raise Corrupt(
            "cold storage",
            names.archive_folder(owner.registry_id),
            "the catalogue of databases is missing, because it was never uploaded",
            "Recover from a backup, or from the followers' disks with `raylite up`.",
        )
    probe.check_conditional_writes(store)
    directory.ensure_exists()
    saved = read_saved_catalogue(archive, Bookmark.parse(rebuilt.bookmark), directory.path)
    # The nodes' options may be those of another system, so they only supply what cold storage lacks.
    left = max((one.options for one in held), key=lambda one: one.revision)
    # With the recorded jurisdictions, a system that starts from a copy would take over the original's stores.
    config = msgspec.structs.replace(saved.config or left.config, jurisdictions=left.config.jurisdictions)
    options = StoredOptions(
        max(left.revision + 1, wall_us()),
        saved.choose_retention_seconds(retention_seconds),
        config_with_overrides(overrides, config),
    )
    record = SystemRecord(
        DATA_FORMAT_VERSION, token_hex(16), owner.registry_id, token_hex(32), owner.system_id, rebuilt
    )
    return record, options


def _check_no_files_of_other_system(held: Iterable[DirectoryContents], begun: SystemRecord | None) -> None:
    """Raise `NotAllowed` if a data directory has files of any system but `begun`, the one being recovered.

    Such files may have newer writes than cold storage.
    """
    own = begun.system_id if begun else ""
    for one in held:
        owners = [journal.system_id for journal in one.journals]
        owners += [one.system_record.system_id] if one.system_record else []
        others = sorted({owner for owner in owners if owner != own})
        if others:
            journals = sum(journal.system_id != own for journal in one.journals)
            raise NotAllowed(
                f"recovering from cold storage while the nodes still hold files of system {others[0]} "
                f"(follower journals found: {journals})",
                "The journals may hold acknowledged writes that were never uploaded. "
                "If three of each database's five journals survive, run `raylite up` instead. "
                f"Otherwise add `--discard-followers {others[0]}`, which moves the files aside and deletes nothing.",
            )
