"""The marker object, which records the system that owns a store. The first node writes it, and every node checks it.

A folder that only one node sees is not cold storage, and the mount point of an unmounted disk is not an empty
archive. A node therefore uses a store only if it finds its own system's marker there. A system that is
recovered from a store has a new id, and appends a marker after the older ones. The last marker is the current
one.

The version of the current marker's envelope is the format of the whole store. Objects never change, so an
upgrade appends a marker with the same owner and the new version. Every release refuses a marker whose version
it does not know.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from raylite.actors.cold.codec import decode_single_envelope, encode_envelope, envelope_version
from raylite.actors.cold.store import Store
from raylite.protocol.errors import ForeignDirectory, NotAllowed, StorageFull, Unreachable
from raylite.protocol.errors.unavailable import cold_storage_name
from raylite.protocol.versions import DATA_FORMAT_VERSION

FIRST_OWNER_MARKER_NAME: Final = "system"
SUCCESSOR_OWNER_MARKERS_FOLDER: Final = "successors"
_OWNER_MARKER_MAGIC: Final = b"RLCY"


class OwnerMarker(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The object in cold storage that records which raylite system owns the store.

    `registry_id` is the id of the catalogue's database, or "" if it is unknown. `jurisdiction` is "" in the system's
    own cold storage.
    """

    system_id: str
    registry_id: str = ""
    is_encrypted: bool = False
    jurisdiction: str = ""


class CurrentOwnerMarker(msgspec.Struct, frozen=True):
    """A store's newest owner marker, its number, and the store's format version."""

    marker: OwnerMarker
    format_version: int
    number: int

    @property
    def next_marker_name(self) -> str:
        return _marker_name(self.number + 1)


def claim_store(store: Store, marker: OwnerMarker) -> None:
    """Make this system the owner of a store that has none. A system does this once, when cold storage is enabled.

    Raises `ForeignDirectory` if another system owns the store, and the store's errors.
    """
    find_store_owner(store)  # refuses an unknown format before anything is written
    store.put(FIRST_OWNER_MARKER_NAME, _encode_marker(marker))
    check_store_owner(store, marker.system_id)


def take_over_store(store: Store, marker: OwnerMarker, predecessor: str) -> None:
    """Transfer ownership of a store from the system `predecessor` to the system that was recovered from it.

    The call is idempotent, and a system has at most one successor. Raises `ForeignDirectory` if a third
    system owns the store. See `check_store_owner` for a missing or unreadable owner marker.
    """
    current = _read_current_marker_or_raise(store)
    if current.marker.system_id == predecessor:
        successor = msgspec.structs.replace(
            current.marker, system_id=marker.system_id, registry_id=marker.registry_id
        )
        store.put(current.next_marker_name, _encode_marker(successor))
    check_store_owner(store, marker.system_id)


def check_store_owner(store: Store, system_id: str) -> None:
    """Check that the store, as this node sees it, belongs to the raylite system `system_id`.

    Raises:
        Unreachable: The store has no owner marker.
        ForeignDirectory: Another system owns the store.
        Corrupt: The owner marker is corrupt.
        UnsupportedVersion: The store has an unknown format.
    """
    _read_marker_and_check_owner(store, system_id)


def check_owner_and_upgrade_format(store: Store, system_id: str) -> OwnerMarker:
    """Check that the system owns the store, upgrade an older format version, and return the store's marker.

    Raises `Unreachable` if the store has no owner marker, `ForeignDirectory` if another system owns it, and `Corrupt`
    or `UnsupportedVersion` if the marker cannot be read.
    """
    return confirm_owner(store, system_id, None).marker


def confirm_owner(store: Store, system_id: str, known: CurrentOwnerMarker | None) -> CurrentOwnerMarker:
    """Do as `check_owner_and_upgrade_format`. While `known`, an earlier result, is current, this needs no listing."""
    if (
        known is not None
        and store.read(_marker_name(known.number)) == _encode_marker(known.marker)
        and store.read(known.next_marker_name) is None
    ):
        return known
    current = _read_marker_and_check_owner(store, system_id)
    if current.format_version < DATA_FORMAT_VERSION:
        with suppress(NotAllowed, StorageFull):  # a store that takes no writes can still be read
            store.put(current.next_marker_name, _encode_marker(current.marker))
        return _read_marker_and_check_owner(
            store, system_id
        )  # a recovered system may have taken that name first
    return current


def check_jurisdiction(store: Store, owner: OwnerMarker, jurisdiction: str) -> None:
    """Raise `ForeignDirectory` unless the store was set up for this jurisdiction, or for none if that is ""."""
    if owner.jurisdiction != jurisdiction:
        found, wanted = (
            f"the jurisdiction {one!r}" if one else "the unrestricted databases"
            for one in (owner.jurisdiction, jurisdiction)
        )
        raise ForeignDirectory(store.path_or_url, found, wanted)


def find_store_owner(store: Store) -> OwnerMarker | None:
    """Return the marker that names the store's current owner, or None if the store has no owner.

    Raises `Corrupt` if the marker is corrupt, and `UnsupportedVersion` if the store has an unknown format.
    """
    current = _read_current_marker(store)
    return None if current is None else current.marker


def read_store_owner(store: Store) -> OwnerMarker:
    """Return the marker that names the store's current owner.

    Raise `Unreachable` if it has none. See `find_store_owner`.
    """
    return _read_current_marker_or_raise(store).marker


def read_numbered_marker(store: Store, number: int) -> OwnerMarker | None:
    """Return a store's first marker for 0 or a later one, or None. Unlike `find_store_owner`, this lists nothing."""
    name = _marker_name(number)
    data = store.read(name)
    return None if data is None else _decode_marker(store, name, data)


def _marker_name(number: int) -> str:
    return f"{SUCCESSOR_OWNER_MARKERS_FOLDER}/{number:08x}" if number else FIRST_OWNER_MARKER_NAME


def _decode_marker(store: Store, name: str, data: bytes) -> OwnerMarker:
    return decode_single_envelope(
        _OWNER_MARKER_MAGIC, data, OwnerMarker, f"{name} in {store.path_or_url}", DATA_FORMAT_VERSION
    )


def _encode_marker(marker: OwnerMarker) -> bytes:
    return encode_envelope(_OWNER_MARKER_MAGIC, marker, DATA_FORMAT_VERSION)


def _read_current_marker(store: Store) -> CurrentOwnerMarker | None:
    successors = store.list(SUCCESSOR_OWNER_MARKERS_FOLDER)
    name = successors[-1].name if successors else FIRST_OWNER_MARKER_NAME
    data = store.read(name)
    if data is None:
        return None
    return CurrentOwnerMarker(_decode_marker(store, name, data), envelope_version(data), len(successors))


def _read_current_marker_or_raise(store: Store) -> CurrentOwnerMarker:
    current = _read_current_marker(store)
    if current is None:
        raise Unreachable(
            cold_storage_name(store.path_or_url),
            "the marker file that identifies raylite's cold storage was not found, so the location is wrong "
            "or is not shared with this node",
            "Check the path or URL. Every node must see the same storage at the location given to "
            "`raylite up --cold`.",
        )
    return current


def _read_marker_and_check_owner(store: Store, system_id: str) -> CurrentOwnerMarker:
    current = _read_current_marker_or_raise(store)
    if current.marker.system_id != system_id:
        raise ForeignDirectory(store.path_or_url, f"system {current.marker.system_id}", f"system {system_id}")
    return current
