"""The recent restarts of actors, kept in Ray's GCS for as long as the cluster lives."""

from __future__ import annotations

import contextlib
import time
from typing import Final

import msgspec
from ray.exceptions import RayError

from raylite.actors.cluster import ray_private
from raylite.protocol.restarts import Restart, add_restart_to_history, recent_restarts
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor

_HISTORY_GCS_KEY: Final = b"restarts"
_HISTORY_DECODER: Final = msgspec.msgpack.Decoder(tuple[Restart, ...])
_history_write_executor: Final = DaemonThreadPoolExecutor(1, "raylite-restarts")
"""The thread that writes the history of actor restarts to the GCS.

There is only one, so that a process cannot overwrite its own entries. Two processes can still overwrite each other's
entries, but the log files record every restart.
"""


def read_recent_restarts() -> tuple[Restart, ...]:
    """Return the recent restarts of raylite's actors from the GCS, newest first. Blocks."""
    stored = ray_private.kv_get(_HISTORY_GCS_KEY)
    return recent_restarts(_HISTORY_DECODER.decode(stored), time.time()) if stored else ()


def add(restart: Restart) -> None:
    """Append an actor's restart to the history in the GCS, on a background thread."""
    _history_write_executor.submit(_store_restart, restart)


def _store_restart(restart: Restart) -> None:
    with contextlib.suppress(RayError):
        ray_private.kv_put(
            _HISTORY_GCS_KEY, msgspec.msgpack.encode(add_restart_to_history(read_recent_restarts(), restart))
        )
