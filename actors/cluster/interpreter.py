"""The Python that runs raylite's actors and tasks. After an upgrade, it is not the one that started Ray."""

from __future__ import annotations

import importlib
import os
import shlex
from typing import Any, Final

import ray as _ray

from raylite.actors.cluster import ray_private

ray: Any = _ray  # Ray leaves parts of its API untyped

GCS_KEY: Final = b"python"
PRELOAD_GCS_KEY: Final = b"preload"
"""While an upgrade prepares: a prefix for the keys with which new workers report, and the modules to import."""
_chosen: str | None = None


def choose(python: str) -> None:
    """Use this executable, or Ray's own for "", for the tasks and the system that this process starts."""
    global _chosen  # noqa: PLW0603 - the running system must not see the choice
    _chosen = python


def current() -> str:
    """Return this process's choice, or else the system's. Blocks."""
    return (ray_private.kv_get(GCS_KEY) or b"").decode() if _chosen is None else _chosen


def store() -> None:
    """Make this process's choice the system's. Blocks."""
    if _chosen is not None:
        ray_private.kv_put(GCS_KEY, _chosen.encode())


def runtime_env() -> dict[str, Any]:
    """Return the fields of a `runtime_env` that select the executable. Blocks."""
    if not (python := current()):
        return {}
    return {
        "py_executable": shlex.quote(python),
        "env_vars": ray_private.setup_hook_variables(f"{__name__}.preload"),
    }


def preload() -> None:
    """Import what an upgrade has asked for. Ray calls this function in each new worker."""
    if request := ray_private.kv_get(PRELOAD_GCS_KEY):
        prefix, *modules = request.decode().split()
        ray_private.preload_lazy_imports()
        for module in modules:
            importlib.import_module(module)
        ray_private.kv_put(
            f"{prefix}{ray.get_runtime_context().get_node_id()}/{os.getpid()}".encode(), b"ready"
        )
