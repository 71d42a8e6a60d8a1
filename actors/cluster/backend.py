"""The client's backend for Ray: joins a cluster or starts an embedded node, and starts a system there if necessary."""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cluster import drain_requests, nodes, ray_actors, ray_calls, ray_private, system
from raylite.actors.cluster.head import run_head_request
from raylite.actors.ports.client import StartOptions
from raylite.actors.startup import cold_location, data_format
from raylite.actors.startup.data_directory import DataDirectory
from raylite.policies import limits
from raylite.policies.placement.draining import NodeNames
from raylite.policies.placement.node_report import NodeReport
from raylite.policies.system import Settings


class RayConnection:
    """This process's connection to Ray. Implements `RayBackend`. Only one thread at a time may connect or close.

    Attributes:
        _cluster: The name of the connected cluster. See `nodes.cluster_name`.
        _address: The address of the cluster that was last connected.
        _owns_connection: Whether raylite called `ray.init`, and must therefore call `ray.shutdown`.
        _node: How to join the Ray node that this process started.
        _locked_directory: The data directory that this process has locked for an embedded node.
    """

    peers = ray_calls.peers
    send = staticmethod(ray_actors.send)

    def __init__(self) -> None:
        self._cluster = self._address = ""
        self._owns_connection = False
        self._node: system.ClusterFile | None = None
        self._locked_directory: DataDirectory | None = None

    @property
    def is_connected(self) -> bool:
        """Whether this process is still connected to the Ray cluster that `connect` joined."""
        return nodes.cluster_name() == self._cluster

    @property
    def has_embedded_node(self) -> bool:
        """Whether this process has started a Ray node."""
        return self._node is not None

    def can_join(self, path: Path, *, use_current: bool) -> bool:
        """Return whether a Ray cluster is running for this data directory."""
        system.check_not_ray_client()
        if (use_current and nodes.is_connected()) or "RAY_ADDRESS" in os.environ:
            return True
        recorded = system.read_cluster_file(path)
        if recorded is None:
            return False
        if recorded.is_joinable:
            return True
        recorded.check_stopped(path)
        return False

    def connect(self, address: str | None, path: Path, cold: str = "") -> None:
        """Connect this process to Ray unless it is connected already. Remember the cluster's name and address."""
        if not nodes.is_connected():
            self._init_ray(address or os.environ.get("RAY_ADDRESS"), path, cold)
        self._cluster, self._address = nodes.cluster_name(), nodes.address()

    def _init_ray(self, address: str | None, path: Path, cold: str) -> None:
        system.check_not_ray_client(address or "")
        self._owns_connection = True
        recorded = system.read_cluster_file(path)
        if (
            recorded is not None
            and (address is None or recorded.matches_address(address))
            and recorded.is_joinable
        ):
            system.join(recorded)  # with its token
            return
        if address is not None and address != "local":
            system.start_ray(address)
            return
        data_format.check(path, cold_location.absolute(cold))
        if address is None:
            directory = DataDirectory(path)
            directory.lock()
            self._locked_directory = directory
            if (recorded := system.read_cluster_file(path)) is not None:  # read again, now under the lock
                recorded.check_stopped(path)
        self._start_node()

    def _start_node(self) -> None:
        system.start_ray("local")
        self._node = system.ClusterFile(
            nodes.address(), ray_private.cluster_token(), (), python_prefix=sys.prefix
        )

    def running_settings(self) -> Settings | None:
        """Return the settings of the raylite system that runs in the connected Ray cluster, or None if none runs."""
        return system.running_settings()

    def start(self, path: Path, options: StartOptions) -> Settings:
        """Start a raylite system, or join the one that another process is starting. Return its settings."""
        is_embedded = self._locked_directory is not None
        start = partial(
            system.start_system,
            virtual=options.region_names if is_embedded or options.always_simulate else (),
            regions=options.regions,
            wan=options.wan,
            cold=options.cold,
            hibernate_seconds=options.hibernate_seconds,
            retention_seconds=options.retention_seconds,
            overrides=options.overrides,
        )
        if self._node is None:  # otherwise it was checked before the node started
            data_format.check(path, cold_location.absolute(options.cold))
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self._locked_directory is None:
            with nodes.cluster_lock("the start of the system", limits.BOOTSTRAP_SECONDS):
                return system.running_settings() or start(DataDirectory(path))
        settings = start(self._locked_directory)
        assert self._node is not None, "the owner of a directory has started a node"
        system.write_cluster_file(path, self._node)
        return settings

    def previous_address(self) -> str:
        """Return the address of the cluster that was last connected, if something still listens there."""
        return self._address if system.is_listening(self._address) else ""

    def disown_connection(self) -> None:
        """Give up ownership of the Ray connection, so that `close` does not call `ray.shutdown`."""
        self._owns_connection = False

    def flush(self) -> str:
        """Upload all acknowledged writes to cold storage, if this process runs an embedded Ray node.

        Return a warning if the upload fails, and "" otherwise.
        """
        if self._node is None or not self.is_connected:  # the program may have shut Ray down itself
            return ""
        from raylite.actors.cluster import final_upload  # noqa: PLC0415 - it imports the primary's code

        report = final_upload.run(self._node, closing=True)
        return str(report) if report.reason else ""

    def close(self) -> None:
        """Disconnect from Ray if raylite has connected, which stops an embedded node. Unlock the data directory."""
        if self._owns_connection:
            system.leave()
            self._owns_connection = False
        node, self._node = self._node, None
        if self._locked_directory is not None:
            if node is not None:
                system.forget_cluster_file(self._locked_directory.path, node)
            self._locked_directory.unlock()
            self._locked_directory = None

    async def node_names(self) -> list[NodeNames]:
        """Return the id, IP address and host name of every node that Ray lists, alive or dead."""
        return await run_head_request(drain_requests.node_names)

    async def node_regions(self) -> list[str]:
        """Return the regions of the live nodes."""
        return sorted({node.region for node in await run_head_request(nodes.live_nodes)})

    async def node_report(self) -> NodeReport:
        """Return the Ray nodes that raylite keeps in use, each with the reason."""
        return await run_head_request(nodes.report)

    async def followers(self) -> list[str]:
        """Return the actor names of all followers, as recorded in the GCS."""
        plan = await run_head_request(nodes.load_plan)
        return [site.follower for site in plan.sites] if plan else []


backend: Final = RayConnection()
