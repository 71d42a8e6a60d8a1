"""Decides where each primary and replica belongs (docs/internals/placement.md).

`decide_move` is the only rule. It leaves the processes on failed nodes to `policies.failover`.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raylite.policies.failover import Urgency
from raylite.policies.placement.actors import Wish, distance_km, fitting_nodes, is_misplaced, rank_nodes
from raylite.protocol.hosting import HostGroup, PlacementMode
from raylite.protocol.regions import Regions
from raylite.protocol.system import Node

_MIN_DIFFERENCE: Final = 3
_EVEN_SHARE: Final = 0.75
"""A node with this share of another's primaries gets none of them. Wakes and hibernations then cause few moves."""


class Unit(NamedTuple):
    """The settings and the present place of something that moves as a whole.

    It has no name, so all tenants with the same settings in the same host are equal, and need only one decision.

    Attributes:
        region: The region in which it should run.
        allowed_regions: The only regions in which it may run, or () for any.
        mode: Whether a primary should have its own process. With `AUTO`, it keeps what it has.
        process: The host or dedicated actor that runs it.
        is_dedicated: Whether that process is its own.
        beside: The process of the other copy in its region, if there is one.
        is_relocating: Whether a user waits for it to arrive in `region`.
    """

    is_primary: bool
    region: str
    allowed_regions: tuple[str, ...]
    mode: PlacementMode
    process: str
    is_dedicated: bool
    beside: str | None = None
    is_relocating: bool = False


class Standing(enum.IntEnum):
    """How fit a node is for primaries and replicas. A lower value is better."""

    SETTLED = 0
    """It has worked for a while."""
    NEW = 1
    """It works, and takes the units that must move."""
    SUSPECT = 2
    """It works, but it or a database on it has recently failed."""
    FLAPPING = 3
    """It works, but has failed repeatedly, and may do so again."""
    FAILED = 4
    DRAINING = 5


class HostState(NamedTuple):
    """What placement needs to know of a host.

    Attributes:
        is_steady: Whether it responds, and does not keep restarting.
        has_headroom: Whether another guest would cause no eviction.
        is_surplus: Whether it will be stopped once it is empty.
        is_stuck: Whether its process is about to be replaced.
    """

    group: HostGroup
    is_steady: bool = True
    has_room: bool = True
    has_headroom: bool = True
    is_surplus: bool = False
    is_stuck: bool = False


class Place(NamedTuple):
    """A process of the unit's own on `node`, or else a host there. Without `host`, any will do, also a new one."""

    region: str
    node: str
    is_dedicated: bool
    host: str | None = None


class Reason(enum.StrEnum):
    """Why a unit moves."""

    DRAIN = "its node drains"
    STUCK_HOST = "its host is being replaced"
    RELOCATION = "it has a new region"
    MODE = "its placement has changed"
    SURPLUS_HOST = "its host is not needed"
    REGION = "another node is nearer to its region"
    FLAPPING = "its node keeps failing"
    SPREAD = "another node has fewer primaries"
    APART = "it shares its primary's node"


class Move(NamedTuple):
    """Where a unit belongs, and why. `to` is None if the unit must leave, but no node may take it."""

    reason: Reason
    urgency: Urgency
    to: Place | None


@dataclass(slots=True)
class World:
    """The nodes and processes at one moment.

    Attributes:
        nodes: The nodes that raylite uses, by id. It is empty if one machine simulates the regions.
        standings: The standing of each of those nodes.
        nodes_by_process: The last known node of each host and dedicated actor.
        hosted_primaries: The number of primaries in the hosts of each node.
        guests: The number of guests in each host.
        dedicated: The number of dedicated processes on each node.
    """

    regions: Regions
    nodes: Mapping[str, Node]
    standings: Mapping[str, Standing]
    hosts: Mapping[str, HostState]
    nodes_by_process: Mapping[str, str]
    hosted_primaries: Counter[str] = field(default_factory=Counter)
    guests: Counter[str] = field(default_factory=Counter)
    dedicated: Counter[str] = field(default_factory=Counter)

    def node_of(self, process: str | None) -> str:
        """Return the id of a process's node, or "" if it is not known."""
        return self.nodes_by_process.get(process or "", "")

    def count(self, unit: Unit, number: int = 1) -> None:
        """Add units at their present place to the load."""
        node = self.node_of(unit.process)
        self._add_load(unit, Place(unit.region, node, unit.is_dedicated, unit.process), number)

    def count_move(self, unit: Unit, to: Place) -> None:
        """Shift a unit's load, so that the next decision allows for its move."""
        self.count(unit, -1)
        self._add_load(unit, to, 1)

    def _add_load(self, unit: Unit, place: Place, number: int) -> None:
        if place.is_dedicated:
            self.dedicated[place.node] += number
            return
        self.hosted_primaries[place.node] += number * unit.is_primary
        if place.host:
            self.guests[place.host] += number

    def nodes_up_to(self, worst: Standing) -> list[Node]:
        """Return the nodes whose standing is `worst` or better."""
        return [node for node in self.nodes.values() if self.standings[node.id] <= worst]

    def open_hosts(self, allowed_regions: tuple[str, ...], nodes: Iterable[Node]) -> list[str]:
        """Return the hosts on these nodes that can take a guest with this residency rule now."""
        ids = {node.id for node in nodes}
        return [
            name
            for name, host in self.hosts.items()
            if host.is_steady
            and host.has_room
            and not (host.is_surplus or host.is_stuck)
            and host.group.allowed_regions == allowed_regions
            and self.node_of(name) in ids
        ]


def decide_move(unit: Unit, world: World) -> Move | None:
    """Return where a unit belongs, or None if it should stay. The first reason that applies decides."""
    standing = world.standings.get(world.node_of(unit.process))
    host = world.hosts.get(unit.process)
    if standing is Standing.DRAINING:
        to = _best_working_place(unit, world) or _best_working_place(
            unit._replace(is_relocating=False), world
        )
        return Move(Reason.DRAIN, Urgency.PLANNED, to)
    if standing is Standing.FAILED:
        return None
    if host and host.is_stuck:  # its node has the files
        here = Place(host.group.region, world.node_of(unit.process), is_dedicated=False)
        return Move(Reason.STUCK_HOST, Urgency.PLANNED, here)
    if unit.is_relocating:
        return Move(Reason.RELOCATION, Urgency.PLANNED, _best_working_place(unit, world))
    if move := _change_of_mode(unit, world):
        return move
    if standing is Standing.FLAPPING and unit.is_primary:
        return _steadier_node(unit, world)
    if standing is not Standing.SETTLED:
        return None
    if unit.is_dedicated:
        return _better_node(unit, world)
    return _better_host(unit, host, world) if host and host.is_steady else None


def _wish(unit: Unit) -> Wish:
    """A replica may run on the head, where drivers can read its file."""
    within = (unit.region,) if unit.is_relocating else unit.allowed_regions
    return Wish(unit.region, within, off_head=unit.is_primary)


def _best_working_place(unit: Unit, world: World) -> Place | None:
    if not world.nodes:
        return Place(unit.region, "", unit.is_dedicated)
    nodes = fitting_nodes(_wish(unit), world.nodes_up_to(Standing.FLAPPING), world.regions)
    if not (unit.is_primary or unit.is_dedicated):  # it starts again when its region needs it
        nodes = [node for node in nodes if node.region == unit.region]
    return _best_place(unit, nodes, world) if nodes else None


def _best_place(unit: Unit, nodes: list[Node], world: World) -> Place:
    """Choose among nodes that fit equally well.

    A dedicated primary passes through a host if it may, because that starts no process.
    """
    hosts = world.open_hosts(unit.allowed_regions, nodes)
    with_room = {*map(world.node_of, hosts)}
    may_pass = unit.is_primary and unit.mode is not PlacementMode.ISOLATED and not unit.is_relocating
    is_dedicated = unit.is_dedicated and not (may_pass and hosts)
    if not is_dedicated:
        nodes = [node for node in nodes if node.id in with_room] or nodes
    best = max(Standing.NEW, min(world.standings[node.id] for node in nodes))
    trusted = [node for node in nodes if world.standings[node.id] <= best]
    if is_dedicated:
        trusted = rank_nodes(_wish(unit), trusted, world.regions)[0]
    load = world.dedicated if is_dedicated else world.hosted_primaries
    beside = world.node_of(unit.beside)
    node = min(trusted, key=lambda one: (one.id == beside and not unit.is_primary, load[one.id], one.id))
    return Place(node.region, node.id, is_dedicated)


def _change_of_mode(unit: Unit, world: World) -> Move | None:
    """Give a primary its own process, or take it away. It stays on its node, which has its file."""
    is_misfit = unit.mode is PlacementMode.SHARED if unit.is_dedicated else unit.mode.is_dedicated
    if not (unit.is_primary and is_misfit):
        return None
    to = Place(unit.region, world.node_of(unit.process), not unit.is_dedicated)
    if unit.mode is PlacementMode.ISOLATED:  # a tenant must not be able to delay its own isolation
        return Move(Reason.MODE, Urgency.PLANNED, to)
    if to.is_dedicated and _may_soon_leave(unit, world):
        return None
    return Move(Reason.MODE, Urgency.OPTIONAL, to)


def _may_soon_leave(unit: Unit, world: World) -> bool:
    """Return whether a hosted primary may soon leave its node, so that a process there would be wasted."""
    if not ((host := world.hosts.get(unit.process)) and host.is_steady):
        return True
    if (here := world.nodes.get(world.node_of(unit.process))) is None:
        return False
    home = {node.id for node in world.nodes_up_to(Standing.FAILED) if node.region == unit.region}
    group = HostGroup(unit.region, unit.allowed_regions)
    with_host = {
        world.node_of(name) for name, one in world.hosts.items() if one.is_steady and one.group == group
    }
    is_ready = any(world.standings[node] is Standing.SETTLED for node in home & with_host)
    if here.region != unit.region and home and not is_ready:
        return True  # Ray still lists the nodes, so they may soon work and have a host
    hosts = world.open_hosts(unit.allowed_regions, world.nodes_up_to(Standing.SUSPECT))
    others = [world.nodes[world.node_of(name)] for name in hosts if world.hosts[name].has_headroom]
    return is_misplaced(_wish(unit), here, others, world.regions)


def _steadier_node(unit: Unit, world: World) -> Move | None:
    """A short failure pauses a primary, but can be over before its failover. It leaves for a node that is as near."""
    wish, here = _wish(unit), world.nodes[world.node_of(unit.process)]
    nodes = fitting_nodes(wish, [here, *world.nodes_up_to(Standing.SETTLED)], world.regions)
    if not unit.is_dedicated:
        hosts = world.open_hosts(unit.allowed_regions, nodes)
        with_headroom = {world.node_of(name) for name in hosts if world.hosts[name].has_headroom}
        nodes = [node for node in nodes if node.id in with_headroom]
    others = [node for node in nodes if node != here]
    return Move(Reason.FLAPPING, Urgency.OPTIONAL, _best_place(unit, others, world)) if others else None


def _better_node(unit: Unit, world: World) -> Move | None:
    wish, settled = _wish(unit), world.nodes_up_to(Standing.SETTLED)
    if not is_misplaced(wish, world.nodes[world.node_of(unit.process)], settled, world.regions):
        return None
    to = _best_place(unit, fitting_nodes(wish, settled, world.regions), world)
    return Move(Reason.REGION, Urgency.OPTIONAL, to)


def _better_host(unit: Unit, host: HostState, world: World) -> Move | None:
    def distance(region: str) -> float:
        return distance_km(unit.region, region, world.regions)

    def cost(name: str) -> tuple[float, int, bool, int, str]:
        node = world.node_of(name)
        primaries = world.hosted_primaries[node] if unit.is_primary else 0
        return distance(world.hosts[name].group.region), primaries, node == beside, world.guests[name], name

    here, beside = world.node_of(unit.process), world.node_of(unit.beside)
    targets = [
        name
        for name in world.open_hosts(unit.allowed_regions, world.nodes_up_to(Standing.SETTLED))
        if world.hosts[name].has_headroom and (unit.is_primary or world.hosts[name].group == host.group)
    ]
    if (target := min(targets, key=cost, default=None)) is None:
        return None
    to = Place(world.hosts[target].group.region, world.node_of(target), is_dedicated=False, host=target)
    most = min(world.hosted_primaries[here] - _MIN_DIFFERENCE, world.hosted_primaries[here] * _EVEN_SHARE)
    if host.is_surplus:
        reason = Reason.SURPLUS_HOST
    elif distance(to.region) < distance(host.group.region):
        reason = Reason.REGION
    elif distance(to.region) > distance(host.group.region):
        return None
    elif unit.is_primary and world.hosted_primaries[to.node] <= most:
        reason = Reason.SPREAD
    elif not unit.is_primary and here == beside != to.node:
        reason = Reason.APART
    else:
        return None
    return Move(reason, Urgency.OPTIONAL, to)
