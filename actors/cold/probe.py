"""Tests a store with a temporary object, before raylite relies on it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from raylite.actors.cold import names
from raylite.actors.cold.store import Store
from raylite.protocol.errors import Error, NotAllowed, StorageFull
from raylite.runtime.platform.machine import token_hex


def check_conditional_writes(store: Store) -> None:
    """Raise `NotAllowed` if a second write of one name replaces the object.

    Two systems could then both own the store. A store that takes no writes passes, because it can still be read.
    """
    is_replaced = False
    with suppress(NotAllowed, StorageFull), _temporary_object(store) as name:
        store.put(name, b"second")
        is_replaced = store.read(name) == b"second"
    if is_replaced:
        raise NotAllowed(
            f"using the storage {store.path_or_url}, which ignores conditional writes",
            "Use a store that supports `If-None-Match: *`, and gs:// for Google Cloud Storage. "
            "`raylite cold copy` moves existing data there.",
        )


def is_same_store(writable: Store, other: Store) -> bool:
    """Return whether two stores hold the same objects. Their addresses can differ in region, endpoint or profile."""
    with _temporary_object(writable) as name:
        return other.read(name) is not None


@contextmanager
def _temporary_object(store: Store) -> Iterator[str]:
    name = f"{names.PROBES_FOLDER}/{token_hex(8)}"
    store.put(name, b"first")
    yield name
    with suppress(Error):  # a backup's bucket may deny deletion, and each store says so differently
        store.delete(name)
