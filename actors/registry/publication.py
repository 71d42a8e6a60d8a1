"""Sends the routes of the awake databases to the routing actor."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from raylite.actors.registry.catalogue import Catalogue
from raylite.actors.registry.ports import Cluster
from raylite.policies import limits
from raylite.policies.catalogue import RoutingTable
from raylite.policies.errors import Error

Epoch = Callable[[], Awaitable[int]]
"""The registry's epoch, once it can be asked; raises `Unreachable`."""


class Publication:
    """Tells the routing actor who serves which database, and never what is older than what it knows."""

    def __init__(self, catalogue: Catalogue, cluster: Cluster, epoch: Epoch) -> None:
        self._catalogue, self._cluster, self._epoch = catalogue, cluster, epoch
        self._version = 0
        self._silences = 0
        self._in_turn = asyncio.Lock()

    async def publish(self, name: str = "") -> None:
        """Tells it of all databases, or what has become of this one; raises an `Error`.

        Of one alone only whoever knows all that was said before: else `see_to_routing` tells it everything.
        """
        async with self._in_turn:
            # Taken before the catalogue is read, and above all of an earlier reign: whoever was stopped in between and
            # goes on later replaces nothing newer.
            epoch = await self._epoch()
            before, self._version = self._version, max(self._version + 1, epoch << 32)
            if name and before >> 32 == epoch:
                entries, since = await self._catalogue.named(name), before
            else:
                entries, since = await self._catalogue.awake(), 0
            routes = {one.name: one.route for one in entries if one.members is not None and not one.asleep}
            gone = (name,) if since and name not in routes else ()
            await self._cluster.publish(RoutingTable(self._version, routes, since=since, gone=gone))

    async def see_to_routing(self) -> None:
        """Gives the routing actor the table if it has another one, and replaces it if it hangs; does not raise."""
        try:
            if await self._cluster.published() != self._version or not self._version:
                await self.publish()
            self._silences = 0
        except Error:
            self._silences += 1
        if self._silences >= limits.HEALTH_SILENCES:
            self._silences = 0
            with contextlib.suppress(Error):
                await self._cluster.replace_routing()
                await self.publish()
