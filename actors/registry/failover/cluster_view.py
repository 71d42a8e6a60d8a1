"""Tells the standby and the gateways what they need to know in order to act without this registry."""

from __future__ import annotations

import asyncio
from typing import Final

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.gate import CatalogueGate
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.dispatch import Dispatcher, Needs, handles
from raylite.actors.registry.failover.own_health import OwnHealth
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import PRIMARY_DRAIN_TIMEOUT_SECONDS
from raylite.policies.failover import PrimaryReport
from raylite.protocol import limits
from raylite.protocol.quorum import Members
from raylite.protocol.standby import ClusterView
from raylite.runtime.ports.registry import FinishChanges, GetClusterView, GetStorageEndpoints
from raylite.runtime.stream.handshake import Endpoint

_HAND_BACK_SECONDS: Final = 0.9 * limits.ACTOR_STATUS_TIMEOUT_SECONDS
"""Time that a standby gives users' changes to end. It is less than the next registry waits before it takes over."""


class ClusterViewer:
    """Describes the cluster from memory. Its callers poll, so no handler waits for the catalogue."""

    def __init__(
        self,
        primary: CataloguePrimary,
        gate: CatalogueGate,
        databases: DatabaseEntryStore,
        node_monitor: FollowerNodeMonitor,
        locations: ActorLocations,
        hosts: HostPool,
        own_health: OwnHealth,
        dispatcher: Dispatcher,
    ) -> None:
        self._catalogue_primary = primary
        self._gate = gate
        self._databases = databases
        self._node_monitor = node_monitor
        self._locations = locations
        self._hosts = hosts
        self._own_health = own_health
        self._dispatcher = dispatcher

    def probes_by_node(self) -> dict[str, list[str]]:
        """Return the followers and hosts of each live storage node."""
        monitor = self._node_monitor
        probes: dict[str, list[str]] = {}
        for site in monitor.follower_locations:
            if (
                site.node in monitor.last_live_nodes
                and site.follower not in monitor.followers_stopped_by_drain
            ):
                probes.setdefault(site.node, []).append(site.follower)
        for host in self._hosts.hosts_in_use:
            probes.get(self._hosts[host].node, []).append(host)
        return probes

    @handles(GetClusterView, Needs.NOTHING)
    async def view_and_health(self, _: GetClusterView) -> tuple[ClusterView | None, PrimaryReport]:
        if not (self._gate.is_open and self._node_monitor.last_live_nodes):
            return None, self._own_health.report
        view = ClusterView(
            tuple(self._node_monitor.last_live_nodes.values()),
            self._node_monitor.follower_locations,
            self._catalogue_primary.members,
            self._catalogue_primary.position,
            dict(self._locations.nodes),
            self.probes_by_node(),
            tuple(self._locations.displaced),
            self._locations.losses_by_node(),
            self._locations.registry_returns,
        )
        return view, self._own_health.report

    @handles(GetStorageEndpoints, Needs.NOTHING)
    async def storage_endpoints(
        self, _: GetStorageEndpoints
    ) -> tuple[Members, list[tuple[Endpoint, list[str]]]] | None:
        watch = self._locations.watch
        probes = self.probes_by_node()
        nodes = [(endpoint, probes[node]) for node, endpoint in watch.endpoints.items() if node in probes]
        is_complete = self._gate.is_open and (watch.has_quorum or len(probes) == 1)
        return (self._catalogue_primary.members, nodes) if is_complete else None

    @handles(FinishChanges, Needs.NOTHING)
    async def finish_changes(self, _: FinishChanges) -> None:
        with self._dispatcher.refusing_changes():
            await asyncio.gather(
                self._dispatcher.wait_for_changes(_HAND_BACK_SECONDS),
                self._databases.finish_changes(PRIMARY_DRAIN_TIMEOUT_SECONDS),
            )
