"""Whose an object store is: a marker that the first node of a system leaves and every node looks for.

A folder that only one node sees is no cold storage, and an empty folder where a disk is not mounted is no empty
archive. A node that does not find its system's marker uses nothing of the store. A system that was rebuilt from a store
is a new one, and leaves a marker behind the older ones: the last one counts.

The version of that marker's envelope is the format of the whole store. Objects never change, so an upgrade appends a
marker with the same owner and the new version. Every release refuses a marker whose version it does not know.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from raylite.actors.cold.codec import seal, unseal_all, version_of
from raylite.actors.cold.store import Store
from raylite.policies.errors import ForeignDirectory, NotAllowed, StorageFull, Unreachable
from raylite.policies.versions import DATA_FORMAT

NAME: Final = "system"
SUCCESSORS: Final = "successors"
_MAGIC: Final = b"RLCY"


class Marker(msgspec.Struct, frozen=True, array_like=True):
    """Whose a store is. registry_id: of the database that has the catalogue, "" if that is not known."""

    system_id: str
    registry_id: str = ""


class _Newest(msgspec.Struct, frozen=True):
    """The marker that counts, the store's format version, and the name that the next marker gets."""

    marker: Marker
    version: int
    next_name: str


def claim(store: Store, marker: Marker) -> None:
    """Makes the store this system's if it is nobody's; once for a system, when cold storage is switched on.

    Raises `ForeignDirectory` if it is another's, and what the store raises.
    """
    owner(store)  # refuses an unknown format before anything is written
    store.put(NAME, _sealed(marker))
    check(store, marker.system_id)


def succeed(store: Store, marker: Marker, predecessor: str) -> None:
    """Makes the store of the system `predecessor` this one's, from which that was rebuilt; the same at each call.

    One system at most comes after another. Raises `ForeignDirectory` if it is a third one's, else as `check`.
    """
    found = _required(store)
    if found.marker.system_id == predecessor:
        store.put(found.next_name, _sealed(marker))
    check(store, marker.system_id)


def check(store: Store, system_id: str) -> None:
    """Returns if this node sees this system's store.

    Raises `Unreachable` if there is no marker, `ForeignDirectory` if it is another's, and as `owner`.
    """
    _owned(store, system_id)


def upgrade(store: Store, system_id: str) -> None:
    """Check the store as `check` does, and mark it with the current format if it has an earlier one."""
    found = _owned(store, system_id)
    if found.version < DATA_FORMAT:
        with suppress(NotAllowed, StorageFull):  # a store that takes no writes can still be read
            store.put(found.next_name, _sealed(found.marker))
        check(store, system_id)  # a rebuilt system may have taken that name first


def owner(store: Store) -> Marker | None:
    """Whose the store is now, None if it is nobody's.

    Raises `Corrupt` if its marker is damaged, and `UnsupportedVersion` if the store has an unknown format.
    """
    found = _newest(store)
    return None if found is None else found.marker


def read(store: Store) -> Marker:
    """As `owner`; raises `Unreachable` if there is no marker."""
    return _required(store).marker


def _sealed(marker: Marker) -> bytes:
    return seal(_MAGIC, marker, DATA_FORMAT)


def _newest(store: Store) -> _Newest | None:
    successors = store.list(SUCCESSORS)
    name = successors[-1].name if successors else NAME
    data = store.read(name)
    if data is None:
        return None
    marker = unseal_all(_MAGIC, data, Marker, f"{store.address}/{name}", DATA_FORMAT)
    return _Newest(marker, version_of(data), f"{SUCCESSORS}/{len(successors) + 1:08x}")


def _required(store: Store) -> _Newest:
    found = _newest(store)
    if found is None:
        raise Unreachable(
            f"cold storage {store.address}",
            "the marker file that identifies raylite's cold storage was not found, so the location is wrong "
            "or is not shared with this node",
            "Check the path or URL. Every node must see the same storage at the location given to "
            "`raylite up --cold`.",
        )
    return found


def _owned(store: Store, system_id: str) -> _Newest:
    found = _required(store)
    if found.marker.system_id != system_id:
        raise ForeignDirectory(store.address, f"system {found.marker.system_id}", f"system {system_id}")
    return found
