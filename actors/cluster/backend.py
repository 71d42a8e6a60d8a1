"""The client's backend for Ray: joins a cluster or starts an embedded node, and starts a system there if necessary."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cluster import (
    drain_requests,
    driver,
    local_clusters,
    nodes,
    ray_actors,
    ray_calls,
    ray_node,
    ray_private,
    system,
    worker_warnings,
)
from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.head_probe import check_head_responds
from raylite.actors.startup import cold_location, data_format
from raylite.actors.startup.data_directory import DataDirectory
from raylite.policies.placement.draining import NodeIdentifiers
from raylite.policies.placement.node_report import NodeReport
from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed
from raylite.protocol.system import Settings
from raylite.runtime.platform.paths import DEFAULT_DATA_DIRECTORY, data_directory
from raylite.runtime.ports.client import DEFAULT_RAY_NODE, RayNodeOptions, SystemStartOptions


class RayConnection:
    """This process's connection to Ray. Implements `RayBackend`. Only one thread at a time may connect or close.

    Attributes:
        _name: The name of the connected cluster. See `nodes.cluster_name`.
        _address: The address of the cluster that was last connected.
        _owns_connection: Whether raylite called `ray.init`, and must therefore call `ray.shutdown`.
        _join_info: How to join the Ray node that this process started.
        _locked_directory: The data directory that this process has locked for an embedded node.
    """

    actor_client = ray_calls.actor_client
    send_as_ray_call = staticmethod(ray_actors.send_request)

    def __init__(self) -> None:
        self._name = self._address = ""
        self._owns_connection = False
        self._later_init = ExitStack()
        self._join_info: system.ClusterFile | None = None
        self._locked_directory: DataDirectory | None = None

    @property
    def is_connected(self) -> bool:
        """Whether this process is still connected to the Ray cluster that `connect` joined."""
        return nodes.cluster_name() == self._name

    @property
    def owns_local_ray_node(self) -> bool:
        """Whether this process has started a Ray node."""
        return self._join_info is not None

    def can_join_cluster(self, path: Path, *, use_current: bool) -> bool:
        """Return whether there is a Ray cluster to join, so that this process need not start a node.

        There is if `RAY_ADDRESS` is set, if the data directory `path` records a running cluster, or if
        `use_current` is set and this process is already connected to Ray.

        Raises:
            Unreachable: The head of that cluster does not respond.
        """
        system.check_not_ray_client()
        address = os.environ.get("RAY_ADDRESS")
        if nodes.is_connected() and (use_current or address is not None):
            return True
        recorded = system.read_cluster_file(path)
        if address is not None:
            check_head_responds(
                recorded.address if recorded and recorded.matches_address(address) else address
            )
            return True
        if recorded is None:
            return False
        # The workers of a cluster that raylite only joined can outlive their head.
        is_own_node = (
            recorded.pids or recorded.python_prefix or ray_node.is_zero_padded_loopback(recorded.address)
        )
        if recorded.is_joinable or not is_own_node:
            check_head_responds(recorded.address)
            return True
        recorded.raise_if_processes_remain(path)
        return False

    def connect(
        self,
        address: str | None,
        path: Path,
        cold: str = "",
        node: RayNodeOptions = DEFAULT_RAY_NODE,
        *,
        joins_default: bool = False,
    ) -> None:
        """Connect this process to Ray unless it is connected already. Remember the cluster's name and address."""
        address = address or os.environ.get("RAY_ADDRESS")
        if not nodes.is_connected():
            self._init_ray(address, path, cold, node, joins_default)
            self._later_init.enter_context(driver.accept_later_init(self._is_connected_to, self._hand_over))
        else:
            worker_warnings.hide()
            if address is None:
                _check_default_cluster_serves(path)
        self._name = nodes.cluster_name()
        self._address = nodes.address()

    def _is_connected_to(self, address: str | None) -> bool:
        """Return whether the connected cluster is what a program means by `ray.init(address)`."""
        if address == "local":
            return self.owns_local_ray_node
        if address and "://" in address:
            return False
        wanted, own = (ray_private.resolve_address(one) for one in (address, self._address))
        return not wanted or ray_node.is_same_address(wanted, own)

    def _hand_over(self) -> None:
        """Leave `ray.shutdown` to the program. Only an embedded node must still stop with raylite."""
        self._owns_connection = self.owns_local_ray_node

    def _init_ray(
        self, address: str | None, path: Path, cold: str, node: RayNodeOptions, joins_default: bool
    ) -> None:
        system.check_not_ray_client(address or "")
        self._owns_connection = True
        recorded = system.read_cluster_file(path)
        if (
            recorded is not None
            and (address is None or recorded.matches_address(address))
            and recorded.is_joinable
        ):
            system.connect_to_recorded_cluster(recorded)  # with its token
            return
        if address is not None and address != "local":
            system.connect_or_start_ray(address)
            return
        if address is None and joins_default and _join_default_cluster(path):
            return
        data_format.check_stored_format_versions(path, cold_location.absolute_cold_storage_address(cold))
        if address is None:
            directory = DataDirectory(path)
            directory.lock()
            self._locked_directory = directory
            if (recorded := system.read_cluster_file(path)) is not None:  # read again, now under the lock
                recorded.raise_if_processes_remain(path)
                if recorded.pids:  # the node of `raylite up` was killed
                    local_clusters.withdraw_default(recorded.address)
        local_clusters.check_no_other_cluster_uses(DataDirectory(path))
        self._start_local_ray_node(node)

    def _start_local_ray_node(self, node: RayNodeOptions) -> None:
        driver.show_progress("Starting a Ray node for raylite...")
        system.connect_or_start_ray("local", node)
        self._join_info = system.ClusterFile(
            nodes.address(),
            ray_private.cluster_auth_token(),
            (),
            dashboard=ray_private.dashboard_url(),
            python_prefix=sys.prefix,
        )

    def settings_of_running_system(self) -> Settings | None:
        return system.running_system_settings()

    def start_system(self, path: Path, options: SystemStartOptions) -> Settings:
        """Start a raylite system, or join the one that another process is starting. Return its settings."""
        simulates = self._locked_directory is not None or options.simulate_regions_on_any_node
        start = partial(
            system.start_system,
            virtual=system.regions_to_simulate(
                options.simulated_region_names if simulates else (), wan=options.simulate_wan_latency
            ),
            regions=options.region_coordinates,
            wan=options.simulate_wan_latency,
            cold=options.cold_storage_location,
            hibernate_seconds=options.hibernate_seconds,
            retention_seconds=options.retention_seconds,
            overrides=options.config_overrides,
        )
        if self._join_info is None:  # otherwise it was checked before the node started
            data_format.check_stored_format_versions(
                path, cold_location.absolute_cold_storage_address(options.cold_storage_location)
            )
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        driver.show_progress(f"Starting raylite in {path}...")
        if self._locked_directory is None:
            with nodes.cluster_lock("the start of the system", limits.BOOTSTRAP_WAIT_SECONDS):
                settings = system.running_system_settings() or start(DataDirectory(path))
        else:
            settings = start(self._locked_directory)
            assert self._join_info is not None, "the owner of a directory has started a node"
            system.write_cluster_file(path, self._join_info)
        dashboard = ray_private.dashboard_url()
        driver.show_progress("raylite is running." + (dashboard and f" Ray's dashboard: {dashboard}"))
        return settings

    def previous_cluster_address(self) -> str:
        return self._address if local_clusters.is_listening(self._address) else ""

    def keep_ray_connected_on_close(self) -> None:
        """Give up ownership of the Ray connection, so that `close` does not call `ray.shutdown`."""
        self._owns_connection = False

    def flush_to_cold_storage(self) -> str:
        """Upload all acknowledged writes to cold storage before the Ray node that this process started stops.

        Does nothing if it started no node. Return a warning if the upload fails, and "" otherwise.
        """
        if self._join_info is None or not self.is_connected:  # the program may have shut Ray down itself
            return ""
        from raylite.actors.cluster import final_upload  # noqa: PLC0415 - it imports the primary's code

        report = final_upload.upload_in_subprocess(self._join_info)
        return str(report) if report.reason else ""

    def close(self) -> None:
        """Call `ray.shutdown` if raylite called `ray.init`, and unlock the data directory.

        The shutdown also stops a Ray node that this process started.
        """
        self._later_init.close()
        if self._owns_connection:
            system.disconnect_from_ray()
            self._owns_connection = False
        node = self._join_info
        self._join_info = None
        if self._locked_directory is not None:
            if node is not None:
                system.remove_cluster_file(self._locked_directory.path, node)
            self._locked_directory.unlock()
            self._locked_directory = None

    async def node_names(self) -> list[NodeIdentifiers]:
        """Return the id, IP address and host name of every node that Ray lists, alive or dead."""
        return await run_head_request(drain_requests.list_node_identifiers)

    async def node_regions(self) -> list[str]:
        return sorted({node.region for node in await run_head_request(nodes.live_nodes)})

    async def node_report(self) -> NodeReport:
        """Return the Ray nodes that raylite keeps in use, and why it needs each of them."""
        return await run_head_request(nodes.report_nodes_in_use)


def _join_default_cluster(path: Path) -> bool:
    """Join the cluster of `ray start`, unless it cannot run the system in `path`. Return whether it was joined."""
    if not (address := local_clusters.default_address()):
        return False
    with suppress(Error):  # it has another version or token, and so is not meant for this program
        check_head_responds(address)
        system.connect_or_start_ray(address)
        running = system.running_system_settings()
        if running is None or running.data_dir == str(path):
            return True
    system.disconnect_from_ray()
    return False


def _check_default_cluster_serves(path: Path) -> None:
    """Raise `NotAllowed` if a bare `ray.init()` may have led the program to another directory's `raylite up`."""
    if not ray_private.is_driver() or local_clusters.default_address() != nodes.address():
        return
    running = system.running_system_settings()
    if running is None or not running.simulated_region_names or running.data_dir == str(path):
        return
    recorded = system.read_cluster_file(Path(running.data_dir))
    is_meant = path != data_directory(DEFAULT_DATA_DIRECTORY) or (path / "system.json").exists()
    if recorded is not None and recorded.pids and is_meant:
        raise NotAllowed(
            f"using the data directory {path} in the Ray cluster that `raylite up` started for {running.data_dir}",
            f'Call ray.init("local") for a separate cluster, or set RAYLITE_DATA={running.data_dir}.',
        )


backend: Final = RayConnection()
