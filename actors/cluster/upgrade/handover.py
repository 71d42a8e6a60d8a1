"""The steps of an upgrade: check the nodes, start idle processes, drain, stop, and start again.

Stopping is a crash of all actors, and starting is an ordinary start. No step is therefore needed for safety.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from raylite.actors.cluster import (
    cold_check,
    gateways,
    interpreter,
    nodes,
    preflight,
    previous_run,
    ray_calls,
    survey,
    system,
    upgrade_record,
)
from raylite.actors.cluster.launch import RayCluster
from raylite.actors.cluster.upgrade import environments, predecessor
from raylite.actors.startup import cold_location
from raylite.actors.startup.data_directory import DataDirectory
from raylite.policies.placement.actors import host_wish
from raylite.policies.placement.storage_nodes import nodes_eligible_for_followers
from raylite.protocol import limits
from raylite.protocol.config import config_with_overrides
from raylite.protocol.errors import Error, NotAllowed
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX, is_primary_or_replica
from raylite.protocol.system import ROUTING_ACTOR_NAME, Node, Settings
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.registry import GetOverview, RegistryClient

_SPARE_WORKERS: Final = 2
"""Processes on each node for the tasks of the start, and for an actor that the old system did not have."""


class Handover:
    """One run of `raylite upgrade`. The caller holds the cluster's lock on starts. Every method blocks.

    Attributes:
        before: The system that is taken over.
        nodes: The nodes that the new system starts on.
    """

    def __init__(
        self,
        directory: DataDirectory,
        overrides: Mapping[str, float | str] | None,
        hibernate_seconds: float | None,
        retention_seconds: float,
    ) -> None:
        self.before = predecessor.describe()
        options = self.before.options
        identity = directory.read_contents().system_record
        if not (
            identity and identity.system_id == options.system_id and directory.read_cold_storage_address()
        ):
            raise NotAllowed(
                f"upgrading from {directory.path}, which does not record the system's options,",
                "Run the command on the node where `raylite up` ran, with the same data directory.",
            )
        self._directory = directory
        self._overrides = overrides
        self._settings = Settings(
            options.system_id, str(directory.path), b"", options.regions, options.simulates_wan_latency,
            options.simulated_region_names, options.cold,
            options.hibernate_seconds if hibernate_seconds is None else hibernate_seconds,
            retention_seconds or options.retention_seconds, config_with_overrides(overrides, directory.read_config()),
        )  # fmt: skip
        self.nodes = self._find_nodes()

    def _find_nodes(self) -> list[Node]:
        live = nodes.live_nodes()
        used = {*self.before.nodes_by_actor.values()}
        used |= {one.id for one in live if one.id in self.before.storage_nodes and not one.draining}
        if not self.before.storage_nodes <= {one.id for one in live}:  # a restarted node has a new id
            used |= {one.id for one in nodes_eligible_for_followers(live)}
        return [one for one in live if one.id in used]

    def check(self) -> None:
        """Raise an `Error` unless the new system could start on every node. Nothing is changed."""
        stored = self._directory.read_config()
        if self._settings.config.jurisdictions != stored.jurisdictions:
            raise NotAllowed(
                "changing jurisdictions in an upgrade", "Run `raylite down`, and then `raylite up`."
            )
        _raise_for({one.id: "it is draining" for one in self.nodes if one.draining})
        _raise_for(environments.inspect_nodes(self.nodes)[0])
        interpreter.choose(sys.executable)
        storage = [one for one in self.nodes if one.id in self.before.storage_nodes]
        failed: dict[str, str] = {}
        seconds = limits.ACTOR_START_TIMEOUT_SECONDS  # each check may start a process on a node under load
        passed = nodes.scan_data_directories(storage, self._settings.data_dir, failed, seconds=seconds)
        _raise_for(
            {one.id: failed.get(one.id, "it does not respond") for one in storage if one.id not in passed}
        )
        if self._settings.cold:  # a database that starts on another node needs it
            _raise_for(cold_check.find_failing_nodes(storage, self._settings, seconds))
        if self._settings.config.actor_ports != stored.actor_ports:
            preflight.check_node_ports_and_disks(storage, self._settings)

    def prepare(self) -> None:
        """Start a process for each actor, while the old system serves."""
        if not nodes.encoded_registry_start_args():  # an interrupted upgrade has stopped the system already
            return
        for module in environments.ACTOR_MODULES:
            importlib.import_module(module)
        actors = Counter(self.before.nodes_by_actor.values())
        environments.start_idle_workers(
            {node: actors[node.id] + _SPARE_WORKERS for node in self.nodes},
            [*environments.ACTOR_MODULES, *([environments.GATEWAY_MODULE] if self.before.gateways else [])],
        )
        predecessor.store_usage()
        self.before = predecessor.describe()

    def switch(self, on_step: Callable[[str], None]) -> None:
        """Replace all actors. After an interruption, the next `Handover` finds what it needs in the record."""
        # Another node may have moved cold storage. The start must not take the location in use for a new one.
        cold = self._settings.cold or cold_location.COLD_STORAGE_OFF
        self._directory.set_cold_storage_address(cold)
        self._directory.set_last_cold_location(cold)
        on_step("waiting for open transactions")
        predecessor.drain()
        upgrade_record.store(self.before)
        on_step("stopping the old actors")
        previous_run.stop()
        on_step("starting the new actors")
        wanted = self._settings
        settings = system.start_system(
            self._directory,
            wanted.simulated_region_names,
            wanted.regions,
            wan=wanted.simulates_wan_latency,
            cold=cold,
            hibernate_seconds=wanted.hibernate_seconds,
            retention_seconds=wanted.retention_seconds,
            overrides=self._overrides,
            only_nodes={one.id for one in self.nodes},
            start_others=lambda settings: asyncio.run(self._start_hosts_and_gateways(settings)),
        )
        on_step("opening the databases")
        asyncio.run(self._finish(settings))

    def _actors_on_live_nodes(self) -> dict[str, str]:
        live = {one.id for one in self.nodes}
        return {name: node for name, node in self.before.nodes_by_actor.items() if node in live}

    async def _start_hosts_and_gateways(self, settings: Settings) -> None:
        """Start them while the registry waits for its lease. Each host returns to the files of its guests."""
        cluster = RayCluster(settings, ray_calls.call_top_level_actor)
        for name, node in sorted(self._actors_on_live_nodes().items()):
            if name in self.before.gateways:
                await cluster.start_gateway(node, self.before.gateways[name])
            elif name.startswith(HOST_ACTOR_NAME_PREFIX):
                await cluster.start_process(name, host_wish(name, node))

    async def _finish(self, settings: Settings) -> None:
        seconds = limits.ACTOR_START_TIMEOUT_SECONDS
        call = partial(ray_calls.call, seconds=seconds)
        if self.before.routing_policy:
            await call(ROUTING_ACTOR_NAME, "set_policy", self.before.routing_policy)
        for name, node in self._actors_on_live_nodes().items():
            if name in self.before.gateways:
                await gateways.start_gateway(node, self.before.gateways[name], settings)
        # The idle processes end with this one, and the record tells these actors where their files are.
        overview = await RegistryClient(ray_calls.call).perform(GetOverview())
        dedicated = filter(is_primary_or_replica, overview.actors)
        with contextlib.suppress(Error):  # `raylite status` reports a database that does not start
            await asyncio.gather(
                *(retry(partial(call, one, "endpoint"), {Error: seconds}) for one in dedicated)
            )
        upgrade_record.delete()


def _raise_for(problems: Mapping[str, str]) -> None:
    if problems:
        raise Error(
            f"Some nodes are not ready for the upgrade ({'; '.join(survey.describe_node_failures(problems))}). "
            "Nothing was changed. Each node needs this environment at the same path, and access to cold storage."
        )
