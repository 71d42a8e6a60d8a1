"""Starts or joins Ray, bootstraps a new system, and starts a system's actors (docs/operations/deploy.md)."""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from raylite.actors.cluster import (
    admission,
    cold_check,
    job_environment,
    launch,
    local_clusters,
    nodes,
    preflight,
    previous_run,
    processes,
    ray_actors,
    ray_calls,
    ray_node,
    ray_private,
    recovery,
    survey,
    uv_run,
    worker_warnings,
)
from raylite.actors.cluster.prometheus import files as prometheus_files
from raylite.actors.cold.recovery import log_start_after_recovery
from raylite.actors.startup import cold_location, data_format
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents
from raylite.policies.placement.followers import choose_followers
from raylite.policies.placement.storage_nodes import nodes_eligible_for_followers
from raylite.protocol import limits
from raylite.protocol.config import config_with_overrides, lease_seconds_above_default
from raylite.protocol.errors import NotAllowed, Unavailable, Unreachable, UnsupportedVersion
from raylite.protocol.head import GCS_RECONNECT_TIMEOUT_ENV_VAR
from raylite.protocol.operations import Operation
from raylite.protocol.quorum import Member, Members, majority
from raylite.protocol.rebuilt import RecoveryReport
from raylite.protocol.regions import DEFAULT_SIMULATED_REGIONS, Regions
from raylite.protocol.replication import messages as m
from raylite.protocol.system import (
    FollowerLocation,
    Node,
    RegistryStartArguments,
    Settings,
    SystemRecord,
)
from raylite.protocol.versions import PROTOCOL
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.client import DEFAULT_RAY_NODE, RayNodeOptions
from raylite.runtime.ports.registry import (
    GetRecoveryReport,
    ReadRecoveryPoints,
    RegistryClient,
    WaitUntilReady,
)
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message
from raylite.runtime.stream.handshake import derive_auth_key

ResultT = TypeVar("ResultT")

STORAGE_NODE_WAIT_SECONDS = 120.0
_CHECK_NODES_ADVICE = "Check that every node is running and can write to its data directory, then try again."
RAY_NODE_ENVIRONMENT_VARIABLES = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "disabled",
    # Ray runs workers at niceness 15; yielding to every other process would ruin the latency of queries.
    "RAY_worker_niceness": "0",
    # Otherwise a stopping node waits for its actors to exit by themselves, which detached actors never do.
    "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0",
    # By default, every process of Ray exits 60 s after it has lost the head. That includes a driver.
    GCS_RECONNECT_TIMEOUT_ENV_VAR: str(limits.HEAD_RECONNECT_SECONDS),
    # By default, Ray refuses a process whose Python has another patch version.
    "RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL": "minor",
    # By default, an idle node lists its log files and checks whether to collect garbage ten times a second.
    "RAY_LOG_MONITOR_MANY_FILES_THRESHOLD": "0",
    "LOG_NAME_UPDATE_INTERVAL_S": "0.25",  # an exiting driver waits only 0.5 s for a new worker's output
    "RAY_raylet_check_gc_period_milliseconds": "1000",
    # Ray warns every driver once a node has four times this many workers. The default is the number of CPUs.
    "RAY_worker_maximum_startup_concurrency": str((os.cpu_count() or 1) + 8),
    # By default, Ray gives up on a process that a busy machine has not started within 30 or 60 s.
    "RAY_DASHBOARD_STARTUP_TIMEOUT_S": f"{limits.PROCESS_START_TIMEOUT_SECONDS:.0f}",
    "RAY_worker_register_timeout_seconds": f"{limits.PROCESS_START_TIMEOUT_SECONDS:.0f}",
    "RAY_agent_register_timeout_ms": f"{1000 * limits.PROCESS_START_TIMEOUT_SECONDS:.0f}",
}
"""Environment variables for the Ray nodes that raylite starts. A value that the user has set takes precedence."""


class ClusterFile(msgspec.Struct, frozen=True):
    """The content of `cluster.json`, which says how to join the Ray cluster that has locked a data directory.

    Attributes:
        address: The address of the cluster's head.
        token: The cluster's authentication token, or "".
        pids: The processes that `raylite up` started.
        temp_dir: Ray's temporary directory, which those processes name on their command lines.
        starting: Whether the system has yet to start. If no process has locked the directory, it never will.
        dashboard: The URL of Ray's dashboard, which asks for the token.
        python_prefix: The `sys.prefix` of the node's Python, if raylite started the node.
    """

    address: str
    token: str
    pids: tuple[int, ...]
    temp_dir: str = ""
    starting: bool = False
    dashboard: str = ""
    python_prefix: str = ""

    @property
    def is_joinable(self) -> bool:
        """Whether the system has started, and the cluster's head accepts connections."""
        return not self.starting and local_clusters.is_listening(self.address)

    def matches_address(self, address: str) -> bool:
        """Return whether an address names this cluster's head or its dashboard, in any spelling of loopback."""

        def plain(text: str) -> str:
            return ray_node.zero_pad_loopback_ip(text.removeprefix("http://").rstrip("/"))

        return bool(address) and plain(address) in (plain(self.address), plain(self.dashboard))

    def live_processes(self) -> list[int]:
        """Return the ids of the running processes that `raylite up` started, including the Ray daemons."""
        started = (
            one
            for one in processes.running_processes()
            if one.pid in self.pids or one.session_id in self.pids
        )
        return [one.pid for one in started if processes.command_line_contains(one.pid, self.temp_dir)]

    def raise_if_processes_remain(self, path: Path) -> None:
        """Raise `Unreachable` if this cluster, which could not be joined, still has processes."""
        if self.live_processes():
            raise Unreachable(
                f"raylite in {path}",
                f"the processes that `raylite up` started are running, but cannot be reached at {self.address}",
                "Stop them with `raylite down` first.",
            )

    def __repr__(self) -> str:
        return f"<cluster at {self.address}>"  # without its token

    def __rich_repr__(self) -> None:  # type: ignore[override]
        """Make rich use `repr`, so that its tracebacks do not show the secret."""


def read_cluster_file(path: Path) -> ClusterFile | None:
    """Return the cluster that is recorded in a data directory, or None if the file is missing or invalid."""
    try:
        return msgspec.json.decode((path / "cluster.json").read_bytes(), type=ClusterFile)
    except (FileNotFoundError, ValueError, RecursionError):
        return None


def write_cluster_file(path: Path, cluster: ClusterFile) -> None:
    """Record a running cluster in its data directory. Only this user can read the file, because it holds the token."""
    temporary = path / ".cluster.json"
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(msgspec.json.encode(cluster))
    temporary.rename(path / "cluster.json")


def remove_cluster_file(path: Path, stopped: ClusterFile) -> None:
    """Remove the record of a stopped cluster, unless the file describes another cluster by now."""
    recorded = read_cluster_file(path)
    if recorded is not None and (recorded.address, recorded.pids) == (stopped.address, stopped.pids):
        (path / "cluster.json").unlink(missing_ok=True)
        prometheus_files.withdraw_targets(path)


def check_not_ray_client(address: str = "") -> None:
    """Raise `NotAllowed` if this process uses Ray Client, or would use it to connect to `address`."""
    if ray_private.is_ray_client() or address.startswith("ray://"):
        raise NotAllowed(
            "connecting to raylite through Ray Client (ray://)",
            "A client needs direct connections to the cluster's nodes. Run the code in a Ray task or with "
            "`ray job submit`, or use the HTTP API. See docs/guides/ray.md.",
        )


def connect_or_start_ray(address: str, node: RayNodeOptions = DEFAULT_RAY_NODE) -> None:
    """Connect to the Ray cluster at `address`, or start a node if the address is "local".

    Raise `Unreachable` if the connection fails or the node does not start.
    """
    check_not_ray_client(address)
    for name, value in RAY_NODE_ENVIRONMENT_VARIABLES.items():
        os.environ.setdefault(name, value)
    # By default, a node of Ray 2.58 runs the code of any user of this machine.
    if address == "local" and os.environ.setdefault("RAY_AUTH_MODE", "token") == "token":
        with suppress(RuntimeError, OSError):  # `ray.init` reports it
            ray_private.ensure_stored_token()
    ray_private.reread_ray_env_settings()
    worker_warnings.hide()
    if address == "local":
        ip = ray_node.node_ip()
        with (
            ray_node.make_ray_accept_node_ip(ip),
            ray_node.patch_ray_process_commands(),
            ray_node.fast_start(),
            uv_run.disable_uv_env_upload(),
        ):
            options = {"object_store_memory": node.object_store_bytes, "_node_ip_address": ip}
            _connect(address, options if node.dashboard else options | {"include_dashboard": False})
    elif ray_node.is_zero_padded_loopback(address) or _is_loopback_only(address):
        # Use the usual spelling, which TLS certificates name.
        with ray_node.make_ray_accept_node_ip(ray_node.LOOPBACK_IP):
            _connect(f"{ray_node.LOOPBACK_IP}:{address.rpartition(':')[2]}", {})
    else:
        _connect(address, {})


def _is_loopback_only(address: str) -> bool:
    """Return whether the cluster at `address` can be reached only through loopback.

    Ray would fail to connect to it, because Ray replaces a loopback address with the machine's external address.
    """
    is_replaced = ray_node.zero_pad_loopback_ip(address) != address
    return (
        is_replaced
        and local_clusters.is_listening(address)
        and not local_clusters.is_listening(ray_private.resolve_address(address))
    )


def _connect(address: str, options: dict[str, Any]) -> None:
    try:
        with uv_run.apply_uv_env_upload_setting():
            nodes.connect(address, options)
    except Exception as error:  # Ray raises Exception itself when a node does not start in time
        versions = re.findall(r"Ray: (\S+)\s+Python: (\S+)", str(error))
        if len(versions) == 2:  # Ray reports a mismatch as a plain RuntimeError
            theirs, ours = (f"Ray {ray} on Python {python}" for ray, python in versions)
            advice = (
                "Nothing was changed. Install the cluster's versions of Ray and Python here, "
                "or restart the cluster with this process's versions."
            )
            raise UnsupportedVersion(
                f"the cluster at {address}", theirs, f"this process has {ours}", advice
            ) from None
        if address == "local":
            advice = "Look for the cause in Ray's logs, by default in /tmp/ray/session_latest/logs."
            raise Unreachable(
                "Ray", f"could not start a local node: {_first_line_of_error(error)}", advice
            ) from error
        raise Unreachable(
            f"the Ray cluster at {address}",
            f"could not connect: {_first_line_of_error(error)}",
            "Check that the cluster is running. If RAY_ADDRESS is set, it must be `auto` or the HOST:PORT "
            "of the head node (Ray's default port is 6379).",
        ) from error


def _first_line_of_error(error: Exception) -> str:
    """Return the first line of an error's message. If it ends with a colon, drop its last sentence.

    If that would leave nothing, return the whole message on one line.
    """
    message = str(error).strip() or repr(error)
    line = message.splitlines()[0].rstrip()
    if not line.endswith(":"):
        return line
    return line.rpartition(". ")[0] or " ".join(message.split())


def connect_to_recorded_cluster(cluster: ClusterFile) -> None:
    """Connect this process to the Ray cluster that a `cluster.json` describes, using that file's token.

    Raise `Unreachable` if the connection fails.
    """
    if cluster.token:
        os.environ["RAY_AUTH_MODE"] = "token"
        os.environ["RAY_AUTH_TOKEN"] = cluster.token
        ray_private.reread_auth_token()
    with uv_run.disable_uv_env_upload() if cluster.python_prefix == sys.prefix else nullcontext():
        connect_or_start_ray(cluster.address)


def disconnect_from_ray() -> None:
    """Disconnect this process from Ray, which also stops a Ray node that this process started."""
    nodes.disconnect()


def running_system_settings() -> Settings | None:
    """Return the settings of the system in the connected Ray cluster, or None if no system runs there."""
    plan = nodes.load_registry_start_args()
    return plan.settings if plan and not nodes.has_system_stopped() else None


def regions_to_simulate(named: Sequence[str], *, wan: bool) -> tuple[str, ...]:
    """Return the regions to simulate on the connected cluster. Delays need regions, so `wan` implies the default ones.

    Raises:
        NotAllowed: Only `wan` asks for a simulation, which would put all of a cluster's followers on one node.
    """
    if named or not wan:
        return tuple(named)
    if (count := len(nodes.live_nodes())) > 1:
        raise NotAllowed(
            f"simulating network delays without naming the regions on a cluster of {count} nodes",
            "Omit `wan` to use the nodes' own regions, or pass `regions` to run all of raylite on this node.",
        )
    return DEFAULT_SIMULATED_REGIONS


def start_system(
    directory: DataDirectory,
    virtual: Sequence[str],
    regions: Regions,
    *,
    wan: bool,
    cold: str = "",
    hibernate_seconds: float = limits.HIBERNATE_SECONDS,
    retention_seconds: float = 0.0,
    retry_seconds: float = 0.0,
    overrides: Mapping[str, float | str] | None = None,
    take_autoscaled: bool = False,
    expected_nodes: int = 0,
    only_nodes: Collection[str] = (),
    start_others: Callable[[Settings], None] = lambda _: None,
    accepts_cold_loss: bool = False,
) -> Settings:
    """Start the system in `directory`, bootstrap it if it is new, and wait until its registry is open.

    Each follower starts on the node that has its journal.

    Args:
        directory: This process's data directory.
        virtual: The regions to simulate on this process's node. If there are none, the nodes' labels are the regions.
        regions: The coordinates of the regions.
        wan: Whether to delay messages between simulated regions.
        cold: The folder or URL of cold storage, "off", or "" for the default.
        hibernate_seconds: The idle time after which a database hibernates.
        retention_seconds: The retention period of cold storage, or 0 to keep the previous period.
        retry_seconds: The number of seconds for which to repeat the wait for the registry after a failure.
        overrides: Changes to the stored settings, which later starts keep.
        take_autoscaled: Whether the autoscaler's workers may get followers even if other nodes are usable.
        expected_nodes: The number of storage nodes to wait for, or 0. An existing system waits for a majority.
        only_nodes: The ids of the nodes to start on, or () for all. The registry finds the others later.
        start_others: Starts further actors, without waiting for the registry.
        accepts_cold_loss: Whether to start with cold storage that lacks data.

    Raises:
        NotAllowed: A new location of cold storage lacks data.
        Unreachable: Too few nodes are running, or the registry did not open in time.
        ForeignDirectory: A disk has the files of another system.
        Corrupt: Two disks have the journal of one follower.
    """
    config_with_overrides(overrides, directory.read_config())  # fail before anything is changed
    previous_run.check_options_are_known(directory, cold)
    previous_run.wait_until_ended()
    is_restart = bool(nodes.recorded_storage_nodes())
    if not is_restart:  # the followers of an interrupted start, even of another system, may lock journals
        previous_run.discard()
    local_clusters.check_no_other_cluster_uses(directory, nodes.address())
    directory.wait_until_journals_unlocked()
    live, held = _read_expected_data_directories(directory, virtual, expected_nodes, only_nodes)
    previous_run.check_data_was_found(held.values())
    if (record := directory.find_installation_identity(held.values())) is None:
        cold_location.check_cold_storage_unclaimed(cold_location.choose_cold_storage_address(directory, cold))
        record = directory.ensure_installation_identity(held.values())
    key = derive_auth_key((ray_private.cluster_auth_token() or record.secret).encode(), record.system_id)
    directory.adopt_options(held.values())
    config = config_with_overrides(overrides, directory.read_config())
    storage = [node for node in live if held[node.id].journals]
    address = cold_location.claim_cold_storage(
        directory,
        record,
        cold,
        config.jurisdictions,
        read_log_starts=None
        if virtual
        else partial(cold_check.read_log_starts, storage, str(directory.path)),
        accepts_loss=accepts_cold_loss,
    )
    directory.ensure_installation_identity(held.values())  # a refused start keeps the data format
    settings = Settings(
        record.system_id, str(directory.path), key, regions, wan, tuple(virtual), address, hibernate_seconds,
        directory.update_cold_retention_seconds(retention_seconds), directory.update_config(overrides),
    )  # fmt: skip
    if not virtual:
        directory.revise_options(held.values())
    members = directory.read_initial_registry_followers()
    is_alone = [node.id for node in live] == [nodes.own_node_id()]
    # Until the registry has members, absent followers hold no data: they are left from an interrupted start.
    sites, goal = survey.assign_followers_at_startup(
        live,
        held,
        virtual,
        spare=members is None,
        take_autoscaled=take_autoscaled,
        find_refusals=lambda new: {} if is_alone else admission.find_refusals(settings, record, new),
        required_nodes=max(1, expected_nodes if members is None else 0),
    )
    others = [] if virtual else [node for node in live if any(site.node == node.id for site in sites)]
    # Only the first start needs every disk.
    required = len(others) if members is None else (len(others) + 1) // 2
    _store_system_metadata_on_nodes(
        others, directory, record, members, survey.next_follower_number(held, sites), required
    )
    if is_restart:  # only now, so that a refused start leaves the GCS unchanged
        previous_run.discard()
    worker_warnings.hide_failures()
    job_environment.choose_and_store_runtime_env()
    preflight.check_node_ports_and_disks(
        [one for one in live if one.id in {site.node for site in sites}], settings
    )
    started = {
        site.follower: launch.start_follower(site, settings, ray_calls.call_top_level_actor) for site in sites
    }
    routing = launch.start_routing_actor(ray_calls.call_top_level_actor, sites=sites)
    ray_actors.gather_successful_call_results(
        [actor.endpoint.remote(protocol=PROTOCOL) for actor in started.values()]
    )
    if members is None:
        if record.rebuilt is not None:
            recovery.take_over_cold_storage(record, address)
        members = _choose_first_registry_members(others, directory, record, settings, sites, started)
    _bootstrap_registry_log(record, members, started)
    plan = RegistryStartArguments(
        record, members, sites, settings, goal, members, survey.next_follower_number(held, sites),
        directory.read_contents().options.revision,
    )  # fmt: skip
    nodes.store_registry_start_args(plan)
    launch.start_registry(plan, ray_calls.call_top_level_actor)
    start_others(settings)
    _start_registry_and_wait(plan, retry_seconds + 2 * lease_seconds_above_default(settings.config))
    ray_actors.wait_for_results([routing.pid.remote(protocol=PROTOCOL)], "the routing actor")
    prometheus_files.update(directory.path, settings)
    return settings


def _read_expected_data_directories(
    directory: DataDirectory, virtual: Sequence[str], expected_nodes: int, only_nodes: Collection[str]
) -> tuple[list[Node], dict[str, DirectoryContents]]:
    """Scan the disks once a majority of the expected nodes has joined. If none has a system, wait for all nodes."""
    if expected_nodes:
        _wait_for_storage_nodes(majority(expected_nodes))
    live, held = read_data_directories(directory, virtual, only_nodes=only_nodes)
    is_new = all(one.first_registry_members is None for one in held.values())
    if is_new and len(nodes_eligible_for_followers(live)) < expected_nodes:
        _wait_for_storage_nodes(expected_nodes)
        return read_data_directories(directory, virtual)
    return live, held


def _wait_for_storage_nodes(count: int) -> None:
    deadline = time.monotonic() + STORAGE_NODE_WAIT_SECONDS
    while (joined := len(nodes_eligible_for_followers(nodes.live_nodes()))) < count:
        if time.monotonic() >= deadline:
            raise Unreachable(
                "the Ray cluster",
                f"only {joined} of the {count} required storage nodes joined within {STORAGE_NODE_WAIT_SECONDS:g} s",
                "raylite was not started. Start the other nodes, then try again.",
            )
        time.sleep(limits.RETRY_DELAY_SECONDS)


def _start_registry_and_wait(plan: RegistryStartArguments, retry_seconds: float) -> None:
    """Start the registry actor, and wait until it is ready to serve requests."""
    end = time.monotonic() + retry_seconds
    while True:
        # A restarted actor has a new handle.
        registry = launch.start_registry(plan, ray_calls.call_top_level_actor)
        try:
            ready = registry.perform.remote(WaitUntilReady(), protocol=PROTOCOL)
            ray_actors.wait_for_results([ready], "the registry")
        except Unreachable:
            if time.monotonic() >= end:
                raise
        else:
            return


def recover_system_from_cold_storage(
    directory: DataDirectory,
    virtual: Sequence[str],
    regions: Regions,
    *,
    wan: bool,
    cold: str,
    discarded: str,
    retention_seconds: float = 0.0,
    overrides: Mapping[str, float | str] | None = None,
) -> Settings:
    """Start a system that continues from the cold storage of a system whose disks are lost.

    If `discarded` is a system's id, that system's files on the nodes are moved aside first. Raises `NotAllowed` if the
    nodes have any other system's files, and the errors of `start_system` and
    `recovery.begin_recovery_from_cold_storage`.
    """
    previous_run.wait_until_ended(is_lost=True)
    live, held = read_data_directories(directory, virtual, needs_all=bool(discarded))
    address = cold_location.choose_cold_storage_address(directory, cold)
    if discarded:
        # A recovery that is refused must leave the files in place.
        recovery.plan_system(directory, address, held.values(), retention_seconds, overrides)
        directory.move_discarded_system_files_aside(discarded)
        nodes.move_raylite_data_to_subfolder([] if virtual else live, str(directory.path), discarded)
        live, held = read_data_directories(directory, virtual)
    recovery.begin_recovery_from_cold_storage(directory, address, held.values(), retention_seconds, overrides)
    return start_system(
        directory,
        virtual,
        regions,
        wan=wan,
        cold=cold,
        retention_seconds=retention_seconds,
        retry_seconds=limits.RECOVERY_TIMEOUT_SECONDS,
        overrides=overrides,
        take_autoscaled=True,
    )


def fetch_recovery_report(
    settings: Settings, on_progress: Callable[[str], None]
) -> tuple[RecoveryReport, list[str]]:
    """Have the registry read every database's recovery point. `on_progress` gets the name of the last one read.

    Return the report, and the ids of the databases that have objects in cold storage but no entry in the catalogue.
    """

    async def ask(operation: Operation[ResultT]) -> ResultT:
        seconds = limits.PROCESS_START_TIMEOUT_SECONDS
        registry = RegistryClient(ray_calls.call)
        return await retry(lambda: registry.perform(operation, seconds), {Unavailable: seconds})

    async def read_all() -> RecoveryReport:
        name = ""
        while name := await ask(ReadRecoveryPoints(name)):
            on_progress(name)
        return await ask(GetRecoveryReport())

    found = asyncio.run(read_all())
    return found, [
        one
        for store in settings.cold_stores
        for one in recovery.databases_missing_from_catalogue(store.cold, found.known_database_ids)
    ]


def read_data_directories(
    directory: DataDirectory,
    virtual: Sequence[str],
    *,
    needs_all: bool = False,
    only_nodes: Collection[str] = (),
) -> tuple[list[Node], dict[str, DirectoryContents]]:
    """Scan the nodes' data directories. Return the nodes that responded, and the contents by node id.

    If `virtual` names regions to simulate on this node, the result has this node only.

    Raises:
        Unreachable: A node's directory could not be read. This is tolerated if another directory shows
            that the raylite system already exists, unless `needs_all` is set.
        UnsupportedVersion: A usable node has another version of raylite, or data of an unknown format.
    """
    own = directory.read_contents()
    failed: dict[str, str] = {}
    alive, held = survey.scan_disks_at_startup(str(directory.path), failed, only_nodes)
    if virtual:
        return [Node(nodes.own_node_id(), virtual[0])], {nodes.own_node_id(): own}
    is_new = all(one.first_registry_members is None for one in (own, *held.values()))
    for silent in {one.id for one in alive} - held.keys() - failed.keys():
        failed[silent] = (
            f"the node did not list its data directory within {limits.NODE_DISK_SCAN_TIMEOUT_SECONDS:g} s"
        )
    if failed and (is_new or needs_all):  # an unread disk may have the system's data
        reasons = "; ".join(survey.describe_node_failures(failed))
        raise Unreachable(
            "the Ray cluster",
            f"the data directory of some nodes could not be read ({reasons})",
            _CHECK_NODES_ADVICE,
        )
    # This directory need not be the one that this node's actors use, but it records the used follower numbers.
    return [one for one in alive if one.id in held], held | {"": msgspec.structs.replace(own, journals=())}


def _store_system_metadata_on_nodes(
    live: Sequence[Node],
    directory: DataDirectory,
    record: SystemRecord,
    members: Members | None,
    next_follower: int,
    required: int,
) -> None:
    """Store the system's metadata on every node. Raise `Unreachable` if fewer than `required` nodes have stored it."""
    directory.store_system_identity_and_followers(record, members, next_follower)
    failed: dict[str, str] = {}
    options = directory.read_contents().options
    kept = nodes.store_system_metadata(
        live, str(directory.path), record, members, next_follower, failed, options
    )
    if kept < required:
        found = f"only {kept} of {len(live)} nodes stored the system's metadata (needed: {required})"
        raise Unreachable(
            "the Ray cluster", "; ".join([found, *survey.describe_node_failures(failed)]), _CHECK_NODES_ADVICE
        )


def _choose_first_registry_members(
    live: Sequence[Node],
    directory: DataDirectory,
    record: SystemRecord,
    settings: Settings,
    sites: Sequence[FollowerLocation],
    actors: Mapping[str, Any],
) -> Members:
    """Choose and return the followers that first replicate the catalogue's log.

    The membership is stored on every node before the log is bootstrapped.
    """
    chosen = choose_followers(record.registry_id, sites, sites[0].region, settings.regions)
    join = encode_wire_message(m.CreateLogRequest(record.registry_id))
    answers = ray_actors.wait_for_results(
        [actors[one].ask.remote(join, protocol=PROTOCOL) for one in chosen], "durability followers"
    )
    joined = [decode_wire_message(answer) for answer in answers]
    named = [
        Member(follower, one.incarnation)
        for follower, one in zip(chosen, joined, strict=True)
        if isinstance(one, m.CreateLogReply)
    ]
    if len(named) < limits.FOLLOWERS:
        reason = (
            f"only {len(named)} of the {limits.FOLLOWERS} required followers could create "
            "a log for the catalogue of databases"
        )
        raise Unreachable("the registry", reason, _CHECK_NODES_ADVICE)
    members = Members(tuple(named))
    directory.store_initial_registry_followers(members)
    _store_system_metadata_on_nodes(live, directory, record, members, 0, len(live))
    return members


def _bootstrap_registry_log(record: SystemRecord, members: Members, started: Mapping[str, Any]) -> None:
    """Send the initial membership of the catalogue's log to the followers in `members`.

    Every start does this, because an earlier start may have been interrupted. A follower whose log already
    has a membership keeps it. Raises `Unreachable` if no quorum accepts the request and no follower has any
    entry.
    """
    base = log_start_after_recovery(record.rebuilt, members) if record.rebuilt else None
    requests = {
        one.follower: m.BootstrapLogRequest(record.registry_id, one.incarnation, members, base)
        for one in members.current
    }
    responses = _send_requests_to_followers(
        {name: started[name] for name in requests if name in started}, requests
    )
    bootstrapped = sum(isinstance(one, m.BootstrapLogReply) for one in responses)
    if bootstrapped >= majority(len(requests)):
        return
    data_format.check_followers_support_format(responses)
    held = _send_requests_to_followers(
        started, dict.fromkeys(started, m.LogStatusRequest(record.registry_id))
    )
    if not any(isinstance(one, m.LogStatusReply) and one.last_entry_position.sequence for one in held):
        raise Unreachable(
            "the registry",
            f"only {bootstrapped} of {len(requests)} followers can read the catalogue of databases, "
            f"which is not a quorum",
            "Start the nodes that hold the other followers' journals. If those journals are lost or corrupt, "
            "run `raylite recover` to rebuild the system from cold storage.",
        )


def _send_requests_to_followers(
    actors: Mapping[str, Any], messages: Mapping[str, m.BootstrapLogRequest | m.LogStatusRequest]
) -> list[object]:
    calls = [
        actor.ask.remote(encode_wire_message(messages[name]), protocol=PROTOCOL)
        for name, actor in actors.items()
    ]
    return [decode_wire_message(answer) for answer in ray_actors.gather_successful_call_results(calls)]
