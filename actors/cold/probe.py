"""Tests a store with a temporary object, before raylite relies on it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from raylite.actors.cold import names
from raylite.actors.cold.store import Store
from raylite.protocol.errors import Error, NotAllowed, StorageFull
from raylite.runtime.platform.machine import token_hex

_CONDITIONAL_WRITES_ADVICE: Final = (
    "Use a store that supports `If-None-Match: *`, and gs:// for Google Cloud Storage. "
    "`raylite cold copy` moves existing data there."
)


def no_conditional_writes_error(store: Store, behaviour: str) -> NotAllowed:
    """Return the error for a store that ignores or rejects conditional writes."""
    return NotAllowed(
        f"using the storage {store.path_or_url}, which {behaviour},", _CONDITIONAL_WRITES_ADVICE
    )


def check_conditional_writes(store: Store) -> None:
    """Raise `NotAllowed` if the store rejects conditional writes, or a second write replaces an object.

    Two systems could then both own the store. A store that takes no writes passes, because it can still be read.
    """
    try:
        with _temporary_object(store) as name:
            store.put(name, b"second")
            is_replaced = store.read(name) == b"second"
    except (NotAllowed, StorageFull) as error:
        if error.advice == _CONDITIONAL_WRITES_ADVICE:
            raise
        return
    if is_replaced:
        raise no_conditional_writes_error(store, "ignores conditional writes")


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
