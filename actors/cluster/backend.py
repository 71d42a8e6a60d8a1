"""The client's backend for Ray: joins a cluster or starts an embedded node, and starts a system there if necessary."""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cluster import drain_requests, nodes, ray_actors, ray_calls, ray_node, ray_private, system
from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.head_probe import check_head_responds
from raylite.actors.startup import cold_location, data_format
from raylite.actors.startup.data_directory import DataDirectory
from raylite.policies.placement.draining import NodeIdentifiers
from raylite.policies.placement.node_report import NodeReport
from raylite.protocol import limits
from raylite.protocol.system import Settings
from raylite.runtime.ports.client import SystemStartOptions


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

    def connect(self, address: str | None, path: Path, cold: str = "", *, dashboard: bool = True) -> None:
        """Connect this process to Ray unless it is connected already. Remember the cluster's name and address."""
        if not nodes.is_connected():
            self._init_ray(address or os.environ.get("RAY_ADDRESS"), path, cold, dashboard)
        self._name = nodes.cluster_name()
        self._address = nodes.address()

    def _init_ray(self, address: str | None, path: Path, cold: str, dashboard: bool) -> None:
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
        data_format.check_stored_format_versions(path, cold_location.absolute_cold_storage_address(cold))
        if address is None:
            directory = DataDirectory(path)
            directory.lock()
            self._locked_directory = directory
            if (recorded := system.read_cluster_file(path)) is not None:  # read again, now under the lock
                recorded.raise_if_processes_remain(path)
        self._start_local_ray_node(dashboard)

    def _start_local_ray_node(self, dashboard: bool) -> None:
        system.connect_or_start_ray("local", dashboard=dashboard)
        self._join_info = system.ClusterFile(
            nodes.address(), ray_private.cluster_auth_token(), (), python_prefix=sys.prefix
        )

    def settings_of_running_system(self) -> Settings | None:
        return system.running_system_settings()

    def start_system(self, path: Path, options: SystemStartOptions) -> Settings:
        """Start a raylite system, or join the one that another process is starting. Return its settings."""
        is_embedded = self._locked_directory is not None
        start = partial(
            system.start_system,
            virtual=options.simulated_region_names
            if is_embedded or options.simulate_regions_on_any_node
            else (),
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
        if self._locked_directory is None:
            with nodes.cluster_lock("the start of the system", limits.BOOTSTRAP_WAIT_SECONDS):
                return system.running_system_settings() or start(DataDirectory(path))
        settings = start(self._locked_directory)
        assert self._join_info is not None, "the owner of a directory has started a node"
        system.write_cluster_file(path, self._join_info)
        return settings

    def previous_cluster_address(self) -> str:
        return self._address if system.is_listening(self._address) else ""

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


backend: Final = RayConnection()
