"""The updates of routes and health that the routing actor sends to clients."""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.protocol.catalogue import ActorPlacement, RouteEntry
from raylite.protocol.status import ActorHealth

MAX_CACHED_ROUTES_PER_CLIENT: Final = 50_000
"""Maximum number of databases whose routes one client caches and subscribes to."""
ROUTES_PER_MESSAGE: Final = 1000
"""The most routes in a message to or from the routing actor. Handling one must not stall an event loop."""


class RouteChanges(msgspec.Struct, frozen=True):
    """The routing actor's response to a client's poll: the subscribed routes that have changed.

    A route says where a database's primary and replicas run.

    Attributes:
        subscription_id: The id of the client's subscription. A new id means that the subscription has no
            databases, so the client must subscribe to them again.
        response_sequence_number: The sequence number of this response. The next poll acknowledges it.
        pickled_routing_policy: The pickled routing policy, b"" for the default, or None if the client has it.
        routes: Routes by database name. A database that is hibernating or deleted has None.
        health_by_actor: The health of the primaries and replicas in `routes`, by actor name.
        silent_hosts: All hosts that do not respond. Their guests are down, whatever `health_by_actor` says.
        avoided_replicas: See `RoutingTable`. They are down too, and clients stop waiting for them.
    """

    subscription_id: str
    response_sequence_number: int
    pickled_routing_policy: bytes | None = None
    routes: dict[str, RouteEntry | None] = {}
    health_by_actor: dict[str, ActorHealth] = {}
    silent_hosts: frozenset[str] = frozenset()
    avoided_replicas: frozenset[str] = frozenset()


def replicas_and_primary(route: RouteEntry) -> tuple[ActorPlacement, ...]:
    """Return the locations of a database's replicas, followed by the location of its primary."""
    return (*route.replicas, route.primary)


def take_newest_names(changed: dict[str, None]) -> list[str]:
    """Remove and return the last `ROUTES_PER_MESSAGE` names of an ordered set."""
    return [changed.popitem()[0] for _ in range(min(len(changed), ROUTES_PER_MESSAGE))][::-1]
