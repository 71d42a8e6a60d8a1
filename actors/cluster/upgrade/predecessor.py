"""Inspects and drains the running system, which may be any release from 0.5.0 on."""

from __future__ import annotations

import contextlib
import re
from typing import Any, Final

import msgspec
import ray as _ray
from ray.exceptions import RayError

from raylite.actors.cluster import (
    job_environment,
    nodes,
    previous_run,
    ray_actors,
    ray_private,
    upgrade_record,
)
from raylite.actors.cluster.upgrade.old_actors import OLDEST_PROTOCOL, OldActors
from raylite.actors.cluster.upgrade_record import StartOptions, UpgradeRecord
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed, Unreachable, UnsupportedVersion
from raylite.protocol.gateways import GATEWAY_NAME_PREFIX, GatewayOptions
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX
from raylite.protocol.system import REGISTRY_ACTOR_NAME, database_of_actor
from raylite.protocol.versions import PROTOCOL, RELEASE

ray: Any = _ray  # Ray leaves parts of its API untyped

_RESTART_ADVICE: Final = "Nothing was changed. Run `raylite down`, and then `raylite up`."
_FORCED_DRAIN_SECONDS: Final = 2.0


class _Plan(msgspec.Struct, frozen=True):
    settings: StartOptions


def protocol_of(version: str) -> int:
    """Return the protocol in a version string, or 0 if it has none."""
    found = re.search(r"\(protocol (\d+)\)", version)
    return int(found[1]) if found else 0


def describe() -> UpgradeRecord:
    """Return the running system, together with what an interrupted upgrade has stopped already."""
    ray_private.hide_errors_of_unknown_actor_classes()
    earlier = upgrade_record.load()
    if not (plan := nodes.encoded_registry_start_args()) or nodes.has_system_stopped():
        if earlier is None:
            raise Unreachable("the Ray cluster", "raylite is not running", "Start it with `raylite up`.")
        return earlier
    version = nodes.recorded_version()
    if not OLDEST_PROTOCOL <= protocol_of(version) <= PROTOCOL:
        supported = f"`raylite upgrade` takes over from releases 0.5.0 to {RELEASE}"
        raise UnsupportedVersion("the running cluster", version, supported, _RESTART_ADVICE)
    if fields := job_environment.describe_stored_runtime_env():
        raise NotAllowed(
            f"upgrading actors that have a job's runtime_env ({', '.join(fields)})", _RESTART_ADVICE
        )
    ours = previous_run.actor_names()
    actors = {name: node for node, names in nodes.actors_by_node().items() for name in names if name in ours}
    found = UpgradeRecord(
        version,
        msgspec.msgpack.decode(plan, type=_Plan).settings,
        nodes.recorded_storage_nodes(),
        actors,
        _gateway_options([name for name in actors if name.startswith(GATEWAY_NAME_PREFIX)]),
        nodes.load_routing_policy(),
    )
    if earlier is None:
        return found
    return msgspec.structs.replace(
        earlier,
        storage_nodes=found.storage_nodes,
        nodes_by_actor=earlier.nodes_by_actor | actors,
        gateways=earlier.gateways | found.gateways,
    )


def _actors() -> OldActors:
    return OldActors(protocol_of(nodes.recorded_version()))


def _gateway_options(names: list[str]) -> dict[str, GatewayOptions]:
    found = _actors().gateway_options(names)
    if silent := sorted({*names} - found.keys()):
        raise Unreachable(silent[0], "the gateway does not respond", "Nothing was changed. Try again.")
    return msgspec.convert(found, dict[str, GatewayOptions])


def store_usage() -> None:
    """Have the registry store the usage that the actors have counted, if it responds."""
    if (registry := ray_actors.find_actor_handle(REGISTRY_ACTOR_NAME)) is not None:
        with contextlib.suppress(RayError):
            stored = registry.collect_usage.remote(protocol=protocol_of(nodes.recorded_version()))
            ray.get(stored, timeout=limits.ACTOR_CALL_TIMEOUT_SECONDS)


def drain() -> None:
    """Have all primaries turn new queries away, which clients retry, and wait for queries and transactions.

    Raises:
        Unreachable: A script, an import or a restore is running. The primaries then serve again.
    """
    actors = _actors()
    names = (
        one for one in ray_actors.list_actor_names("") if one.startswith(("primary:", HOST_ACTOR_NAME_PREFIX))
    )
    processes = actors.responding(names)  # a silent process must not prolong the pause
    try:
        actors.drain(processes, limits.DRAIN_TRANSACTION_SECONDS, force=False)
        if busy := actors.drain(processes, _FORCED_DRAIN_SECONDS, force=True):
            raise Unreachable(
                f"database {database_of_actor(busy[0])!r}",
                "a script, an import or a restore is running",
                "Nothing was changed. Try again when it has finished. See `raylite queries`.",
            )
    except BaseException:
        actors.resume(processes)
        raise
