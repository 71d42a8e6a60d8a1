"""The progress of a drain, and how a user names the node to drain (docs/operations/draining.md)."""

from __future__ import annotations

import msgspec


class DrainStatus(msgspec.Struct, frozen=True):
    """The progress of one node's drain.

    Attributes:
        node: The id of the Ray node.
        by_ray: Whether Ray is draining the node. Such a drain cannot be undone.
        actors: The names of the raylite actors that still run on the node.
        databases: The number of databases that still have a follower on a draining node, including raylite's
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


def _counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
