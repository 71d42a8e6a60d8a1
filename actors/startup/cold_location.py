"""Chooses the address of cold storage at startup, and writes the marker that says which system owns that storage."""

from __future__ import annotations

from pathlib import Path

from raylite.actors.cold import marker
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.startup.data_directory import DataDirectory
from raylite.policies.errors import NotAllowed
from raylite.policies.system import SystemRecord

COLD_STORAGE_OFF = "off"
"""The address that turns cold storage off."""


def claim_cold_storage(directory: DataDirectory, record: SystemRecord, given: str) -> str:
    """Choose the address of cold storage, save it in the data directory, and return it ("" if it is off).

    A store that is used for the first time gets a marker that names this raylite system as its owner.
    `given` is a folder that every node sees, an `s3://`, `gs://` or `az://` URL, "off", or "" for the
    default. The store's errors propagate.

    Raises:
        ParameterError: The address is invalid.
        NotAllowed: The data directory is a copy, and would use the original's cold storage by default.
        ForeignDirectory: The store belongs to another system.
    """
    address = choose_cold_storage_address(directory, given)
    is_elsewhere = address != COLD_STORAGE_OFF and not Path(address).is_relative_to(directory.path)
    if is_elsewhere and not given and directory.was_copied_since_last_start:
        raise NotAllowed(
            f"starting a copied data directory with the original's cold storage ({address})",
            "Copy the cold storage too, and pass the new path or URL with --cold. Pass the original's cold storage "
            "only if the original system will never run again. See docs/operations/recovery.md.",
        )
    if address != directory.read_cold_storage_address() and address != COLD_STORAGE_OFF:
        marker.claim_store(open_store(address), OwnerMarker(record.system_id, record.registry_id))
    directory.set_cold_storage_address(address)
    return "" if address == COLD_STORAGE_OFF else address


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
    """Return an address of cold storage that does not depend on the working directory."""
    return (
        address
        if address in ("", COLD_STORAGE_OFF) or "://" in address
        else str(Path(address).expanduser().resolve())
    )
