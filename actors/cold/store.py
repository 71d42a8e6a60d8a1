"""The interface to an object store, whose named objects are each written once.

Names are paths with `/`. An object never changes, so a correction is written under another name. Every call
returns within a deadline. The methods block, so call them from a thread and never on an event loop.
"""

from __future__ import annotations

from typing import Final, Protocol

import msgspec

from raylite.protocol.errors import Corrupt
from raylite.protocol.limits import MAX_COLD_OBJECT_BYTES

PAGE_OBJECTS: Final = 1000
"""The number of objects that one request lists."""


class ObjectInfo(msgspec.Struct, frozen=True, order=True, gc=False):
    """One object in a listing.

    `size_bytes` is in bytes, and `modified_at` in seconds since 1970 by the store's clock.
    """

    name: str
    size_bytes: int
    modified_at: float


class Store(Protocol):
    """An object store.

    Every method can raise `Unreachable` (a timeout or an invalid response), `NotAllowed` (access is denied)
    and `StorageFull`. After an error from `put` or `delete`, it is unknown whether the call took effect.
    """

    @property
    def path_or_url(self) -> str:
        """The store's path or URL, for messages."""

    def put(self, name: str, data: bytes) -> bool:
        """Create an object atomically. If the name is taken, keep the existing object and return False.

        In both cases the object of that name is durable on return. No reader ever sees a partial object. A new
        object is verified with a checksum or read back. Raises `Corrupt` if a damaged one cannot be removed.
        """

    def ensure_object_durable(self, name: str) -> None:
        """Make sure that an object found by `list` is durable, because its writer may have died during `put`."""

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        """Return `size` bytes from offset `first`, or fewer at the object's end. Return None if it is missing.

        Without `size`, read to the end.
        """

    def list(self, prefix: str, after: str = "", *, one_page: bool = False) -> list[ObjectInfo]:
        """List the objects under the folder `prefix` whose names sort after `after`, in order of name.

        With `one_page`, the store may stop once it has `PAGE_OBJECTS` objects or more. `after` must not be the
        name of a folder, because SeaweedFS then skips that folder's objects.
        """

    def delete(self, name: str) -> None:
        """Delete an object, if it exists."""

    def now(self) -> float:
        """Return the time on the store's clock, which also sets `ObjectInfo.modified_at`."""


def copy_object(source: Store, target: Store, name: str) -> None:
    """Copy a listed object. One that has been deleted since the listing is no longer needed, and is skipped."""
    if (data := source.read(name)) is not None:
        target.put(name, data)


def fetch_range(store: Store, name: str, first: int, size: int) -> bytes:
    """Read exactly `size` bytes of an object. Raise `Corrupt` if the object is missing or too short."""
    data = read_range(store, name, first, size)
    if data is None:
        raise Corrupt("cold storage", name, "object is missing")
    return data


def read_range(store: Store, name: str, first: int, size: int) -> bytes | None:
    """Read exactly `size` bytes of an object, or return None if it is missing. Raise `Corrupt` if it is too short."""
    data = store.read(name, first, size)
    if data is not None and len(data) != size:
        raise Corrupt(
            "cold storage",
            name,
            f"object is truncated: read {len(data)} bytes at offset {first}, expected {size}",
        )
    return data


def fetch_object(store: Store, name: str) -> bytes:
    """Read a whole object. Raise `Corrupt` if it is missing or larger than `MAX_COLD_OBJECT_BYTES`."""
    data = store.read(name, 0, MAX_COLD_OBJECT_BYTES + 1)
    if data is None:
        raise Corrupt("cold storage", name, "object is missing")
    if len(data) > MAX_COLD_OBJECT_BYTES:
        raise Corrupt(
            "cold storage", name, f"object is larger than the maximum of {MAX_COLD_OBJECT_BYTES} bytes"
        )
    return data
