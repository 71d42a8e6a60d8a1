"""Keeps a gateway on every storage node, as `raylite serve --every-node` has asked (docs/operations/gateways.md)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec

from raylite.actors.registry.catalogue.gateways import GatewayStore
from raylite.actors.registry.dispatch import Needs, handles
from raylite.protocol.gateways import GatewayOptions, gateway_name
from raylite.protocol.status import SystemOverview
from raylite.protocol.system import FollowerLocation, NodeSuitability, Settings
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.registry import GetKeptGateways, KeepGateways

START_INTERVAL_SECONDS: Final = 15.0
"""The shortest time between two starts of one gateway, whose process may be unable to start."""


class GatewayKeeper:
    """Starts the gateways that the catalogue asks for and that do not exist.

    It stops none. A gateway ends with its node, in its node's drain, or by `raylite serve --stop`.
    """

    def __init__(
        self,
        store: GatewayStore,
        cluster: Cluster,
        follower_locations: Callable[[], Sequence[FollowerLocation]],
        settings: Settings,
    ) -> None:
        self._store = store
        self._cluster = cluster
        self._follower_locations = follower_locations
        self._settings = settings
        self._started_at: dict[str, float] = {}
        self._lock = asyncio.Lock()
        self._may_have_work = True
        self._wanted_names: tuple[str, ...] = ()

    @handles(GetKeptGateways, Needs.QUORUM)
    async def kept(self, operation: GetKeptGateways) -> GatewayOptions | None:
        return (await self._store.options_by_port()).get(operation.port)

    @handles(KeepGateways, Needs.QUORUM)
    async def keep(self, operation: KeepGateways) -> None:
        """Record the options for a port, or withdraw them. Afterwards no gateway starts with earlier options."""
        port, options = operation.port, operation.options
        async with self._lock:
            self._may_have_work = True  # even a write that raises may have committed
            self._started_at.clear()
            self._wanted_names = ()
            await (self._store.put(options) if options else self._store.remove(port))

    def add_gateways_to_overview(self, overview: SystemOverview) -> SystemOverview:
        """Return the overview with the gateways that should run, so that the status reports a missing one."""
        return msgspec.structs.replace(overview, actors=(*overview.actors, *self._wanted_names))

    async def check(self) -> None:
        """Start the missing gateways. Make no call while the catalogue asks for none."""
        if self._may_have_work:
            async with self._lock:
                # The read needs the lease, so a registry that was replaced starts nothing.
                if kept := await self._store.options_by_port():
                    await self._start_missing(kept.values())
                else:
                    self._may_have_work = False

    async def _start_missing(self, kept: Collection[GatewayOptions]) -> None:
        # The names come first. If a drain has stopped a gateway, the list of nodes then shows that drain.
        running = await self._cluster.gateway_names()
        storage = {site.node for site in self._follower_locations()}
        wanted = {
            gateway_name(node.id, options.port): (node, options)
            for node in await self._cluster.live_nodes()
            if node.id in storage and node.suitability < NodeSuitability.EXCLUDED
            for options in kept
        }
        self._wanted_names = tuple(wanted)
        self._started_at = {name: at for name, at in self._started_at.items() if name in wanted}
        for name, (node, options) in wanted.items():
            if (
                name not in running
                and boottime() - self._started_at.get(name, -math.inf) >= START_INTERVAL_SECONDS
            ):
                await self._cluster.start_gateway(node.id, options.for_node(node, self._settings))
                self._started_at[name] = boottime()
