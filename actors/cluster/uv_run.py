"""Keeps Ray from copying a `uv run` environment to workers that do not need it.

Under `uv run`, `ray.init` uploads the working directory, fails if that exceeds 512 MiB, and starts workers through uv.
raylite's commands run no user code in workers, and a node that runs this process's Python already has its packages.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

from raylite.actors.cluster import ray_private

_UV_RUN_RUNTIME_ENV_FLAG_NAME: Final = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
_active_skip_env_copy_contexts: Final[list[None]] = []


@contextmanager
def skip_environment_copy() -> Generator[None]:
    """Keep `ray.init` inside the block from copying the `uv run` environment. Child processes are not affected."""
    _active_skip_env_copy_contexts.append(None)
    try:
        yield
    finally:
        _active_skip_env_copy_contexts.pop()


def ray_init_context() -> AbstractContextManager[None]:
    """Return a context manager in which `ray.init` does not copy the `uv run` environment to workers.

    It has an effect only inside `skip_environment_copy`, and only if the user has not set
    `RAY_ENABLE_UV_RUN_RUNTIME_ENV`.
    """
    if _active_skip_env_copy_contexts and _UV_RUN_RUNTIME_ENV_FLAG_NAME not in os.environ:
        return ray_private.override_ray_constant(_UV_RUN_RUNTIME_ENV_FLAG_NAME, False)
    return nullcontext()
