"""Decides which databases run in hosts, which host gets a primary or replica, and when another host starts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

import msgspec

from raylite.protocol.config import Config
from raylite.protocol.hosting import PlacementMode

GUESTS_PER_HOST_BEFORE_SCALE_OUT: Final = 64
"""Number of primaries and replicas that every shared host of a region must run before another host starts.

A smaller number would not be worth another process.
"""
GUESTS_PER_OPEN_GUEST: Final = 4
"""How many guests a host runs for each that can have its file open. The others are primaries with closed files."""
MAX_RUNNING_GUESTS_PER_HOST: Final = 1000
"""The most running guests of a host with a smaller capacity. A primary with a closed file still takes memory."""
MAX_GUESTS_PER_HOST: Final = 30_000
"""The most guests of a host, including those that sleep. Each lengthens a failover."""
_HOST_HEADROOM_DIVISOR: Final = 8
"""A shared host keeps its capacity divided by this number free, so a waking database rarely waits for an eviction."""


class HostActorOccupancy(msgspec.Struct, frozen=True):
    """A host actor's node, and how many primaries and replicas (guests) it runs and can run.

    `max_primaries_and_replicas` is 0 while the host actor can accept none.
    """

    name: str
    node: str
    primary_and_replica_count: int
    max_primaries_and_replicas: int

    @property
    def has_room(self) -> bool:
        return self.primary_and_replica_count < self.max_primaries_and_replicas

    @property
    def has_headroom(self) -> bool:
        """Whether another guest would cause no eviction."""
        return not guest_count_to_evict(self.primary_and_replica_count + 1, self.max_primaries_and_replicas)


def effective_placement_mode(placement: str, config: Config) -> PlacementMode:
    """Return the mode that decides whether a database gets its own Ray actors or shares host actors.

    It is the database's own setting, `placement`. If that is `auto`, the system's setting applies.
    """
    return PlacementMode(config.placement if placement == PlacementMode.AUTO else placement)


def max_databases_with_own_actors(config: Config, nodes: int) -> int:
    """Return how many databases raylite may automatically give their own Ray actors, on this many nodes.

    The other databases share host actors.
    """
    return config.dedicated_per_node * max(1, nodes)


def max_running_guests(open_capacity: int, primaries: int = MAX_RUNNING_GUESTS_PER_HOST) -> int:
    """Return how many guests can run in a host that runs this many primaries.

    Only primaries can close their files. The result therefore never leaves room for more than `open_capacity` replicas.
    """
    with_closed = min(
        open_capacity + primaries, GUESTS_PER_OPEN_GUEST * open_capacity, MAX_RUNNING_GUESTS_PER_HOST
    )
    return max(open_capacity, with_closed)


def max_guests_of_host(max_awake: int, able_to_sleep: int) -> int:
    """Return the capacity of a host with room for `max_awake` guests besides those that sleep or can sleep.

    Each of the latter adds its own slot and its share of the headroom, so it causes no eviction below
    `MAX_GUESTS_PER_HOST`.
    """
    return min(MAX_GUESTS_PER_HOST, max_awake + able_to_sleep + able_to_sleep // (_HOST_HEADROOM_DIVISOR - 1))


def choose_host_actor(hosts: Sequence[HostActorOccupancy], node: str = "") -> str:
    """Return the name of the host actor that should run a primary or replica, or "" if all are full.

    Of those with room, the ones on `node`, which has the database's files, come first. Ties go to the node,
    and then to the host actor, that runs the fewest primaries and replicas.
    """
    with_free_slot = [host for host in hosts if host.has_room]
    on_node: Counter[str] = Counter()
    for host in hosts:
        on_node[host.node] += host.primary_and_replica_count
    best = min(
        with_free_slot,
        key=lambda host: (
            bool(node) and host.node != node,
            on_node[host.node],
            host.primary_and_replica_count,
            host.name,
        ),
        default=None,
    )
    return best.name if best else ""


def choose_host_for_waking_database(hosts: Sequence[HostActorOccupancy], node: str) -> str:
    """Return the name of the host actor for a database that wakes from hibernation, or "" if all are full.

    A host actor on `node`, which has the database's files, is preferred unless it runs many more primaries
    and replicas than the least loaded one. That exception lets a newly added node get databases too.
    """
    with_free_slot = [host for host in hosts if host.has_room]
    fewest = min((host.primary_and_replica_count for host in with_free_slot), default=0)
    return choose_host_actor(
        [
            host
            for host in with_free_slot
            if host.primary_and_replica_count
            <= fewest + _host_slots_to_keep_free(host.max_primaries_and_replicas)
        ],
        node,
    )


def needs_another_host_actor(
    hosts: Sequence[HostActorOccupancy], open_capacity: int, *, for_primary: bool
) -> bool:
    """Return whether a region should start another host actor to place a primary or replica.

    For a replica, every host actor must be full. For a primary, each must be half full, or have
    `GUESTS_PER_HOST_BEFORE_SCALE_OUT` guests, or as many as can have open files.
    """
    if not for_primary:
        return all(host.primary_and_replica_count >= host.max_primaries_and_replicas > 0 for host in hosts)
    return all(
        host.max_primaries_and_replicas
        and host.primary_and_replica_count
        >= min(GUESTS_PER_HOST_BEFORE_SCALE_OUT, open_capacity, host.max_primaries_and_replicas // 2)
        for host in hosts
    )


def choose_node_for_host_actor(
    hosts: Sequence[HostActorOccupancy], nodes: Sequence[str], hosts_per_node: int, head: str = ""
) -> str | None:
    """Return the node for a region's next host actor, "" for any node, or None if no more may start there.

    Ray's head node `head` is chosen only when all other nodes have `hosts_per_node` host actors, because no
    actor can restart while the head is down.
    """
    if len(hosts) >= hosts_per_node * max(1, len(nodes)):
        return None
    used = Counter(host.node for host in hosts)
    return min(
        nodes, key=lambda node: (used[node] >= hosts_per_node, node == head, used[node], node), default=""
    )


def guest_count_to_evict(primary_and_replica_count: int, max_primaries_and_replicas: int) -> int:
    """Return how many primaries and replicas a host actor must close to keep room for waking databases."""
    return max(
        0,
        primary_and_replica_count
        - max_primaries_and_replicas
        + _host_slots_to_keep_free(max_primaries_and_replicas),
    )


def _host_slots_to_keep_free(max_primaries_and_replicas: int) -> int:
    return max(1, max_primaries_and_replicas // _HOST_HEADROOM_DIVISOR)
