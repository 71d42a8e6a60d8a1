"""The progress of a drain, and how a user names the node to drain (docs/operations/draining.md)."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from raylite.policies.errors import InvalidName
from raylite.policies.placement.storage_nodes import serving_nodes
from raylite.policies.system import Node, Suitability


class NodeNames(msgspec.Struct, frozen=True):
    """The names by which a user can refer to a Ray node."""

    id: str
    address: str
    hostname: str
    alive: bool = True


class DrainStatus(msgspec.Struct, frozen=True):
    """The progress of one node's drain.

    Attributes:
        node: The id of the Ray node.
        by_ray: Whether Ray is draining the node. Such a drain cannot be undone.
        actors: The names of the raylite actors that still run on the node.
        databases: The number of databases that still have a follower on the node, including raylite's
            catalogue.
        problem: The last reason why the drain could not continue, or `""`. raylite keeps trying.
    """

    node: str
    by_ray: bool = False
    actors: tuple[str, ...] = ()
    databases: int = 0
    problem: str = ""

    @property
    def done(self) -> bool:
        """Whether raylite has left the node, so that the node can be stopped."""
        return not (self.actors or self.databases or self.problem)

    @property
    def summary(self) -> str:
        """The state of the drain in words, such as `draining: 3 actors and 120 databases left`."""
        if self.done:
            return "drained"
        left = f"{_counted(len(self.actors), 'actor')} and {_counted(self.databases, 'database')} left"
        return f"draining: {left}" + (f" ({self.problem})" if self.problem else "")


def find_node(text: str, nodes: Sequence[NodeNames]) -> str:
    """Return the id of the node with this id, IP address, host name or id prefix, or raise `InvalidName`.

    A dead node matches only if no live node does, because a restarted machine keeps its address.
    """
    key = text.lower()
    for alive in (True, False):
        group = [one for one in nodes if key and one.alive is alive]
        found = [one for one in group if key in (one.id, one.address.lower(), one.hostname.lower())]
        found = found or [one for one in group if one.id.startswith(key)]
        if len(found) == 1:
            return found[0].id
        if found:
            ids = ", ".join(sorted(one.id[:12] for one in found)[:10])
            raise InvalidName(text[:80], f"{len(found)} nodes match ({ids}), so give one node's id")
    raise InvalidName(
        text[:80],
        "no Ray node has this id, id prefix, IP address or host name (`raylite status` lists the nodes)",
    )


def has_other_node(nodes: Sequence[Node], held: Collection[str], leaving: Collection[str]) -> bool:
    """Return whether raylite has somewhere to go from the `leaving` nodes. `held` are the nodes with a follower."""
    staying = [node for node in nodes if node.id not in leaving]
    labelled = any(node.storage for node in nodes)
    serving = serving_nodes(staying, held, labelled=labelled)
    return any(node.suitability < Suitability.EXCLUDED for node in serving)


def _counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
