"""Tests whether this process can use a system's cold storage, with its node's credentials and mounts."""

from __future__ import annotations

from raylite.actors.cold import encryption, marker, probe
from raylite.actors.cold.folder_store import open_store
from raylite.protocol import limits
from raylite.protocol.system import Settings


def probe_cold_storage(settings: Settings) -> bool:
    """Read, write, list and delete an object in cold storage, as a primary does. Raise the store's error on failure."""
    for one in settings.cold_stores:
        store = open_store(one.cold, limits.NODE_DISK_SCAN_TIMEOUT_SECONDS / 3)
        marker.check_store_owner(store, settings.system_id)
        encryption.check_key(store, marker.read_store_owner(store))
        store.now()  # writes, lists and deletes an object
        probe.check_conditional_writes(store)
    return True
