"""Decides which worker must serve a request."""

from __future__ import annotations

import hashlib
import re
from typing import Final

from raylite.gateway.http.endpoints import API_BASE_PATH, DATABASE_URL_PATH
from raylite.gateway.http.reading import normalize_database_name_or_id

FIRST_WORKER: Final = 0

_REST_DATABASE: Final = API_BASE_PATH + DATABASE_URL_PATH.format(account="[^/]+", database="[^/]+")
_OWNED_BY_DATABASE: Final = re.compile(r"/db/([^/]+)/")
"""The routes with Hrana streams."""
_OWNED_BY_FIRST_WORKER: Final = re.compile(
    rf"/ready$|{_REST_DATABASE}/(?:import|export)$|{API_BASE_PATH}/d1-(?:uploads|exports)/"
)
"""One worker has all imports and exports, because a signed URL names no database and they share one disk."""


def owner_of(path: str, worker_count: int) -> int | None:
    """Return the worker that has the state for a URL's path, or None if the route has no state.

    The answer depends on no lookup, so that all workers always agree.
    """
    if found := _OWNED_BY_DATABASE.match(path):
        database = normalize_database_name_or_id(found[1])
        return int.from_bytes(hashlib.blake2b(database.encode(), digest_size=4).digest()) % worker_count
    return FIRST_WORKER if _OWNED_BY_FIRST_WORKER.match(path) else None
