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

_RAY_UV_RUN_HOOK_ENV_VAR: Final = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
_env_upload_disabled_stack: Final[list[None]] = []


@contextmanager
def disable_uv_env_upload() -> Generator[None]:
    """Keep `ray.init` inside the block from copying the `uv run` environment. Child processes are not affected."""
    _env_upload_disabled_stack.append(None)
    try:
        yield
    finally:
        _env_upload_disabled_stack.pop()


def apply_uv_env_upload_setting() -> AbstractContextManager[None]:
    """Return a context manager in which `ray.init` does not copy the `uv run` environment to workers.

    It has an effect only inside `disable_uv_env_upload`, and only if the user has not set
    `RAY_ENABLE_UV_RUN_RUNTIME_ENV`.
    """
    if _env_upload_disabled_stack and _RAY_UV_RUN_HOOK_ENV_VAR not in os.environ:
        return ray_private.override_ray_constant(_RAY_UV_RUN_HOOK_ENV_VAR, False)
    return nullcontext()
