"""Checks the format versions of stored data before a start writes anything."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from raylite.actors.cold import encryption, marker
from raylite.actors.cold.folder_store import open_existing_store
from raylite.actors.startup.data_directory import DataDirectory
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt, NotAllowed, ParameterError, Unavailable, UnsupportedVersion
from raylite.protocol.query import Failure, error_from_failure
from raylite.protocol.quorum import majority


def check_stored_format_versions(path: Path, cold: str = "") -> None:
    """Raise `UnsupportedVersion` if this release cannot read the data directory's or cold storage's format.

    Nothing is changed. Other faults are ignored here and left to startup, which can continue without cold
    storage. Each actor checks cold storage's version again when it opens the store.

    Args:
        path: The data directory. It need not exist.
        cold: The address of cold storage, or "" for the stored or default address.

    Raises:
        NotAllowed: This node's encryption key does not fit the store.
    """
    directory = DataDirectory(path)
    directory.check_format_version()
    store = None
    owner = None
    with suppress(Corrupt, NotAllowed, ParameterError, Unavailable):
        address = cold or directory.read_cold_storage_address() or str(path / "cold")
        store = open_existing_store(address, limits.ACTOR_CALL_TIMEOUT_SECONDS)
        if store is not None:
            owner = marker.find_store_owner(store)
    if store and owner:
        with suppress(Unavailable):
            encryption.check_key(store, owner)


def check_followers_support_format(answers: Iterable[object]) -> None:
    """Raise `UnsupportedVersion` if a majority of followers responded that they cannot read their stored data."""
    errors = [error_from_failure(one) for one in answers if isinstance(one, Failure)]
    refusals = [one for one in errors if isinstance(one, UnsupportedVersion)]
    if len(refusals) >= majority(limits.FOLLOWERS):
        raise refusals[0]
