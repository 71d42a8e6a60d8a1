"""Caches the process's open cold storage stores, and when each was last checked to belong to this system."""

from __future__ import annotations

import contextlib
import threading
from typing import Final

from raylite.actors.cold import marker
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.object_store import StoreWithTimeouts
from raylite.actors.cold.store import Store
from raylite.actors.platform.machine import boottime
from raylite.policies.errors import Error

STORE_OWNERSHIP_CHECK_TTL_SECONDS: Final = 5.0
"""How long a check of which system owns a store is cached, so that databases that start together check only once."""
_MAX_CACHED_STORES: Final = 16
"""The maximum number of stores in the cache. A process normally uses only one."""

_store_cache_lock: Final = threading.Lock()
_store_cache: Final[dict[tuple[str, str], tuple[Store, float]]] = {}


def connect(
    address: str, system_id: str, max_age_seconds: float = STORE_OWNERSHIP_CHECK_TTL_SECONDS
) -> Store:
    """Return this process's cached `Store` for `address`, after checking that this system owns it. Blocks.

    A successful check that is younger than `max_age_seconds` is reused. A failed check is never cached, and
    raises the error of `marker.check_owner_and_upgrade_format`.
    """
    key, now = (address, system_id), boottime()
    store, checked_at = _store_cache.get(key, (None, 0.0))
    if store is not None:
        if now - checked_at < max_age_seconds:
            return store
        with contextlib.suppress(Error):
            return _check_owner_and_cache_store(key, store, now)
        with (
            _store_cache_lock
        ):  # a folder may have been replaced, and the old store would reject it permanently
            _store_cache.pop(key, None)
    return _check_owner_and_cache_store(key, open_store(address), now)


def _check_owner_and_cache_store(key: tuple[str, str], store: Store, now: float) -> Store:
    marker.check_owner_and_upgrade_format(store, key[1])
    if isinstance(
        store, StoreWithTimeouts
    ):  # simulated processes share this module, but must not share a check
        with _store_cache_lock:
            _store_cache[key] = store, now
            if len(_store_cache) > _MAX_CACHED_STORES:
                del _store_cache[next(iter(_store_cache))]
    return store
