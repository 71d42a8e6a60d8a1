"""The database files that primaries have cloned on this node for the primaries of their forks."""

from __future__ import annotations

import contextlib
import os
from functools import partial
from pathlib import Path

from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.system import primary_or_replica_directory


class ForkClones:
    """Stores clones, and removes those that no primary has opened, for example because the fork failed.

    Each clone has an empty file in the folder `forks`. The node's followers therefore find the clone, even if the
    primary that made it has stopped. All methods block.
    """

    def __init__(self, data_directory: Path) -> None:
        self._data_directory = data_directory
        self._markers = data_directory / "forks"
        self._first_seen_at: dict[str, float] = {}

    def add(self, fork_id: str, position: Bookmark, file: Path) -> None:
        """Move a database file at `position` into the directory that the fork's primary would use."""
        self._markers.mkdir(exist_ok=True)
        (self._markers / fork_id).touch()
        DatabaseFileGeneration.prepopulate_with_database_file(
            self._primary_directory(fork_id), fork_id, position, partial(os.replace, file)
        )

    def remove_unused(self, now: float, seconds: float) -> None:
        """Remove the unopened clones that this method first saw at least `seconds` before `now`."""
        with contextlib.suppress(OSError):  # no database was ever forked here
            self._first_seen_at = {
                one: self._first_seen_at.get(one, now) for one in sorted(os.listdir(self._markers))
            }
        for fork_id, since in self._first_seen_at.items():
            if now - since >= seconds:
                # Only the follower that removes the marker continues. A second one would create the directory again
                # when it takes the lock. `rmdir` fails if the fork uses its folder.
                with contextlib.suppress(OSError):
                    (self._markers / fork_id).unlink()
                    directory = self._primary_directory(fork_id)
                    DatabaseFileGeneration.remove_unused_prepopulated_dir(directory)
                    directory.parent.rmdir()

    def remove_all_unopened(self) -> None:
        """Remove every complete clone that no primary has opened. The markers stay for `remove_unused`."""
        for marker in sorted(self._markers.glob("*")):
            with contextlib.suppress(FileNotFoundError):  # another follower of this node was quicker
                DatabaseFileGeneration.remove_unused_prepopulated_dir(self._primary_directory(marker.name))

    def _primary_directory(self, fork_id: str) -> Path:
        return self._data_directory / primary_or_replica_directory(fork_id, "primary")
