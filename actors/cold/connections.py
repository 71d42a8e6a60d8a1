"""Caches the process's open cold storage stores, and when each was last checked to belong to this system."""

from __future__ import annotations

import contextlib
import threading
from typing import Final

from raylite.actors.cold import marker
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.object_store import DeadlineStore
from raylite.actors.cold.store import Store
from raylite.actors.platform.machine import boottime
from raylite.policies.errors import Error

MARKER_CACHE_SECONDS: Final = 5.0
"""How long a check of which system owns a store is cached, so that databases that start together check only once."""
_MAX_CACHED_STORES: Final = 16
"""The maximum number of stores in the cache. A process normally uses only one."""

_lock: Final = threading.Lock()
_checked_stores: Final[dict[tuple[str, str], tuple[Store, float]]] = {}


def connect(address: str, system_id: str, max_age_seconds: float = MARKER_CACHE_SECONDS) -> Store:
    """Return the process's shared store, after checking that it belongs to this system. Blocks.

    A successful check that is younger than `max_age_seconds` is reused.

    Raises what `marker.upgrade` raises. A failure is never cached.
    """
    key, now = (address, system_id), boottime()
    store, checked_at = _checked_stores.get(key, (None, 0.0))
    if store is not None:
        if now - checked_at < max_age_seconds:
            return store
        with contextlib.suppress(Error):
            return _check_marker(key, store, now)
        with _lock:  # a folder may have been replaced, and the old store would reject it permanently
            _checked_stores.pop(key, None)
    return _check_marker(key, open_store(address), now)


def _check_marker(key: tuple[str, str], store: Store, now: float) -> Store:
    marker.upgrade(store, key[1])
    if isinstance(store, DeadlineStore):  # simulated processes share this module, but must not share a check
        with _lock:
            _checked_stores[key] = store, now
            if len(_checked_stores) > _MAX_CACHED_STORES:
                del _checked_stores[next(iter(_checked_stores))]
    return store
