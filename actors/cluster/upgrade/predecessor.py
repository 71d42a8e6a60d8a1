"""Inspects and drains the running system, which may be any release from 0.3.0 on.

Its actors cannot unpickle this release's classes, and those of 0.3.0 have no methods for an upgrade. They therefore run
functions that are pickled by value, refer to nothing in raylite, and return built-in types.
"""

from __future__ import annotations

import contextlib
import re
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec
import ray as _ray
from ray.exceptions import RayError, RayTaskError

from raylite.actors.cluster import (
    job_environment,
    nodes,
    previous_run,
    ray_actors,
    ray_private,
    upgrade_record,
)
from raylite.actors.cluster.upgrade_record import StartOptions, UpgradeRecord
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed, Unreachable, UnsupportedVersion
from raylite.protocol.gateways import GATEWAY_NAME_PREFIX, GatewayOptions
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX
from raylite.protocol.system import REGISTRY_ACTOR_NAME, database_of_actor
from raylite.protocol.versions import PROTOCOL, RELEASE

ray: Any = _ray  # Ray leaves parts of its API untyped

OLDEST_PROTOCOL: Final = 8
_RESTART_ADVICE: Final = "Nothing was changed. Run `raylite down`, and then `raylite up`."
_FORCED_DRAIN_SECONDS: Final = 2.0
_STOP_SECONDS: Final = 5.0
"""Time after a drain in which the primaries must be stopped. They then serve again, since the command has died."""


class _Plan(msgspec.Struct, frozen=True):
    settings: StartOptions


def protocol_of(version: str) -> int:
    """Return the protocol in a version string, or 0 for the first release."""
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
        supported = f"`raylite upgrade` takes over from releases 0.3.0 to {RELEASE}"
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


def _gateway_options(names: list[str]) -> dict[str, GatewayOptions]:
    found = _run_in(names, lambda actor: msgspec.to_builtins(vars(actor).get("_service", actor).options))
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

    def primaries(actor: Any) -> list[Any]:
        guests = getattr(actor.service, "guest_supervisor", None)
        while True:
            with contextlib.suppress(RuntimeError):  # the event loop has added or removed a guest meanwhile
                services = guests.running_guests() if guests else [actor.service]
                return [one for one in services if one.name.startswith("primary:")]

    def resume(actor: Any) -> None:
        for parts in map(vars, primaries(actor)):
            vars(parts["_startup_gate"])["_rejects_queries_until"] = 0.0
            if dispatcher := parts.get("_dispatcher") or parts.get("_query_dispatcher"):
                dispatcher.rejects_queries_until = 0.0

    def resume_later(actor: Any, seconds: float) -> list[str]:
        if hasattr(actor, "drain_expiry"):
            actor.drain_expiry.cancel()
        actor.drain_expiry = threading.Timer(seconds, resume, (actor,))
        actor.drain_expiry.start()
        return [one.name for one in primaries(actor)]

    def drain_once(seconds: float, force: bool) -> list[str]:
        calls = {}
        for process, names in _run_in(processes, resume_later, seconds=seconds + _STOP_SECONDS).items():
            handle = ray_actors.find_actor_handle(process)
            for name in names if handle is not None else ():
                calls[name] = (
                    handle.drain_queries.remote(seconds, force, **guard)
                    if name == process
                    else handle.call_guest.remote(name, "drain_queries", seconds, force, **guard)
                )
        return [name for name, result in _gather(calls, seconds + _STOP_SECONDS).items() if result is False]

    protocol = protocol_of(nodes.recorded_version())
    guard = {"protocol": protocol} if protocol > OLDEST_PROTOCOL else {}
    names = (
        one for one in ray_actors.list_actor_names("") if one.startswith(("primary:", HOST_ACTOR_NAME_PREFIX))
    )
    processes = [*_run_in(names, lambda _: None)]  # a silent process must not prolong the pause
    try:
        drain_once(limits.DRAIN_TRANSACTION_SECONDS, False)
        if busy := drain_once(_FORCED_DRAIN_SECONDS, True):
            raise Unreachable(
                f"database {database_of_actor(busy[0])!r}",
                "a script, an import or a restore is running",
                "Nothing was changed. Try again when it has finished. See `raylite queries`.",
            )
    except BaseException:
        _run_in(processes, resume)
        raise


def _run_in(actors: Iterable[str], function: Callable[..., object], **arguments: object) -> dict[str, Any]:
    """Run a function in a thread of each actor. Return the results of the actors that respond, by name."""
    handles = {name: ray_actors.find_actor_handle(name) for name in actors}
    # If this release lacks an actor's class, Ray accepts only keyword arguments for its methods.
    calls = {
        name: one.__ray_call__.remote(fn=function, **arguments)
        for name, one in handles.items()
        if one is not None
    }
    return _gather(calls, limits.ACTOR_CALL_TIMEOUT_SECONDS)


def _gather(calls: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Return the results of the calls that are answered in time. Raise an `Error` if a method has raised."""
    deadline = time.monotonic() + seconds
    found = {}
    for name, call in calls.items():
        try:
            found[name] = ray.get(call, timeout=max(0.0, deadline - time.monotonic()))
        except RayTaskError as error:
            raise ray_actors.to_raylite_error(error, name) from error
        except RayError:
            continue
    return found
