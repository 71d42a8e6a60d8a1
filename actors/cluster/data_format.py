"""The check of format versions that comes before a start writes anything."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from raylite.actors.cluster.founding import DataDirectory
from raylite.actors.cold import marker
from raylite.actors.cold.folder import open_existing
from raylite.policies import limits
from raylite.policies.errors import Corrupt, NotAllowed, ParameterError, Unavailable


def check(path: Path, cold: str = "") -> None:
    """Raise `UnsupportedVersion` if a data directory or its cold storage has an unknown format. Change nothing.

    Other faults are left to the start itself, which can go on without cold storage. Each actor checks the store's
    version again when it opens the store.

    Args:
        path: The data directory. It need not exist.
        cold: The cold storage that the start was given, if any.
    """
    directory = DataDirectory(path)
    directory.check_format()
    with suppress(Corrupt, NotAllowed, ParameterError, Unavailable):
        address = cold or directory.cold() or str(path / "cold")
        store = open_existing(address, limits.CALL_SECONDS)
        if store is not None:
            marker.owner(store)
