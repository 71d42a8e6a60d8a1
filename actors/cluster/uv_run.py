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

_SETTING: Final = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
_open_blocks: Final[list[None]] = []


@contextmanager
def unneeded() -> Generator[None]:
    """Keep `ray.init` inside the block from copying the `uv run` environment. Child processes are not affected."""
    _open_blocks.append(None)
    try:
        yield
    finally:
        _open_blocks.pop()


def connecting() -> AbstractContextManager[None]:
    """Return the context for `ray.init`. A user's own value of Ray's variable takes precedence."""
    if _open_blocks and _SETTING not in os.environ:
        return ray_private.constant(_SETTING, False)
    return nullcontext()
