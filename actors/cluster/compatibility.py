"""Refuse clients, clusters and nodes of another raylite version.

Ray calls carry pickled objects, so every process of a cluster must run the same release. The function and the class
that are built here are also loaded by other releases. They are pickled by value, so they must not refer to any of
raylite's classes or functions.
"""

from __future__ import annotations

import importlib
import inspect
import pickle
from collections.abc import Awaitable, Callable
from functools import cache
from operator import methodcaller
from typing import Any, Final

from raylite.protocol.errors import UnsupportedVersion
from raylite.protocol.versions import PROTOCOL, RELEASE

_VERSION_STRING_TEMPLATE: Final = "raylite {} (protocol {})"
RAYLITE_VERSION_STRING: Final = _VERSION_STRING_TEMPLATE.format(RELEASE, PROTOCOL)
_FORMER_REGISTRY_METHODS: Final = (
    "add_api_token", "administer", "create_fork", "drain_status", "expand_followers_to_more_nodes",
    "get_or_create_database", "keep_gateways", "kept_gateways", "list_database_page", "list_database_page_by_id",
    "locate_host_of_actor", "locate_hosts_of_actors", "location_status", "lookup", "overview", "read_usage", "recover",
    "repair_followers", "report_primary_missing", "start_node_drain", "start_replica_in_region", "storage_endpoints",
    "token_changes", "tokens", "undo_node_drain", "wake",
)  # fmt: skip
"""What programs of releases up to 0.6.0 call. Without these names they would get an `AttributeError`, not a refusal."""


def check_cluster_version(found: str) -> None:
    """Raise `UnsupportedVersion` unless the cluster runs the same version of raylite as this process."""
    if found != RAYLITE_VERSION_STRING:
        raise UnsupportedVersion(
            "the running cluster",
            found,
            f"this process has {RAYLITE_VERSION_STRING}",
            "Nothing was changed. Install the cluster's version here, or upgrade the cluster with `raylite upgrade`.",
        )


def node_version_mismatch_error(node: str, found: str) -> UnsupportedVersion:
    """Return the error for a Ray node on which another version of raylite is installed."""
    return UnsupportedVersion(
        f"node {node[:8]}",
        found,
        f"this system needs {RAYLITE_VERSION_STRING}",
        "The node's data was left unchanged. Install the same version on every node, and restart Ray on this node.",
    )


@cache
def make_version_checked_task() -> Callable[[str, bytes], tuple[str, object]]:
    """Return a Ray task function that runs pickled work only if its node has the expected raylite version.

    The task returns the node's version and the work's result.
    """

    def run(expected: str, work: bytes) -> tuple[str, object]:
        importlib.import_module("raylite")
        try:
            versions = importlib.import_module("raylite.protocol.versions")
        except ModuleNotFoundError:
            return "raylite 0.3.0 or earlier", None
        found = _VERSION_STRING_TEMPLATE.format(versions.RELEASE, versions.PROTOCOL)
        return found, pickle.loads(work)() if found == expected else None

    return run


class _OtherReleaseRefused(UnsupportedVersion):
    """Unpickles as `raylite.UnsupportedVersion`, wherever the caller's release defines the class."""

    def __reduce__(self) -> tuple[Callable[[object], object], tuple[object]]:
        return methodcaller("UnsupportedVersion", *self.args), (_Package(),)


class _Package:
    def __reduce__(self) -> tuple[Callable[[str], object], tuple[str]]:
        return importlib.import_module, ("raylite",)


def refuse_caller() -> Exception:
    """Return the error for a call with another protocol version."""
    return _OtherReleaseRefused(
        "the running cluster",
        RAYLITE_VERSION_STRING,
        "this program has another release",
        f"Restart the program with raylite {RELEASE}.",
    )


@cache
def make_version_checking_actor_class(service: type) -> type:
    """Return an actor class that wraps the class `service` and rejects callers of other protocol versions.

    Each call must pass the keyword `protocol=PROTOCOL`. A client may have joined before an upgrade. The constructor
    takes `service`, a function that returns the error for a refused call, and the service's own arguments.

    The wrapper also spares the service's calls to itself the tracing that Ray adds to each method of an actor.
    """

    def construct(self: Any, kind: type, refusal: Callable[[], Exception], *arguments: object) -> None:
        self.service = kind(*arguments)
        self.refusal = refusal

    def describe(self: Any) -> str:
        return repr(self.service)

    def forwarding(name: str) -> Callable[..., Awaitable[object]]:
        async def forward(self: Any, *arguments: object, protocol: int = 0) -> object:
            if protocol != PROTOCOL and name != "leave":  # an actor sends `leave` to itself
                raise self.refusal()
            return await getattr(self.service, name)(*arguments)

        forward.__name__ = name
        return forward

    names = [name for name, _ in inspect.getmembers(service, inspect.iscoroutinefunction)]
    if "perform" in names:
        names += _FORMER_REGISTRY_METHODS
    methods = {name: forwarding(name) for name in names if not name.startswith("_")}
    return type(service.__name__, (), {"__init__": construct, "__repr__": describe, **methods})
