"""Caches the process's open cold storage stores, and when each was last checked to belong to this system."""

from __future__ import annotations

import contextlib
import threading
from typing import Final

from raylite.actors.cold import encryption, marker
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.marker import CurrentOwnerMarker, OwnerMarker
from raylite.actors.cold.object_store import StoreWithTimeouts
from raylite.actors.cold.store import Store
from raylite.protocol.errors import Error
from raylite.protocol.system import Settings
from raylite.runtime.platform.machine import boottime

STORE_OWNERSHIP_CHECK_TTL_SECONDS: Final = 5.0
"""How long a check of which system owns a store is cached, so that databases that start together check only once."""
_MAX_CACHED_STORES: Final = 16
"""The maximum number of stores in the cache. A process normally uses only one."""

_store_cache_lock: Final = threading.Lock()
_store_cache: Final[dict[tuple[str, str], tuple[Store, CurrentOwnerMarker, float]]] = {}


def connect_for_database(settings: Settings, database_id: str, max_age_seconds: float = 0.0) -> Store:
    """Return the store that holds a database's archive. See `connect`."""
    found = settings.cold_store_of(database_id)
    return connect(found.cold, settings.system_id, max_age_seconds, found.name)


def connect(
    address: str,
    system_id: str,
    max_age_seconds: float = STORE_OWNERSHIP_CHECK_TTL_SECONDS,
    jurisdiction: str = "",
) -> Store:
    """Return the `Store` at `address`, after checking that this system owns it and this node has its key. Blocks.

    A successful check that is younger than `max_age_seconds` is reused. A failed check is never cached. Data keys are
    not cached here either, so that a restore check notices a lost one.
    """
    store, owner = _cached_store((address, system_id), max_age_seconds)
    marker.check_jurisdiction(store, owner, jurisdiction)
    return encryption.EncryptedStore(store) if owner.is_encrypted else store


def _cached_store(key: tuple[str, str], max_age_seconds: float) -> tuple[Store, OwnerMarker]:
    now = boottime()
    if cached := _store_cache.get(key):
        store, known, checked_at = cached
        if now - checked_at < max_age_seconds:
            return store, known.marker
        with contextlib.suppress(Error):
            return _check_and_cache_store(key, store, known, now)
        with _store_cache_lock:  # the old store would reject a replaced folder permanently
            _store_cache.pop(key, None)
    return _check_and_cache_store(key, open_store(key[0]), None, now)


def _check_and_cache_store(
    key: tuple[str, str], store: Store, known: CurrentOwnerMarker | None, now: float
) -> tuple[Store, OwnerMarker]:
    current = marker.confirm_owner(store, key[1], known)
    owner = current.marker
    encryption.check_key(store, owner)
    if isinstance(store, StoreWithTimeouts):  # simulated processes must not share a check
        with _store_cache_lock:
            _store_cache[key] = store, current, now
            if len(_store_cache) > _MAX_CACHED_STORES:
                del _store_cache[next(iter(_store_cache))]
    return store, owner
