"""The machines of the Ray cluster: which there are, what lies on their disks, and this process' part in the cluster.

Also what Ray remembers for a system, and how a process starts or joins a cluster.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from typing import Any, TypeVar

import cloudpickle
import msgspec
import ray as _ray
from ray.exceptions import RayError, RayTaskError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raylite.actors.cluster import (
    compatibility,
    drain_requests,
    processes,
    ray_node,
    ray_private,
)
from raylite.actors.platform.paths import node_directory
from raylite.actors.ports.cluster import Whereabouts
from raylite.actors.startup.data_directory import DataDirectory, Holding
from raylite.policies import limits
from raylite.policies.errors import Corrupt, Error, Unreachable, UnsupportedVersion
from raylite.policies.placement.node_report import NodeReport, describe_nodes
from raylite.policies.quorum import Members
from raylite.policies.system import (
    NAMESPACE,
    NO_REGION,
    STORAGE_LABEL,
    Node,
    NodeGoal,
    RegistryPlan,
    Site,
    SystemRecord,
)

ray: Any = _ray  # Ray leaves parts of its API untyped
REGION_LABEL = "ray.io/availability-region"
ZONE_LABEL = "ray.io/availability-zone"
NODE_LABEL = "ray.io/node-id"
MARKET_LABEL = "ray.io/market-type"
ACCELERATOR_LABEL = "ray.io/accelerator-type"
_HEAD_RESOURCE = "node:__internal_head__"
_ACCELERATORS = ("GPU", "TPU", "neuron_cores", "HPU", "NPU")
_PLAN_DECODER = msgspec.msgpack.Decoder(RegistryPlan)
"""Built at import, because msgspec can crash if two threads decode a type for the first time at once."""
_plan_lock = threading.Lock()
"""Keeps the registry's threads from undoing each other's changes of the plan."""
_PLAN = b"registry-plan"
_POLICY = b"routing-policy"
_VERSION = b"version"
_INCOMPATIBLE = b"incompatible-node:"

T = TypeVar("T")


def live_nodes() -> list[Node]:
    """Return the nodes that Ray regards as alive."""
    alive: list[dict[str, Any]] = [one for one in ray.nodes() if one["Alive"]]
    draining = {*ray_private.draining_nodes(), *drain_requests.requested()}
    workers = frozenset(one["NodeID"] for one in alive if _HEAD_RESOURCE not in one.get("Resources", {}))
    return [node_from(one, draining, _autoscaled(workers)) for one in alive]


@lru_cache(maxsize=1)
def _autoscaled(workers: frozenset[str]) -> frozenset[str]:
    """Return those of the workers that the autoscaler or KubeRay started. Such nodes have a node type."""
    types = ray_private.node_types() if workers else {}
    return frozenset(node for node in workers if types.get(node))


def node_from(
    record: dict[str, Any], draining: Collection[str] = (), autoscaled: Collection[str] = ()
) -> Node:
    """Convert an item of `ray.nodes()`. A storage label with any value but `true` excludes the node."""
    labels: dict[str, str] = record.get("Labels", {})
    resources: dict[str, float] = record.get("Resources", {})
    node, storage = record["NodeID"], labels.get(STORAGE_LABEL)
    return Node(
        node,
        labels.get(REGION_LABEL) or NO_REGION,
        labels.get(ZONE_LABEL, ""),
        address=record.get("NodeManagerAddress", ""),
        storage=None if storage is None else storage.lower() == "true",
        head=_HEAD_RESOURCE in resources,
        spot=labels.get(MARKET_LABEL, "").lower() in ("spot", "preemptible"),
        gpu=ACCELERATOR_LABEL in labels or any(resources.get(name) for name in _ACCELERATORS),
        autoscaled=node in autoscaled,
        draining=node in draining,
        cpus=int(resources.get("CPU", 0)),
    )


def own_node() -> str:
    """The id of this process' node."""
    return str(ray.get_runtime_context().get_node_id())


# Their disks


def holdings(
    nodes: Sequence[Node],
    data_dir: str,
    failed: dict[str, str] | None = None,
    *,
    fatal: tuple[type[Error], ...] = (),
) -> dict[str, Holding]:
    """What each node's disk has, by the node's id; see `on_nodes` for those that are missing."""
    return on_nodes(nodes, partial(_holding, data_dir), failed, fatal=fatal)


def keep(
    nodes: Sequence[Node],
    data_dir: str,
    record: SystemRecord,
    members: Members | None,
    next_follower: int,
    failed: dict[str, str],
) -> int:
    """Gives each of these nodes a copy of the record, durably; returns how many have one now.

    failed: see `on_nodes`.
    """
    return len(on_nodes(nodes, partial(_keep, data_dir, record, members, next_follower), failed))


def keep_through(
    followers: Sequence[Any], data_dir: str, record: SystemRecord, members: Members | None, next_follower: int
) -> None:
    """As `keep`, but in these follower actors, because Ray runs no task on a draining node. Ignores failures."""

    def store(_follower: object) -> bool:
        return _keep(data_dir, record, members, next_follower)

    if calls := [follower.__ray_call__.remote(store) for follower in followers]:
        for call in ray.wait(calls, num_returns=len(calls), timeout=limits.REGISTRY_SECONDS)[0]:
            with suppress(RayError):
                ray.get(call)


def set_aside(nodes: Sequence[Node], data_dir: str, system_id: str) -> None:
    """Moves away what each of these nodes has of that system; raises `Unreachable` if one does not answer in time."""
    done = on_nodes(nodes, partial(_set_aside, data_dir, system_id))
    if len(done) < len(nodes):
        raise Unreachable(
            "the Ray cluster",
            f"only {len(done)} of {len(nodes)} nodes confirmed that they moved "
            f"the previous raylite system's files aside",
            "Check the nodes with `ray status`, then run the same command again.",
        )


def _set_aside(data_dir: str, system_id: str) -> bool:
    DataDirectory(node_directory(data_dir)).set_aside(system_id)
    return True


def _holding(data_dir: str) -> Holding:
    return DataDirectory(node_directory(data_dir)).holding()


def _keep(data_dir: str, record: SystemRecord, members: Members | None, next_follower: int) -> bool:
    DataDirectory(node_directory(data_dir)).keep(record, members, next_follower)
    return True


def on_nodes(
    nodes: Sequence[Node],
    work: Callable[[], T],
    failed: dict[str, str] | None = None,
    *,
    fatal: tuple[type[Error], ...] = (),
) -> dict[str, T]:
    """What `work` returns on each of these nodes.

    Nodes that do not answer in time are missing, and those where it fails: `failed` gets why, and without that the
    `Error` is raised. Errors of the `fatal` classes are always raised. A node with another version of raylite
    fails with `UnsupportedVersion`, and does not run `work`. Blocks: not for an event loop.
    """
    if not nodes:
        return {}
    carry = _task(compatibility.checked_task())
    there = {
        carry.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node.id, soft=False)).remote(
            compatibility.VERSION, cloudpickle.dumps(work)
        ): node
        for node in nodes
    }
    done, late = ray.wait(list(there), num_returns=len(there), timeout=limits.NODE_SECONDS)
    for call in late:
        ray.cancel(call, force=True)
    found: dict[str, T] = {}
    for call in done:
        node = there[call].id
        try:
            version, result = ray.get(call)
            _check_node(node, version)
            found[node] = result
        except (RayTaskError, UnsupportedVersion) as error:
            cause = _cause(error, node) if isinstance(error, RayTaskError) else error
            if failed is not None and not isinstance(cause, fatal):
                failed[node] = _problem(cause)
                continue
            if isinstance(cause, Error):
                raise cause from None
            advice = "Check the data directory on that node, then try again."
            raise Unreachable(f"node {node[:8]}", _problem(cause), advice) from None
        except RayError:  # the node is gone
            continue
    return found


def _problem(cause: object) -> str:
    """Describe why a node's data directory cannot be used. Advice that is specific to the error is kept."""
    if isinstance(cause, UnsupportedVersion):
        return str(cause)
    if isinstance(cause, Corrupt) and cause.advice != Corrupt.advice:
        return f"{cause.summary}. {cause.advice.removesuffix('.')}"
    return cause.summary if isinstance(cause, Error) else f"cannot use the data directory: {cause}"


def _cause(error: RayTaskError, node: str) -> object:
    """Return what a task raised. A version error names a path, which all nodes share, so it gets the node's id."""
    cause: object = error.cause
    if isinstance(cause, UnsupportedVersion):
        return UnsupportedVersion(
            f"{cause.what} on node {node[:8]}", cause.found, cause.supported, cause.advice
        )
    return cause


def _task(function: Callable[..., object], **options: Any) -> Any:
    """A Ray task of this function. Ray takes each for another one, and remembers it as long as the system lives."""
    made = ray.remote(num_cpus=0, max_retries=0, **options)(function)
    ray_private.share_definition(made)
    return made


def _call(_work: object) -> None:
    """Refuse a start by raylite 0.1.0, which calls this function by name to read and write a node's disk."""
    raise compatibility.refusal_of_unversioned()


def run_in_new_worker() -> bool:
    """Runs a task on this node in a worker that ends with it; whether that was started for it. Blocks."""
    here = NodeAffinitySchedulingStrategy(own_node(), soft=False)
    task = _task(_own_pid, max_calls=1, scheduling_strategy=here)
    earlier = processes.ids()
    return ray.get(task.remote(), timeout=limits.NODE_SECONDS) not in earlier


def _own_pid() -> int:
    return os.getpid()


class _Turn:
    """An actor of which nothing is wanted but its name: one process at a time has it, and it ends with that process."""


@contextmanager
def only_one(name: str, seconds: float) -> Generator[None]:
    """While this lasts no other process of the cluster has the turn of this name; `Unreachable` if it does not come."""
    deadline = time.monotonic() + seconds
    beside_caller = NodeAffinitySchedulingStrategy(own_node(), soft=True)
    while True:
        try:
            named = ray.remote(num_cpus=0)(_Turn).options(
                name=name, namespace=NAMESPACE, lifetime="non_detached", scheduling_strategy=beside_caller
            )
            turn = named.remote()
            break
        except ValueError:  # another process has it
            if time.monotonic() >= deadline:
                raise Unreachable(
                    name,
                    f"timed out after {seconds:g} s waiting for another process that is doing the same",
                    "Wait for that process to finish, or stop it, then try again.",
                ) from None
            time.sleep(limits.RETRY_SECONDS)  # Ray tells nobody when a name is free again
    try:
        yield
    finally:
        ray.kill(turn)


# What Ray keeps


def remember(plan: RegistryPlan) -> None:
    """Keeps the plan where Ray keeps its actors' names: whoever can start an actor can read it."""
    ray_private.kv_put(_VERSION, compatibility.VERSION.encode())
    ray_private.kv_put(_PLAN, msgspec.msgpack.encode(plan))


def remember_members(members: Members) -> None:
    """Changes them in the plan; what nodes have on disk is the first members."""
    _change_plan(members=members)


def remember_sites(sites: Sequence[Site], goal: NodeGoal) -> None:
    """Change the sites and the goal in the plan."""
    _change_plan(sites=tuple(sites), goal=goal)


def _change_plan(**changes: object) -> None:
    with _plan_lock:
        plan = recall()
        assert plan is not None, "a registry is started with a plan"
        remember(msgspec.structs.replace(plan, **changes))


def recall() -> RegistryPlan | None:
    """The plan that was kept last in this cluster. Raises `UnsupportedVersion` if another version kept it."""
    found = ray_private.kv_get(_PLAN)
    if not found:
        return None
    version = ray_private.kv_get(_VERSION)
    compatibility.check_cluster(version.decode() if version else compatibility.UNVERSIONED)
    return _PLAN_DECODER.decode(found)


def incompatible_nodes() -> list[str]:
    """Return the ids of the nodes that had another version of raylite when they were last asked."""
    keys = ray_private.kv_keys(_INCOMPATIBLE)
    return sorted(key.removeprefix(_INCOMPATIBLE).decode() for key in keys)


def _check_node(node: str, version: str) -> None:
    """Record whether a node is compatible, and raise `UnsupportedVersion` if it is not."""
    key = _INCOMPATIBLE + node.encode()
    if version != compatibility.VERSION:
        ray_private.kv_put(key, version.encode())
        raise compatibility.node_mismatch(node, version)
    ray_private.kv_delete(key)


def keep_policy(policy: bytes) -> None:
    """Keeps a pickled routing policy for as long as the cluster lives."""
    ray_private.kv_put(_POLICY, policy)


def kept_policy() -> bytes:
    """The routing policy that was kept last, b"" for none."""
    found = ray_private.kv_get(_POLICY)
    return found or b""


def whereabouts(handle: Any) -> Whereabouts:
    """Return Ray's record of this very actor. A dead actor counts as starting, because its restart is due."""
    record = ray_private.actor_record(handle)
    node, is_running = str(record.get("Address", {}).get("NodeID", "")), record.get("State") == "ALIVE"
    return Whereabouts("" if set(node) == {"f"} else node, not is_running, record["Pid"] if is_running else 0)


def node_of(handle: Any) -> str:
    """The id of the node where this very actor is, or was last; "" if it never was anywhere."""
    return whereabouts(handle).node


class Home(msgspec.Struct, frozen=True):
    """Where an actor's process is: the machine's name, and since when it runs, seconds since 1970."""

    node: str
    since: float


def homes() -> dict[str, Home]:
    """Of all actors that live, by name."""
    machines = {one["NodeID"]: str(one["NodeManagerHostname"]) for one in ray.nodes()}
    alive = [one for one in ray_private.actor_records() if one["State"] == "ALIVE"]
    return {
        one["Name"]: Home(machines.get(one["Address"]["NodeID"], ""), one["StartTime"] / 1000)
        for one in alive
    }


def actors_by_node() -> dict[str, list[str]]:
    """Return the names of raylite's running actors, by node id."""
    named: list[dict[str, str]] = ray.util.list_named_actors(all_namespaces=True)
    ours = {one["name"] for one in named if one["namespace"] == NAMESPACE}
    found: dict[str, list[str]] = {}
    for one in ray_private.actor_records():
        if one["State"] == "ALIVE" and one["Name"] in ours and one["IsDetached"]:
            found.setdefault(one["Address"]["NodeID"], []).append(one["Name"])
    return found


def report() -> NodeReport:
    """Return the report of the Ray cluster that this process is connected to. Needs no raylite actor, and blocks."""
    plan = recall()
    if plan is None:
        return NodeReport()
    storage = {site.node for site in plan.sites}
    return describe_nodes(
        live_nodes(), storage, actors_by_node(), plan.goal, can_grow=not plan.settings.virtual
    )


def connect(address: str, options: dict[str, Any]) -> None:
    """Starts a Ray node here ("local") or joins the one at `address`; raises what Ray raises."""
    ray.init(address=address, namespace=NAMESPACE, log_to_driver=False, configure_logging=False, **options)


def is_connected() -> bool:
    """Return whether this process is a driver or worker of a Ray cluster. A Ray Client is neither."""
    return bool(ray.is_initialized()) and not ray_private.is_ray_client()


def cluster_name() -> str:
    """Ray's name for the cluster that this process is connected to; no two have the same. "" for none."""
    return str(ray.get_runtime_context().get_session_name()) if is_connected() else ""


def disconnect() -> None:
    """Leaves Ray; a node that was started here ends with it."""
    ray.shutdown()


def address() -> str:
    """Where others can join the cluster that this process is connected to; "" for none."""
    if not is_connected():  # asked for its context, Ray would start a cluster by itself
        return ""
    return ray_node.joinable(str(ray.get_runtime_context().gcs_address))


def own_region_label() -> str:
    """The region label of this process' node, "" if it has none."""
    labels: dict[str, str] = ray.get_runtime_context().get_node_labels()
    return labels.get(REGION_LABEL, "")
