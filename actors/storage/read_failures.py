"""Records that a node's disk fails reads, for the node's other processes and for an actor's next start.

No probe can find such a disk, because the page cache answers a read of what was just written.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from raylite.runtime.platform.machine import wall_seconds

READ_FAILURE_SECONDS: Final = 60.0
"""Time for which a disk counts as unreadable after it has failed a read of a rebuilt file."""
_FILE_NAME: Final = "read-failure"


def record_read_failure(data_directory: Path) -> None:
    """Record that the disk has just failed a read of a file that was rebuilt after an earlier failure."""
    with suppress(OSError):  # a disk that takes no writes is a fault of its own
        (data_directory / _FILE_NAME).write_text(f"{wall_seconds():.0f}\n")


def has_recent_read_failure(data_directory: Path) -> bool:
    """Return whether a failure was recorded within `READ_FAILURE_SECONDS`."""
    try:
        return abs(wall_seconds() - float((data_directory / _FILE_NAME).read_text())) < READ_FAILURE_SECONDS
    except (FileNotFoundError, ValueError):
        return False
    except OSError:
        return True
