"""The releases of Ray that raylite runs on. `pyproject.toml` permits the same ones."""

from __future__ import annotations

from typing import Final

import ray

from raylite.protocol.errors import UnsupportedVersion
from raylite.protocol.versions import RELEASE

SUPPORTED_RAY_RELEASES: Final = ("2.58", "2.59", "2.60", "2.61")
RAY_RELEASE: Final = ".".join(ray.__version__.split(".")[:2])
"""The installed release, without its patch number."""
TOKEN_MODE_VARIABLES: Final = {"RAY_AUTH_MODE": "token"} if RAY_RELEASE in ("2.58", "2.59", "2.60") else {}
"""What Ray's commands and `ray.init` need in their environment to send the token to a running node."""


def check_ray_is_supported() -> None:
    """Raise `UnsupportedVersion` unless raylite was tested with the installed release of Ray."""
    if RAY_RELEASE not in SUPPORTED_RAY_RELEASES:
        oldest, *_, newest = SUPPORTED_RAY_RELEASES
        raise UnsupportedVersion(
            "this Python environment",
            f"Ray {ray.__version__}",
            f"raylite {RELEASE} runs on Ray {oldest} to {newest}",
            f'Run `pip install "ray=={newest}.*"`, or connect by URL to raylite on another Ray cluster.',
        )
