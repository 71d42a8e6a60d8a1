"""Lists Ray's nodes, runs tasks on their disks, keeps raylite's state in the GCS, and connects this process to Ray."""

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
    driver,
    interpreter,
    node_probe,
    processes,
    ray_node,
    ray_private,
    ray_version,
    upgrade_record,
)
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents, StoredOptions
from raylite.policies.placement.node_report import NodeReport, build_node_report, cold_storage_hints
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt, Error, Unreachable, UnsupportedVersion
from raylite.protocol.quorum import Members
from raylite.protocol.system import (
    RAY_NAMESPACE,
    REGION_LABEL,
    REGION_OF_UNLABELLED_NODES,
    STORAGE_NODE_LABEL,
    FollowerLocation,
    FollowerNodeCountTarget,
    Node,
    RegistryStartArguments,
    SystemRecord,
    parse_follower_number,
)
from raylite.runtime.platform.paths import node_data_directory
from raylite.runtime.ports.cluster import ActorProcessState

ray_version.check_ray_is_supported()  # everything that uses Ray imports this module first

ray: Any = _ray  # Ray leaves parts of its API untyped
ZONE_LABEL = "ray.io/availability-zone"
NODE_ID_LABEL = "ray.io/node-id"
MARKET_TYPE_LABEL = "ray.io/market-type"
ACCELERATOR_LABEL = "ray.io/accelerator-type"
_HEAD_NODE_RESOURCE_NAME = "node:__internal_head__"
_ACCELERATOR_RESOURCES = ("GPU", "TPU", "neuron_cores", "HPU", "NPU")
_REGISTRY_START_ARGS_DECODER = msgspec.msgpack.Decoder(RegistryStartArguments)
"""Decodes the registry actor's start arguments, which are stored in the GCS.

It is built at import, because msgspec can crash if two threads first decode a type at once.
"""
_registry_start_args_lock = threading.Lock()
"""Serializes updates of the registry's start arguments in the GCS, so that its threads lose no update."""
_REGISTRY_START_ARGS_GCS_KEY = b"registry-plan"
_ROUTING_POLICY_GCS_KEY = b"routing-policy"
_RAYLITE_VERSION_GCS_KEY = b"version"
_VERSION_MISMATCH_GCS_KEY_PREFIX = b"incompatible-node:"

ResultT = TypeVar("ResultT")


class _RecordedSite(msgspec.Struct, frozen=True):
    node: str


class _RecordedSites(msgspec.Struct, frozen=True):
    """The part of the registry's start arguments that all releases share."""

    sites: tuple[_RecordedSite, ...]


_RECORDED_SITES_DECODER = msgspec.msgpack.Decoder(_RecordedSites)


def live_nodes() -> list[Node]:
    """Return the nodes that Ray regards as alive."""
    alive: list[dict[str, Any]] = [one for one in ray.nodes() if one["Alive"]]
    draining = {*ray_private.draining_nodes(), *drain_requests.nodes_with_drain_request()}
    workers = frozenset(
        one["NodeID"] for one in alive if _HEAD_NODE_RESOURCE_NAME not in one.get("Resources", {})
    )
    return [node_from_ray_record(one, draining, _autoscaled_nodes(workers)) for one in alive]


@lru_cache(maxsize=1)
def _autoscaled_nodes(workers: frozenset[str]) -> frozenset[str]:
    """Return the worker nodes that Ray's autoscaler or KubeRay started. Such nodes have a node type."""
    types = ray_private.autoscaler_node_types() if workers else {}
    return frozenset(node for node in workers if types.get(node))


def node_from_ray_record(
    record: dict[str, Any], draining: Collection[str] = (), autoscaled: Collection[str] = ()
) -> Node:
    """Convert an item of `ray.nodes()` to a `Node`.

    A node whose storage label has any value but `true` is marked as excluded from storing data.
    """
    labels: dict[str, str] = record.get("Labels", {})
    resources: dict[str, float] = record.get("Resources", {})
    node = record["NodeID"]
    storage = labels.get(STORAGE_NODE_LABEL)
    return Node(
        node,
        labels.get(REGION_LABEL) or REGION_OF_UNLABELLED_NODES,
        labels.get(ZONE_LABEL, ""),
        address=record.get("NodeManagerAddress", ""),
        storage_opt_in_label=None if storage is None else storage.lower() == "true",
        head=_HEAD_NODE_RESOURCE_NAME in resources,
        spot=labels.get(MARKET_TYPE_LABEL, "").lower() in ("spot", "preemptible"),
        gpu=ACCELERATOR_LABEL in labels or any(resources.get(name) for name in _ACCELERATOR_RESOURCES),
        autoscaled=node in autoscaled,
        draining=node in draining,
        cpus=int(resources.get("CPU", 0)),
    )


def own_node_address() -> str:
    """Return the IP address of this process's node."""
    return str(ray.util.get_node_ip_address())


def own_node_id() -> str:
    """Return the id of this process's node."""
    return str(ray.get_runtime_context().get_node_id())


def own_object_store_bytes() -> int:
    """Return the size of the object store of this process's node."""
    own = next(one for one in ray.nodes() if one["NodeID"] == own_node_id())
    return int(own["Resources"]["object_store_memory"])


def metrics_addresses() -> list[str]:
    """Return the "host:port" at which each live node exports metrics."""
    return [f"{one['NodeManagerAddress']}:{one['MetricsExportPort']}" for one in ray.nodes() if one["Alive"]]


# The nodes' disks


def scan_data_directories(
    nodes: Sequence[Node],
    data_dir: str,
    failed: dict[str, str] | None = None,
    *,
    fatal: tuple[type[Error], ...] = (),
    seconds: float = limits.NODE_DISK_SCAN_TIMEOUT_SECONDS,
) -> dict[str, DirectoryContents]:
    """Return the contents of each node's data directory, by node id.

    Nodes that do not respond in time are omitted. See `run_on_nodes` for other failures.
    """
    return run_on_nodes(
        nodes, partial(_read_local_data_directory, data_dir), failed, fatal=fatal, seconds=seconds
    )


def store_system_metadata(
    nodes: Sequence[Node],
    data_dir: str,
    record: SystemRecord,
    members: Members | None,
    next_follower: int,
    failed: dict[str, str],
    options: StoredOptions,
) -> int:
    """Write the system's metadata durably to each node's data directory. Return the number of nodes that succeeded.

    The reasons for failures are added to `failed`, by node id.
    """
    store = partial(_store_system_metadata_locally, data_dir, record, members, next_follower, options)
    return len(run_on_nodes(nodes, store, failed))


def store_system_metadata_via_followers(
    followers: Sequence[Any], data_dir: str, record: SystemRecord, members: Members | None, next_follower: int
) -> None:
    """Have these follower actors write the raylite system's metadata to their nodes' data directories.

    This reaches draining nodes, on which Ray runs no tasks. Failures are ignored.
    """

    def store(_follower: object) -> bool:
        return _store_system_metadata_locally(data_dir, record, members, next_follower, StoredOptions())

    if calls := [follower.__ray_call__.remote(store) for follower in followers]:
        for call in ray.wait(calls, num_returns=len(calls), timeout=limits.LIVENESS_CHECK_TIMEOUT_SECONDS)[0]:
            with suppress(RayError):
                ray.get(call)


def move_raylite_data_to_subfolder(nodes: Sequence[Node], data_dir: str, system_id: str) -> None:
    """Move a raylite system's files into a new subdirectory of the data directory, on each of these nodes.

    Raise `Unreachable` if a node does not respond in time.
    """
    done = run_on_nodes(nodes, partial(_move_local_data_to_subfolder, data_dir, system_id))
    if len(done) < len(nodes):
        raise Unreachable(
            "the Ray cluster",
            f"only {len(done)} of {len(nodes)} nodes confirmed that they moved "
            f"the previous raylite system's files aside",
            "Check the nodes with `ray status`, then run the same command again.",
        )


def _move_local_data_to_subfolder(data_dir: str, system_id: str) -> bool:
    DataDirectory(node_data_directory(data_dir)).move_discarded_system_files_aside(system_id)
    return True


def _read_local_data_directory(data_dir: str) -> DirectoryContents:
    return DataDirectory(node_data_directory(data_dir)).read_contents()


def _store_system_metadata_locally(
    data_dir: str, record: SystemRecord, members: Members | None, next_follower: int, options: StoredOptions
) -> bool:
    directory = DataDirectory(node_data_directory(data_dir))
    directory.store_system_identity_and_followers(record, members, next_follower)
    directory.store_options(options)
    return True


def run_on_nodes(
    nodes: Sequence[Node],
    work: Callable[[], ResultT],
    failed: dict[str, str] | None = None,
    *,
    fatal: tuple[type[Error], ...] = (),
    seconds: float = limits.NODE_DISK_SCAN_TIMEOUT_SECONDS,
) -> dict[str, ResultT]:
    """Run `work` in a Ray task on each node, and return the results by node id. Blocks.

    The result omits the nodes that do not respond in time. If `work` fails on a node, the reason is added to `failed`,
    or the `Error` is raised if `failed` is None. Errors of the `fatal` classes are always raised. A node with another
    version of raylite fails with `UnsupportedVersion`, and does not run `work`.
    """
    if not nodes:
        return {}
    task = _make_remote_task(compatibility.make_version_checked_task())
    environment = interpreter.runtime_env()
    calls = {
        task.options(
            scheduling_strategy=NodeAffinitySchedulingStrategy(node.id, soft=False), runtime_env=environment
        ).remote(compatibility.RAYLITE_VERSION_STRING, cloudpickle.dumps(work)): node
        for node in nodes
    }
    done, late = ray.wait(list(calls), num_returns=len(calls), timeout=seconds)
    for call in late:
        ray.cancel(call, force=True)
    found: dict[str, ResultT] = {}
    for call in done:
        node = calls[call].id
        try:
            version, result = ray.get(call)
            _check_node_version(node, version)
            found[node] = result
        except (RayTaskError, UnsupportedVersion) as error:
            cause = _task_error_cause(error, node) if isinstance(error, RayTaskError) else error
            if failed is not None and not isinstance(cause, fatal):
                failed[node] = _describe_disk_problem(cause)
                continue
            if isinstance(cause, Error):
                raise cause from None
            advice = "Check the data directory on that node, then try again."
            raise Unreachable(f"node {node[:8]}", _describe_disk_problem(cause), advice) from None
        except RayError:  # the node is gone
            continue
    return found


def run_on_head(function: Callable[[], ResultT], run_seconds: float = 0.0) -> ResultT | None:
    """Run a function that is pickled by value in a task on the head node. Return None if that fails. Blocks.

    The function may take `run_seconds`, besides the time that Ray needs to start a worker for it.
    """

    # The GCS keeps a task's first definition, with the values that it has captured, so `function` is an argument.
    def call(work: Callable[[], object]) -> object:
        return work()

    for node in (one for one in live_nodes() if one.head):
        task = _make_remote_task(
            call, scheduling_strategy=NodeAffinitySchedulingStrategy(node.id, soft=False)
        )
        with suppress(RayError):
            seconds = limits.NODE_DISK_SCAN_TIMEOUT_SECONDS + run_seconds
            result: ResultT = ray.get(task.remote(function), timeout=seconds)
            return result
    return None


def _describe_disk_problem(cause: object) -> str:
    """Return a message that says why a node's data directory cannot be used, given the exception `cause`.

    It includes the error's advice only for a version mismatch, or for a `Corrupt` with custom advice.
    """
    if isinstance(cause, UnsupportedVersion):
        return str(cause)
    if isinstance(cause, Corrupt) and cause.advice != Corrupt.advice:
        return f"{cause.summary}. {cause.advice.removesuffix('.')}"
    return cause.summary if isinstance(cause, Error) else f"cannot use the data directory: {cause}"


def _task_error_cause(error: RayTaskError, node: str) -> object:
    """Return the exception that a Ray task raised.

    An `UnsupportedVersion` gets the node's id added, because the path that it names is the same on all nodes.
    """
    cause: object = error.cause
    if isinstance(cause, UnsupportedVersion):
        return UnsupportedVersion(
            f"{cause.what} on node {node[:8]}", cause.found, cause.supported, cause.advice
        )
    return cause


def _make_remote_task(function: Callable[..., object], **options: Any) -> Any:
    """Wrap a function with `ray.remote`, such that the GCS stores its definition only once.

    Ray never deletes a definition, so repeated calls would otherwise fill the GCS.
    """
    made = ray.remote(num_cpus=0, max_retries=0, **options)(function)
    ray_private.export_remote_function_only_once(made)
    return made


def run_task_in_disposable_worker() -> bool:
    """Run a task on this node in a worker that then exits. Return whether Ray started a new worker for it. Blocks."""
    here = NodeAffinitySchedulingStrategy(own_node_id(), soft=False)
    task = _make_remote_task(_own_pid, max_calls=1, scheduling_strategy=here)
    earlier = processes.all_pids()
    return ray.get(task.remote(), timeout=limits.NODE_DISK_SCAN_TIMEOUT_SECONDS) not in earlier


def _own_pid() -> int:
    return os.getpid()


@contextmanager
def cluster_lock(name: str, seconds: float) -> Generator[None]:
    """Hold the cluster-wide lock with this name. Raise `Unreachable` if the lock is not free within `seconds`."""

    class Lock:
        """An actor that dies with the lock's holder. It is local, so that another release can unpickle it."""

    deadline = time.monotonic() + seconds
    beside_caller = NodeAffinitySchedulingStrategy(own_node_id(), soft=True)
    while True:
        try:
            named = ray.remote(num_cpus=0)(Lock).options(
                name=name, namespace=RAY_NAMESPACE, lifetime="non_detached", scheduling_strategy=beside_caller
            )
            holder = named.remote()
            break
        except ValueError:  # another process has it
            if time.monotonic() >= deadline:
                raise Unreachable(
                    name,
                    f"timed out after {seconds:g} s waiting for another process that is doing the same",
                    "Wait for that process to finish, or stop it, then try again.",
                ) from None
            time.sleep(limits.RETRY_DELAY_SECONDS)  # Ray does not announce that a name is free
    try:
        yield
    finally:
        ray.kill(holder)


# State in the GCS


def store_registry_start_args(plan: RegistryStartArguments) -> None:
    """Store the registry actor's start arguments in the GCS, so that any process can start the registry."""
    ray_private.kv_put(_RAYLITE_VERSION_GCS_KEY, compatibility.RAYLITE_VERSION_STRING.encode())
    ray_private.kv_put(_REGISTRY_START_ARGS_GCS_KEY, msgspec.msgpack.encode(plan))


def store_registry_members(members: Members) -> None:
    """Record in the GCS which followers now replicate the catalogue's log, for the registry's next start.

    The initial membership, which is stored in the nodes' data directories, is not updated.
    """
    _update_registry_start_args(members=members)


def store_follower_locations(sites: Sequence[FollowerLocation], goal: FollowerNodeCountTarget) -> None:
    """Record the followers' nodes and the target number of nodes, in the registry's start arguments in the GCS."""
    _update_registry_start_args(sites=tuple(sites), goal=goal)


def remove_follower_location(follower: str) -> None:
    """Remove a follower from the registry's start arguments in the GCS. Its number is not used again."""
    if plan := load_registry_start_args():
        _update_registry_start_args(
            sites=tuple(site for site in plan.sites if site.follower != follower),
            next_follower_number=max(plan.next_follower_number, parse_follower_number(follower) + 1),
        )


def _update_registry_start_args(**changes: object) -> None:
    with _registry_start_args_lock:
        plan = load_registry_start_args()
        assert plan is not None, "a registry is started with a plan"
        store_registry_start_args(msgspec.structs.replace(plan, **changes))


def load_registry_start_args() -> RegistryStartArguments | None:
    """Return the registry actor's start arguments from the GCS, or None if none are stored.

    If another version of raylite stored them, raise `UnsupportedVersion`, or return None once that system has stopped.
    """
    found = encoded_registry_start_args()
    if not found:
        return None
    version = recorded_version()
    if version != compatibility.RAYLITE_VERSION_STRING and has_system_stopped():
        return None
    compatibility.check_cluster_version(version)
    return _REGISTRY_START_ARGS_DECODER.decode(found)


def encoded_registry_start_args() -> bytes:
    """Return the start arguments as any release has stored them, or b""."""
    return ray_private.kv_get(_REGISTRY_START_ARGS_GCS_KEY) or b""


def recorded_version() -> str:
    """Return the version that last started a system in this Ray cluster, or "" if none has."""
    return (ray_private.kv_get(_RAYLITE_VERSION_GCS_KEY) or b"").decode()


def recorded_storage_nodes() -> set[str]:
    """Return the ids of the followers' nodes, whichever release stored them. The set is empty if they are unknown."""
    try:
        recorded = _RECORDED_SITES_DECODER.decode(encoded_registry_start_args())
    except msgspec.DecodeError:
        return set()
    return {site.node for site in recorded.sites}


def has_system_stopped() -> bool:
    """Return whether the GCS records a system of which no storage node can be reached any more. Blocks."""
    storage = recorded_storage_nodes()
    return bool(storage) and own_node_id() not in storage and not node_probe.reachable_nodes(storage)


def has_run_a_system() -> bool:
    """Return whether a system has ever started in this Ray cluster."""
    return bool(recorded_version())


def forget_system() -> None:
    """Delete raylite's state from the GCS, except what the next start needs and what describes a live node."""
    ray_private.kv_delete(_REGISTRY_START_ARGS_GCS_KEY)
    alive = tuple(node.id.encode() for node in live_nodes())
    kept = _RAYLITE_VERSION_GCS_KEY, interpreter.GCS_KEY, upgrade_record.GCS_KEY
    for key in ray_private.kv_keys(b""):
        if key not in kept and not key.endswith(alive):
            ray_private.kv_delete(key)


def version_mismatched_nodes() -> list[str]:
    """Return the ids of the nodes that had another version of raylite when they were last asked."""
    keys = ray_private.kv_keys(_VERSION_MISMATCH_GCS_KEY_PREFIX)
    return sorted(key.removeprefix(_VERSION_MISMATCH_GCS_KEY_PREFIX).decode() for key in keys)


def _check_node_version(node: str, version: str) -> None:
    """Raise `UnsupportedVersion` if a node's version of raylite differs from this process's.

    A mismatch is recorded in the GCS, and a match removes that record.
    """
    key = _VERSION_MISMATCH_GCS_KEY_PREFIX + node.encode()
    if version != compatibility.RAYLITE_VERSION_STRING:
        ray_private.kv_put(key, version.encode())
        raise compatibility.node_version_mismatch_error(node, version)
    ray_private.kv_delete(key)


def store_routing_policy(policy: bytes) -> None:
    """Store a pickled routing policy in the GCS, for as long as the cluster lives."""
    ray_private.kv_put(_ROUTING_POLICY_GCS_KEY, policy)


def load_routing_policy() -> bytes:
    """Return the pickled routing policy from the GCS, or b"" if none is stored."""
    found = ray_private.kv_get(_ROUTING_POLICY_GCS_KEY)
    return found or b""


def actor_process_state(handle: Any) -> ActorProcessState:
    """Return an actor's node id and process id, and whether it is still starting, according to Ray.

    A dead actor counts as starting, because it is about to be restarted.
    """
    record = ray_private.actor_record(handle)
    node = str(record.get("Address", {}).get("NodeID", ""))
    is_running = record.get("State") == "ALIVE"
    return ActorProcessState(
        "" if set(node) == {"f"} else node, not is_running, record["Pid"] if is_running else 0
    )


def node_id_of_actor(handle: Any) -> str:
    """Return the id of the node on which a handle's actor runs or last ran, or "" if it was never scheduled."""
    return actor_process_state(handle).node


class ActorLocation(msgspec.Struct, frozen=True):
    """The host name of an actor's node, and the start time of the actor's process in seconds since 1970."""

    node: str
    since: float


def actor_locations() -> dict[str, ActorLocation]:
    """Return the node and start time of every live actor, by name."""
    machines = {one["NodeID"]: str(one["NodeManagerHostname"]) for one in ray.nodes()}
    alive = [one for one in ray_private.actor_records() if one["State"] == "ALIVE"]
    return {
        one["Name"]: ActorLocation(machines.get(one["Address"]["NodeID"], ""), one["StartTime"] / 1000)
        for one in alive
    }


def actors_by_node() -> dict[str, list[str]]:
    """Return the names of raylite's running actors, by node id."""
    named: list[dict[str, str]] = ray.util.list_named_actors(all_namespaces=True)
    ours = {one["name"] for one in named if one["namespace"] == RAY_NAMESPACE}
    found: dict[str, list[str]] = {}
    for one in ray_private.actor_records():
        if one["State"] == "ALIVE" and one["Name"] in ours and one["IsDetached"]:
            found.setdefault(one["Address"]["NodeID"], []).append(one["Name"])
    return found


def report_nodes_in_use() -> NodeReport:
    """Return the Ray nodes that raylite keeps in use, and why it needs each. Calls no raylite actor. Blocks."""
    plan = load_registry_start_args()
    if plan is None:
        return NodeReport()
    storage = {site.node for site in plan.sites}
    report = build_node_report(
        live_nodes(), storage, actors_by_node(), plan.goal, can_grow=not plan.settings.simulated_region_names
    )
    return NodeReport(report.held, report.unused, report.hints + cold_storage_hints(plan.settings, storage))


def connect(address: str, options: dict[str, Any]) -> None:
    """Join the Ray cluster at `address`, or start a node if the address is "local". Ray's errors propagate."""
    driver.init(address, options)


def is_connected() -> bool:
    """Return whether this process is a driver or worker of a Ray cluster. A Ray Client is neither."""
    return bool(ray.is_initialized()) and not ray_private.is_ray_client()


def cluster_name() -> str:
    """Return Ray's unique name for the cluster that this process is connected to, or "" if it is not connected."""
    return str(ray.get_runtime_context().get_session_name()) if is_connected() else ""


def disconnect() -> None:
    """Disconnect from Ray, which also stops a node that this process started."""
    ray.shutdown()


def address() -> str:
    """Return the address at which other processes can join this process's cluster, or "" if it is not connected."""
    if not is_connected():  # asked for its context, Ray would start a cluster by itself
        return ""
    return ray_node.zero_pad_loopback_ip(str(ray.get_runtime_context().gcs_address))


def own_region_label() -> str:
    """Return the region label of this process's node, or ""."""
    labels: dict[str, str] = ray.get_runtime_context().get_node_labels()
    return labels.get(REGION_LABEL, "")
