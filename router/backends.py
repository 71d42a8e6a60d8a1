"""Chooses between the Ray backend and the in-process backend, and imports each on first use.

No other module of the client imports Ray or the server's code.
"""

# ruff: noqa: PLC0415 - late imports are this module's purpose

from __future__ import annotations

import sys
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from typing import Any

    from raylite.protocol.config import Config
    from raylite.runtime.ports.client import LocalBackend, RayBackend, ReplicaFileReader

_IN_PROCESS_READER_MODULE: Final = "raylite.actors.replica.in_process"


@cache
def does_program_use_ray() -> bool:
    """Return whether the program imported Ray before raylite needed it."""
    return "ray" in sys.modules


@cache
def load_ray_backend() -> RayBackend:
    """Return the object through which this process's client starts and reaches raylite's actors on Ray.

    The first call imports Ray, which is slow, so do not make it on an event loop.
    """
    does_program_use_ray()  # cache the result before the import changes it
    from raylite.actors.cluster.backend import backend

    return backend


def create_local_backend(path: Path, run: Callable[[Coroutine[Any, Any, Any], float], Any]) -> LocalBackend:
    """Return a backend that runs all of raylite's actors inside this process, without Ray.

    Args:
        path: The data directory.
        run: Runs a coroutine on the actors' event loop, given the coroutine and a timeout in seconds.
    """
    from raylite.actors.local.backend import InProcessBackend

    return InProcessBackend(path, run)


def current_ray_node_region() -> str:
    """Return the region label of this process's Ray node, or "" if there is none. Makes no request."""
    if sys.modules.get("ray") is None:
        return ""
    from raylite.actors.cluster import nodes

    return nodes.own_region_label() if nodes.is_connected() else ""


def open_local_replica(directory: Path, config: Config) -> ReplicaFileReader | None:
    """Open the SQLite file of a replica on this node, so that the client can read it without a request.

    Return None if no running replica has its files in `directory`.
    """
    if _IN_PROCESS_READER_MODULE not in sys.modules and not any(directory.parent.glob(f"{directory.name}*")):
        return None  # a client without a replica on its node never loads the SQL engine
    from raylite.actors.replica.in_process import InProcessReplica

    return InProcessReplica.find_live_replica(directory, config)


def close_files_of_stopped_replicas() -> None:
    """Close the files of stopped replicas that this client opened for in-process reads, to free disk space."""
    if _IN_PROCESS_READER_MODULE in sys.modules:
        from raylite.actors.replica.in_process import InProcessReplica

        InProcessReplica.close_stopped_replicas()
