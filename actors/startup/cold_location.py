"""Chooses the address of cold storage at startup, and writes the marker that says which system owns that storage."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from shlex import quote

from raylite.actors.cold import backup_records, encryption, keys, marker, names, probe
from raylite.actors.cold.bucket_url import OPTIONS_BY_SCHEME, BucketUrl
from raylite.actors.cold.folder_store import open_existing_store, open_store
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.cold.store import Store
from raylite.actors.startup import cold_move
from raylite.actors.startup.data_directory import DataDirectory
from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed, ParameterError, Unavailable, Unreachable
from raylite.protocol.jurisdictions import NO_JURISDICTIONS, Jurisdiction, id_suffix_of, parse_jurisdictions
from raylite.protocol.system import SystemRecord
from raylite.protocol.wording import count_with_noun

COLD_STORAGE_OFF = "off"
"""The address that turns cold storage off."""


def claim_cold_storage(
    directory: DataDirectory,
    record: SystemRecord,
    given: str,
    jurisdictions: str = NO_JURISDICTIONS,
    *,
    read_log_starts: Callable[[], Iterable[cold_move.LogStart]] | None = None,
    accepts_loss: bool = False,
) -> str:
    """Choose the address of cold storage, save it in the data directory, and return it ("" if it is off).

    A store that is used for the first time gets a marker that names this raylite system as its owner.
    `given` is a folder that every node sees, an `s3://`, `gs://` or `az://` URL, "off", or "" for the
    default. The stores in the setting `jurisdictions` get markers too. The stores' errors propagate.

    A location that differs from the previous start's must have the system's data, unless the operator `accepts_loss`.
    `read_log_starts` reads all followers' journals for that check. The default reads those in `directory`.

    Raises:
        ParameterError: The address is invalid.
        NotAllowed: The data directory is a copy, and would use the original's cold storage by default. Or a
            store ignores conditional writes. Or a new location lacks data, in which case nothing was changed.
        ForeignDirectory: The store belongs to another system.
    """
    address = choose_cold_storage_address(directory, given)
    is_elsewhere = address != COLD_STORAGE_OFF and not Path(address).is_relative_to(directory.path)
    if is_elsewhere and not given and directory.was_copied_since_last_start:
        raise NotAllowed(
            f"starting a copied data directory with the original's cold storage ({address})",
            "Copy the cold storage too, and pass the new path or URL with --cold. Pass the original's cold storage "
            "only if the original system will never run again. See docs/operations/cold-storage.md.",
        )
    if jurisdictions != NO_JURISDICTIONS and not given and directory.was_copied_since_last_start:
        raise NotAllowed(
            "starting a copied data directory with the cold storage of the original's jurisdictions",
            "Copy each store, and pass the new locations with --cold and --jurisdiction.",
        )
    if not accepts_loss:
        stores = Jurisdiction("", (), address), *parse_jurisdictions(jurisdictions)
        _check_new_locations(
            directory, record, stores, read_log_starts or partial(cold_move.read_log_starts, directory)
        )
    if address != COLD_STORAGE_OFF:
        has_moved = accepts_loss or address != directory.read_cold_storage_address()
        is_recovering = record.rebuilt is not None and directory.read_initial_registry_followers() is None
        if has_moved:
            _claim_store(open_store(address), record, "")
        if has_moved or is_recovering or jurisdictions != directory.read_config().jurisdictions:
            _claim_jurisdiction_stores(open_store(address), record, jurisdictions, accepts_loss=accepts_loss)
        else:
            _check_buckets_again([address, *(one.cold for one in parse_jurisdictions(jurisdictions))])
    directory.set_cold_storage_address(address)
    directory.set_last_cold_location(address)
    return "" if address == COLD_STORAGE_OFF else address


def _check_new_locations(
    directory: DataDirectory,
    record: SystemRecord,
    stores: tuple[Jurisdiction, ...],
    read_log_starts: Callable[[], Iterable[cold_move.LogStart]],
) -> None:
    """Raise `NotAllowed` if a location that the previous start did not use lacks data. The system's own comes first."""
    own, address = directory.read_cold_storage_address(), stores[0].cold
    previous = {"": directory.read_contents().options.cold or own}
    if previous[""] != COLD_STORAGE_OFF:
        previous |= {one.name: one.cold for one in parse_jurisdictions(directory.read_config().jurisdictions)}
    used = stores[:1] if address == COLD_STORAGE_OFF else stores
    # On another node, the same address can lead to a private folder, or to an empty mount point.
    is_namesake = address not in (own, COLD_STORAGE_OFF) and (
        Path(address).is_relative_to(directory.path) or _open_if_owned(address, record) is None
    )
    moved = [one for one in used if one.cold != previous.get(one.name) or (is_namesake and not one.name)]
    discarded = cold_move.last_discarded_entries(read_log_starts() if moved else ())
    for new in moved:
        source = previous.get(new.name, "")
        needed = {one: entry for one, entry in discarded.items() if id_suffix_of(one) == new.id_suffix}
        if new.cold == COLD_STORAGE_OFF:
            if discarded:
                raise _missing_data_error(new, source, sorted(discarded))
            continue
        # The original of a copied directory may have written more since.
        old = None if directory.was_copied_since_last_start else _open_if_owned(source, record)
        if (old or needed) and (
            lacking := cold_move.find_incomplete_archives(_open_copy(new, record), old, needed)
        ):
            raise _missing_data_error(new, source, lacking)


def _open_if_owned(address: str, record: SystemRecord) -> Store | None:
    """Return the store if this node can read it and the system owns it."""
    if address not in ("", COLD_STORAGE_OFF):
        with suppress(Error):
            if store := open_existing_store(address, limits.ACTOR_CALL_TIMEOUT_SECONDS):
                marker.check_store_owner(store, record.system_id)
                return store
    return None


def _open_copy(location: Jurisdiction, record: SystemRecord) -> Store | None:
    """Return the decrypted store, or None if it lacks the marker, which `raylite cold copy` writes last."""
    store = open_existing_store(location.cold)
    if store is None or (owner := marker.find_store_owner(store)) is None:
        return None
    marker.check_jurisdiction(store, owner, location.name)
    marker.check_store_owner(store, record.system_id)
    return encryption.unlock(store, owner)


def _missing_data_error(new: Jurisdiction, source: str, database_ids: list[str]) -> NotAllowed:
    count = count_with_noun(len(database_ids), "database")
    source = "OLD_LOCATION" if source in ("", COLD_STORAGE_OFF, new.cold) else quote(source)
    if new.cold == COLD_STORAGE_OFF:
        what = f"turning off cold storage, which alone holds older writes of {count},"
        advice = f"Run `raylite up --cold {source}`."
    else:
        purpose = f"the cold storage of the jurisdiction {new.name!r}" if new.name else "cold storage"
        what = (
            f"using {new.cold} as {purpose}, although it lacks data of {count} (first id: {database_ids[0]}),"
        )
        advice = (
            "The location is empty, or is an outdated or unfinished copy. Start with the previous location, "
            f"or run `raylite cold copy {source} {quote(new.cold)}` and start again."
        )
    return NotAllowed(
        what,
        f"{advice} If the previous location is lost, see docs/operations/cold-storage.md#lost-cold-storage.",
    )


def _check_buckets_again(addresses: list[str]) -> None:
    """Refuse a bucket that has begun to ignore conditional writes. A start continues without an unreachable one."""
    for address in addresses:
        if "://" in address:
            with suppress(ParameterError, Unavailable):
                probe.check_conditional_writes(open_store(address, limits.ACTOR_CALL_TIMEOUT_SECONDS))


def _claim_store(store: Store, record: SystemRecord, jurisdiction: str) -> None:
    owner = marker.find_store_owner(store)
    probe.check_conditional_writes(store)
    if owner is None:
        if store.list(names.OPERATOR_KEYS_FOLDER) and store.list(names.DATABASES_FOLDER, one_page=True):
            raise NotAllowed(
                f"using the unfinished copy {store.path_or_url}", "Run `raylite cold copy` again."
            )
        owner = OwnerMarker(
            record.system_id, record.registry_id, bool(keys.load_operator_keys()), jurisdiction
        )
        if owner.is_encrypted:
            keys.accept_newest_operator_key(store)
        marker.claim_store(store, owner)
    marker.check_jurisdiction(store, owner, jurisdiction)
    encryption.check_key(store, owner)
    if jurisdiction:
        marker.take_over_store(store, OwnerMarker(record.system_id, record.registry_id), record.predecessor)
    marker.check_store_owner(store, record.system_id)
    backup_records.delete_records(store)


def _claim_jurisdiction_stores(
    main: Store, record: SystemRecord, setting: str, *, accepts_loss: bool
) -> None:
    """Claim each jurisdiction's store, and record its name in the system's own store.

    Without that record, a recovery with a forgotten or mistyped location would rebuild databases as empty.
    """
    recorded = {one.name.rpartition("/")[2] for one in main.list(names.JURISDICTIONS_FOLDER)}
    stores = {one.name: open_store(one.cold) for one in parse_jurisdictions(setting)}
    for name in sorted(recorded):
        if name not in stores or not (accepts_loss or marker.find_store_owner(stores[name])):
            raise NotAllowed(
                f"starting without the existing cold storage of the jurisdiction {name!r}",
                f"Pass --jurisdiction {name}=REGIONS@LOCATION with that store or a copy. If its databases are gone "
                f"permanently, delete the object {names.JURISDICTIONS_FOLDER}/{name} in {main.path_or_url}.",
            )
    for name, store in stores.items():
        _claim_store(store, record, name)
        main.put(f"{names.JURISDICTIONS_FOLDER}/{name}", b"")


def check_readable(address: str, record: SystemRecord) -> None:
    """Raise an `Error` unless this node can read a store of the system. Nothing is written."""
    store = open_existing_store(address, limits.NODE_DISK_SCAN_TIMEOUT_SECONDS / 4)
    if store is None:
        raise Unreachable(f"cold storage {address}", "the folder does not exist there")
    owner = marker.read_store_owner(store)
    if owner.system_id != record.predecessor:  # a recovery takes the store over later
        marker.check_store_owner(store, record.system_id)
    encryption.check_key(store, owner)


def check_cold_storage_unclaimed(address: str) -> None:
    """Raise `NotAllowed` if any raylite system already owns this cold storage.

    A new system checks this before it writes anything.
    """
    owner = None if address == COLD_STORAGE_OFF else marker.find_store_owner(open_store(address))
    if owner is not None:
        raise NotAllowed(
            f"creating a new system with the cold storage of system {owner.system_id} ({address})",
            "Pass an unused path or URL with --cold. To rebuild the old system from its cold storage, "
            "run `raylite recover` instead.",
        )


def choose_cold_storage_address(directory: DataDirectory, given: str) -> str:
    """Return the address of cold storage: the given one, else the stored one, else a folder in the data directory."""
    return (
        absolute_cold_storage_address(given)
        or directory.read_cold_storage_address()
        or str(directory.path / "cold")
    )


def absolute_cold_storage_address(address: str) -> str:
    """Return an address of cold storage that does not depend on the working directory or the order of options."""
    scheme, is_url, _ = address.partition("://")
    if is_url and scheme in OPTIONS_BY_SCHEME:
        return str(BucketUrl.parse(address))
    return (
        address if is_url or address in ("", COLD_STORAGE_OFF) else str(Path(address).expanduser().resolve())
    )
