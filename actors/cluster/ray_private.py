"""Every use of an API that Ray does not document.

Each function imports what it needs when it is called. A Ray release that moves one of these modules therefore breaks
neither `import raylite` nor `raylite.local`. `pyproject.toml` admits only the Ray versions that were tested.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final
from uuid import UUID

from raylite.policies.errors import UnsupportedVersion
from raylite.policies.system import NAMESPACE

_NAMESPACE: Final = NAMESPACE.encode()
_SHARED_UUID: Final = UUID(int=0)


@cache
def _module(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise UnsupportedVersion(
            "the installed Ray",
            f"Ray {importlib.import_module('ray').__version__}",
            f"raylite needs Ray's module {name}",
            "Install a version of Ray that raylite's package metadata admits; `pip check` shows a conflict.",
        ) from error


# The GCS's key-value store. Any process that can start an actor can read it.


def kv_get(key: bytes) -> bytes | None:
    """Return the value of a key in raylite's namespace, or None."""
    value: bytes | None = _module("ray.experimental.internal_kv")._internal_kv_get(key, namespace=_NAMESPACE)
    return value


def kv_put(key: bytes, value: bytes) -> None:
    """Set the value of a key in raylite's namespace."""
    _module("ray.experimental.internal_kv")._internal_kv_put(key, value, overwrite=True, namespace=_NAMESPACE)


def kv_delete(key: bytes) -> None:
    """Delete a key in raylite's namespace, if the key exists."""
    _module("ray.experimental.internal_kv")._internal_kv_del(key, namespace=_NAMESPACE)


def kv_keys(prefix: bytes) -> list[bytes]:
    """Return the keys in raylite's namespace that start with `prefix`."""
    return list(_module("ray.experimental.internal_kv")._internal_kv_list(prefix, namespace=_NAMESPACE))


# The cluster's state. Ray's public API for it needs the dashboard.


def actor_record(handle: Any) -> dict[str, Any]:
    """Return Ray's record of an actor, which is empty if Ray has forgotten the actor."""
    return dict(_module("ray._private.state").actors(handle._actor_id.hex()))


def actor_records() -> list[dict[str, Any]]:
    """Return Ray's records of all actors."""
    return list(_module("ray._private.state").actors().values())


def is_known_alive(handle: Any) -> bool:
    """Return whether Ray last told this process that the actor is alive. Never blocks."""
    return bool(handle._get_local_state() == _module("ray.core.generated.gcs_pb2").ActorTableData.ALIVE)


def draining_nodes() -> dict[str, int]:
    """Return the deadline of each node that Ray drains, in milliseconds since 1970, or 0 if it has none."""
    return dict(_module("ray._private.state").state.get_draining_nodes())


def share_definition(task: Any) -> None:
    """Make Ray store a remote function once. Otherwise each `ray.remote` call adds a copy to the GCS."""
    task._uuid = _SHARED_UUID


# This process's connection


def is_ray_client() -> bool:
    """Return whether this process reaches Ray through Ray Client (`ray://`)."""
    client = sys.modules.get("ray.util.client")
    return client is not None and bool(client.ray.is_connected())


def reread_token() -> None:
    """Make Ray read its authentication mode and token from the environment again."""
    raylet = _module("ray._raylet")
    raylet.Config.initialize("")
    raylet.AuthenticationTokenLoader.instance().reset_cache()


def cluster_token() -> str:
    """Return the Ray cluster's token, or "" if it has none."""
    loader = getattr(_module("ray._raylet"), "AuthenticationTokenLoader", None)
    if loader is not None:
        return str(loader.instance().get_raw_token(ignore_auth_mode=True) or "")
    path = Path(os.environ.get("RAY_AUTH_TOKEN_PATH", Path.home() / ".ray" / "auth_token"))
    return os.environ.get("RAY_AUTH_TOKEN") or (path.read_text().strip() if path.is_file() else "")


def resolve_address(address: str) -> str:
    """Return the "host:port" that Ray connects to when it is given `address`."""
    return str(_module("ray._private.services").canonicalize_bootstrap_address(address))


@contextmanager
def constant(name: str, value: object) -> Generator[None]:
    """Override a setting that Ray read from the environment when it was imported, inside the block."""
    constants = _module("ray._private.ray_constants")
    previous = getattr(constants, name)
    setattr(constants, name, value)
    try:
        yield
    finally:
        setattr(constants, name, previous)


# Starting nodes


@contextmanager
def adjusted_commands(**adjustments: Callable[[list[str]], list[str]]) -> Generator[None]:
    """Rewrite the commands with which Ray starts processes inside the block. A keyword is Ray's process type."""
    services = _module("ray._private.services")
    start = services.start_ray_process

    def start_process(command: list[str], process_type: str, *args: object, **options: object) -> object:
        return start(adjustments.get(process_type, list)(command), process_type, *args, **options)

    services.start_ray_process = start_process
    try:
        yield
    finally:
        services.start_ray_process = start


def run_command_line() -> None:
    """Run the `ray` command in this process."""
    _module("ray.scripts.scripts").main()
