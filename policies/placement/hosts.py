"""Decides which databases run in hosts, which host gets a primary or replica, and when another host starts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

import msgspec

from raylite.policies.config import Config
from raylite.policies.hosting import PlacementMode

GUESTS_BEFORE_NEW_HOST: Final = 64
"""Number of primaries and replicas that every shared host of a region must run before another host starts.

A smaller number would not be worth another process.
"""
_GUEST_SLOTS_PER_RESERVED_SLOT: Final = 8
"""A shared host keeps its capacity divided by this number free, so a waking database rarely waits for an eviction."""


class HostLoad(msgspec.Struct, frozen=True):
    """A host's node, and how many primaries and replicas it runs. `max_guests` is 0 while it can accept none."""

    name: str
    node: str
    guest_count: int
    max_guests: int


def effective_placement_mode(placement: str, config: Config) -> PlacementMode:
    """Return the placement mode that applies to a database: its own setting, or the system's if its own is `auto`."""
    return PlacementMode(config.placement if placement == PlacementMode.AUTO else placement)


def max_dedicated_databases(config: Config, nodes: int) -> int:
    """Return how many databases automatic placement may run in their own Ray actors, instead of in shared hosts."""
    return config.dedicated_per_node * max(1, nodes)


def choose_host(hosts: Sequence[HostLoad], node: str = "") -> str:
    """Return the least loaded host that is not full, or "".

    A host on `node`, which has the database's files, is preferred.
    """
    with_free_slot = [host for host in hosts if host.guest_count < host.max_guests]
    best = min(
        with_free_slot,
        key=lambda host: (bool(node) and host.node != node, host.guest_count, host.name),
        default=None,
    )
    return best.name if best else ""


def choose_host_for_wake(hosts: Sequence[HostLoad], node: str) -> str:
    """Return a shared host for a database that wakes from hibernation. Skip hosts much fuller than the emptiest.

    Otherwise the choice is that of `choose_host`. Skipping overrides the preference for `node`, so that the hosts of a
    new node get databases too.
    """
    with_free_slot = [host for host in hosts if host.guest_count < host.max_guests]
    fewest = min((host.guest_count for host in with_free_slot), default=0)
    return choose_host(
        [
            host
            for host in with_free_slot
            if host.guest_count <= fewest + _reserved_guest_slots(host.max_guests)
        ],
        node,
    )


def needs_another_host(hosts: Sequence[HostLoad], *, for_primary: bool) -> bool:
    """Return whether a region should start another shared host. A replica justifies one only if every host is full."""
    if not for_primary:
        return all(host.guest_count >= host.max_guests > 0 for host in hosts)
    return all(
        host.max_guests and host.guest_count >= min(GUESTS_BEFORE_NEW_HOST, host.max_guests // 2)
        for host in hosts
    )


def choose_node_for_host(
    hosts: Sequence[HostLoad], nodes: Sequence[str], hosts_per_node: int, head: str = ""
) -> str | None:
    """Return the node for a region's next host, "" for any node, or None if the region has its maximum.

    Ray's head node `head` gets a host only when all other nodes have `hosts_per_node` hosts, because no actor can
    restart while the head is down.
    """
    if len(hosts) >= hosts_per_node * max(1, len(nodes)):
        return None
    used = Counter(host.node for host in hosts)
    return min(
        nodes, key=lambda node: (used[node] >= hosts_per_node, node == head, used[node], node), default=""
    )


def guest_count_to_evict(guest_count: int, max_guests: int) -> int:
    """Return how many primaries and replicas a host must close to have its reserve of free slots again."""
    return max(0, guest_count - max_guests + _reserved_guest_slots(max_guests))


def _reserved_guest_slots(max_guests: int) -> int:
    return max(1, max_guests // _GUEST_SLOTS_PER_RESERVED_SLOT)
