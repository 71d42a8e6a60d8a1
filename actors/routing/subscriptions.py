"""Tracks which databases each client uses, and which of their changes the client has not received yet."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from raylite.protocol import limits
from raylite.protocol.routes import MAX_CACHED_ROUTES_PER_CLIENT, take_newest_names
from raylite.runtime.platform.machine import token_hex
from raylite.runtime.platform.tasks import wait_for_event

MAX_ROUTE_SUBSCRIPTIONS: Final = 10_000
"""The number of clients that the routing actor tracks at most. A client that was dropped subscribes again."""
SUBSCRIPTION_EXPIRY_SECONDS: Final = 3 * limits.ROUTE_LONG_POLL_SECONDS
"""Time without a poll after which a client's route subscription is dropped."""


class ClientRouteSubscription:
    """The databases whose route changes one client receives. Dictionaries serve as ordered sets.

    Attributes:
        database_names: The databases that the client uses.
        changed_databases: Those of them that changed after the last response.
        last_response_version: The number of the last response.
        last_subscribe_request_number: The sequence number of the client's last request to change `database_names`.
        needs_routing_policy: Whether the next response must carry the routing policy.
        has_changes_event: Set while there is something to send.
    """

    def __init__(self) -> None:
        self.id = token_hex(8)
        self.database_names: dict[str, None] = {}
        self.changed_databases: dict[str, None] = {}
        self.last_response_version = self.last_subscribe_request_number = 0
        self.last_polled_at = 0.0
        self.needs_routing_policy = True
        self.has_changes_event = asyncio.Event()
        self.has_changes_event.set()
        self._last_databases: list[str] = []

    async def wait_for_change(self, acknowledged: int) -> None:
        """Wait up to `ROUTE_LONG_POLL_SECONDS` for a change to a subscribed route.

        `acknowledged` is the number of the last response that the client received. Return at once if it
        missed a later one.
        """
        if acknowledged != self.last_response_version:
            return
        await wait_for_event(self.has_changes_event, limits.ROUTE_LONG_POLL_SECONDS)

    def take_changed_databases(self, acknowledged: int) -> list[str]:
        """Advance the response version, and return the names of the databases whose routes the response must carry.

        These are the changed databases and, if the client missed the last response, the databases in that response.
        The oldest changes beyond `ROUTES_PER_MESSAGE` stay for the next response.
        """
        if acknowledged != self.last_response_version:  # the client did not receive the last response
            self.changed_databases |= {
                name: None for name in self._last_databases if name in self.database_names
            }
            self.needs_routing_policy = True
        self._last_databases = take_newest_names(self.changed_databases)
        self.last_response_version += 1
        if self.changed_databases:
            self.has_changes_event.set()
        else:
            self.has_changes_event.clear()
        return self._last_databases


class ClientRouteSubscriptions:
    """All clients' route subscriptions. They are indexed by database, so a change costs nothing for other clients."""

    def __init__(self) -> None:
        self._by_id: OrderedDict[str, ClientRouteSubscription] = OrderedDict()
        self._by_database: dict[str, dict[str, ClientRouteSubscription]] = {}

    def renew_or_create_subscription(self, subscription_id: str) -> ClientRouteSubscription:
        """Renew and return a polling client's subscription, or a new one if the id is unknown.

        Also drop the subscriptions that have expired.
        """
        now = asyncio.get_running_loop().time()
        subscriber = self._by_id.pop(subscription_id, None) or ClientRouteSubscription()
        subscriber.last_polled_at = now
        self._by_id[subscriber.id] = subscriber
        while True:
            oldest = next(iter(self._by_id.values()))
            if (
                len(self._by_id) <= MAX_ROUTE_SUBSCRIPTIONS
                and now - oldest.last_polled_at < SUBSCRIPTION_EXPIRY_SECONDS
            ):
                return subscriber
            self._unsubscribe_from_databases(self._by_id.pop(oldest.id), [*oldest.database_names])

    def update_subscription(
        self, subscription_id: str, sequence: int, add: Iterable[str], remove: Iterable[str]
    ) -> None:
        """Add and remove databases in a subscription. Ignore an unknown subscription and an out-of-order request."""
        subscriber = self._by_id.get(subscription_id)
        if subscriber is None or sequence <= subscriber.last_subscribe_request_number:
            return
        subscriber.last_subscribe_request_number = sequence
        self._unsubscribe_from_databases(subscriber, remove)
        for name in add:
            if (
                name in subscriber.database_names
                or len(subscriber.database_names) < MAX_CACHED_ROUTES_PER_CLIENT
            ):
                subscriber.database_names[name] = subscriber.changed_databases[name] = None
                self._by_database.setdefault(name, {})[subscriber.id] = subscriber
                subscriber.has_changes_event.set()

    def notify_route_changes(self, names: Iterable[str]) -> None:
        """Mark these databases as changed, and end the long polls of the clients that subscribe to them."""
        for name in names:
            for one in self._by_database.get(name, {}).values():
                one.changed_databases[name] = one.changed_databases.pop(name, None)
                one.has_changes_event.set()

    def notify_all_subscribers(self, *, policy: bool = False, routes: bool = False) -> None:
        """Wake every client's long poll. With `policy` resend the routing policy, and with `routes` all routes."""
        for one in self._by_id.values():
            one.needs_routing_policy |= policy
            if routes:
                one.changed_databases |= one.database_names
            one.has_changes_event.set()

    def _unsubscribe_from_databases(
        self, subscription: ClientRouteSubscription, names: Iterable[str]
    ) -> None:
        for name in names:
            if name in subscription.database_names:
                del subscription.database_names[name], self._by_database[name][subscription.id]
                subscription.changed_databases.pop(name, None)
                if not self._by_database[name]:
                    del self._by_database[name]
