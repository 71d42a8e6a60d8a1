"""A client's subscription to route changes: a long poll of the routing actor, and batched subscription updates."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from raylite.actors.ports.actors import RoutingMethods
from raylite.actors.ports.rpc import ActorCall, remote
from raylite.policies import limits
from raylite.policies.errors import Error
from raylite.policies.routes import RouteChanges
from raylite.policies.system import ROUTING

SUBSCRIBE_DELAY_SECONDS: Final = 0.05
"""The delay before subscribing to new databases, so that it does not compete with a database's first query."""
POLL_PAUSE_SECONDS: Final = 0.02
"""Pause between polls, which lets a burst of changes travel in one response."""


class RouteSubscription:
    """A subscription to route changes at the routing actor.

    `names` is a live view of the databases to subscribe to. `apply` is called with each set of changes.

    Attributes:
        is_connected: Whether the last poll succeeded.
    """

    def __init__(
        self, call: ActorCall, names: Collection[str], apply: Callable[[RouteChanges], None]
    ) -> None:
        self._call, self._names, self._apply = call, names, apply
        self._subscription, self._version, self._sequence = "", 0, 0
        self._unsent_names: dict[str, None] = {}
        self._unsent_names_event = asyncio.Event()
        self.is_connected = False

    def changed(self, name: str) -> None:
        """Queue a subscription update for a database that was added to `names` or removed from it."""
        if self._subscription:  # otherwise all names are sent once there is one
            self._unsent_names[name] = None
            self._unsent_names_event.set()
            if len(self._unsent_names) > 2 * len(
                self._names
            ):  # the routing actor is down: start again when it is back
                self._subscription, self._unsent_names = "", {}

    async def poll(self) -> None:
        """Long-poll the routing actor for route changes, and apply them. Run until cancelled."""
        while True:
            routing = remote(
                RoutingMethods, self._call, ROUTING, limits.ROUTE_POLL_SECONDS + limits.CALL_SECONDS
            )
            try:
                changes = await routing.watch(self._subscription, self._version)
            except Error:
                self.is_connected = False
                await asyncio.sleep(limits.RETRY_SECONDS)
                continue
            if changes.subscription != self._subscription:
                self._subscription, self._unsent_names = changes.subscription, dict.fromkeys(self._names)
                self._unsent_names_event.set()
            self._version, self.is_connected = changes.version, True
            self._apply(changes)
            await asyncio.sleep(POLL_PAUSE_SECONDS)

    async def send_name_changes(self) -> None:
        """Tell the routing actor which databases were added to the subscription or removed. Run until cancelled."""
        while True:
            await self._unsent_names_event.wait()
            await asyncio.sleep(SUBSCRIBE_DELAY_SECONDS)
            self._unsent_names_event.clear()
            batch, self._unsent_names = self._unsent_names, {}
            if not batch:
                continue
            add = [name for name in batch if name in self._names]
            remove = [name for name in batch if name not in self._names]
            self._sequence += 1
            try:
                await remote(RoutingMethods, self._call, ROUTING).subscribe(
                    self._subscription, self._sequence, add, remove
                )
            except Error:
                for name in batch:
                    self.changed(name)
                await asyncio.sleep(limits.RETRY_SECONDS)
