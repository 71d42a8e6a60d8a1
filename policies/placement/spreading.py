"""Decides which guests move, so that the loss of any one node affects few databases."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container, Sequence
from functools import cache
from typing import Final, NamedTuple

from raylite.policies.placement.actors import distance_km
from raylite.policies.placement.hosts import HostActorOccupancy
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.hosting import HostGroup
from raylite.protocol.regions import Regions
from raylite.protocol.system import primary_actor_name

_MIN_DIFFERENCE: Final = 3
_EVEN_SHARE: Final = 0.75
"""A node with this share of another's primaries gets none of them. Wakes and hibernations then cause few moves."""


class GuestMove(NamedTuple):
    """A primary or replica, its host, and the host to which it should move."""

    actor: str
    source: str
    target: str


def plan_guest_moves(
    entries: Collection[DatabaseEntry],
    hosts: Sequence[HostActorOccupancy],
    surplus: Container[str],
    staying: Container[str],
    limit: int,
    regions: Regions,
) -> list[GuestMove]:
    """Return up to `limit` moves between `hosts`, at most one for each database.

    A guest leaves a host that is in `surplus`, and a primary goes as near to its region as it can. A replica leaves its
    primary's node, and a primary leaves a node that has many more primaries than another. `staying` do not move.
    """
    nodes = {host.name: host.node for host in hosts}
    groups = {host.name: HostGroup.of_host(host.name) for host in hosts}
    targets: dict[HostGroup, list[HostActorOccupancy]] = {}
    for host in hosts:
        if host.name not in surplus and host.has_headroom:
            targets.setdefault(groups[host.name], []).append(host)
    primaries = Counter(nodes.get(entry.primary_process, "") for entry in entries)

    @cache
    def nearest_group(home: str, own: HostGroup, *, must_leave: bool) -> HostGroup:
        choices = [one for one in sorted(targets) if one.allowed_regions == own.allowed_regions]
        return min(
            choices if must_leave else (own, *choices),
            key=lambda one: distance_km(home, one.region, regions),
            default=own,
        )

    def next_move(entry: DatabaseEntry) -> GuestMove | None:
        for actor, source in entry.hosts_by_actor.items():
            if source not in nodes or actor in staying:
                continue
            is_primary = actor == primary_actor_name(entry.name)
            group = groups[source]
            if is_primary:
                group = nearest_group(entry.region, group, must_leave=source in surplus)
            taken = {nodes.get(host) for other, host in entry.hosts_by_actor.items() if other != actor}
            target = min(
                targets.get(group, ()),
                key=lambda host: (
                    primaries[host.node] if is_primary else 0,
                    host.node in taken,
                    host.primary_and_replica_count,
                ),
                default=None,
            )
            if target is None:
                continue
            here = primaries[nodes[source]]
            if is_primary:
                is_better = primaries[target.node] <= min(here - _MIN_DIFFERENCE, here * _EVEN_SHARE)
            else:
                is_better = nodes[source] in taken and target.node not in taken
            if is_better or source in surplus or groups[source] != group:
                primaries[nodes[source]] -= is_primary
                primaries[target.node] += is_primary
                return GuestMove(actor, source, target.name)
        return None

    moves: list[GuestMove] = []
    for entry in entries:
        if len(moves) < limit and not entry.moving_to and (move := next_move(entry)):
            moves.append(move)
    return moves
