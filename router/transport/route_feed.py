"""A client's subscription to route changes: a long poll of the routing actor, and batched subscription updates."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.routes import RouteChanges
from raylite.protocol.system import ROUTING_ACTOR_NAME
from raylite.runtime.ports.actors import RoutingActorMethods
from raylite.runtime.ports.rpc import ActorMethodCaller, make_actor_proxy

SUBSCRIPTION_BATCH_DELAY_SECONDS: Final = 0.05
"""The delay before subscribing to new databases, so that it does not compete with a database's first query."""
PAUSE_BETWEEN_SUBSCRIPTIONS_SECONDS: Final = 0.25
"""Pause between two updates of the subscription. Each costs two calls, and a failed query asks the registry anyway."""
PAUSE_BETWEEN_POLLS_SECONDS: Final = 0.02
"""Pause between polls, which lets a burst of changes travel in one response."""


class RouteSubscription:
    """A subscription to route changes at the routing actor.

    `names` is a live view of the databases to subscribe to. `apply` is called with each set of changes.

    Attributes:
        is_connected: Whether the last poll succeeded.
    """

    def __init__(
        self, call: ActorMethodCaller, names: Collection[str], apply: Callable[[RouteChanges], None]
    ) -> None:
        self._call = call
        self._names = names
        self._on_changes = apply
        self._id = ""
        self._version = 0
        self._sequence = 0
        self._unsent: dict[str, None] = {}
        self._names_changed = asyncio.Event()
        self.is_connected = False

    def on_database_added_or_removed(self, name: str) -> None:
        """Queue an update for the routing actor, after a database joined or left the set of subscribed names."""
        if self._id:  # otherwise all names are sent once there is one
            self._unsent[name] = None
            self._names_changed.set()
            if len(self._unsent) > 2 * len(self._names):
                # The routing actor is down: start again when it is back.
                self._id = ""
                self._unsent = {}

    async def poll_route_changes_forever(self) -> None:
        """Long-poll the routing actor for route changes, and apply them. Run until cancelled."""
        while True:
            routing = make_actor_proxy(
                RoutingActorMethods,
                self._call,
                ROUTING_ACTOR_NAME,
                limits.ROUTE_LONG_POLL_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS,
            )
            try:
                changes = await routing.watch(self._id, self._version)
            except Error:
                self.is_connected = False
                await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
                continue
            if changes.subscription_id != self._id:
                self._id = changes.subscription_id
                self._unsent = dict.fromkeys(self._names)
                self._names_changed.set()
            self._version = changes.response_sequence_number
            self.is_connected = True
            self._on_changes(changes)
            await asyncio.sleep(PAUSE_BETWEEN_POLLS_SECONDS)

    async def send_subscription_updates(self) -> None:
        """Tell the routing actor which databases were added to the subscription or removed. Run until cancelled."""
        while True:
            await self._names_changed.wait()
            await asyncio.sleep(SUBSCRIPTION_BATCH_DELAY_SECONDS)
            self._names_changed.clear()
            batch = self._unsent
            self._unsent = {}
            if not batch:
                continue
            add = [name for name in batch if name in self._names]
            remove = [name for name in batch if name not in self._names]
            self._sequence += 1
            try:
                await make_actor_proxy(
                    RoutingActorMethods, self._call, ROUTING_ACTOR_NAME
                ).update_route_subscription(self._id, self._sequence, add, remove)
            except Error:
                for name in batch:
                    self.on_database_added_or_removed(name)
            await asyncio.sleep(PAUSE_BETWEEN_SUBSCRIPTIONS_SECONDS)
