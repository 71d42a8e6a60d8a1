"""The followers that are members of a database, and the rule for a quorum of them.

During a membership change there are two sets of members, and a quorum needs a majority of each (joint consensus).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec


class Member(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """A follower in a database's Raft membership: its actor name, and the incarnation id it chose on joining."""

    follower: str
    incarnation: str


class Members(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The followers that vote on a database's log: the current set and, during a membership change, the new set."""

    current: tuple[Member, ...]
    incoming: tuple[Member, ...] = ()

    @property
    def voting_sets(self) -> tuple[tuple[Member, ...], ...]:
        """The current set of followers and, during a membership change, the new set.

        A quorum needs a majority of each.
        """
        return (self.current, self.incoming) if self.incoming else (self.current,)

    @property
    def all_members(self) -> tuple[Member, ...]:
        """The followers of the current set and then those of any new set, without duplicates."""
        return tuple(dict.fromkeys((*self.current, *self.incoming))) if self.incoming else self.current


def majority(size: int) -> int:
    """Return the smallest number that is more than half of `size`."""
    return size // 2 + 1


def is_quorum(members: Members, agreeing: Iterable[Member]) -> bool:
    """Return whether `agreeing` has a majority of the current members and, in joint consensus, the new ones."""
    chosen = set(agreeing)
    return all(len(chosen.intersection(part)) >= majority(len(part)) for part in members.voting_sets)


def has_quorum_without(members: Members, without: Iterable[Member]) -> bool:
    """Return whether the members other than those in `without` can form a quorum."""
    out = set(without)
    return is_quorum(members, [one for one in members.all_members if one not in out])


def highest_value_reached_by_quorum(members: Members, value: Callable[[Member], float]) -> float:
    """Return the highest value that a quorum of followers has reached, as Raft computes its commit index.

    `value` gives each follower's value. A quorum is a majority of every member set.
    """
    current, incoming = members.current, members.incoming
    reached = sorted(map(value, current))[(len(current) - 1) // 2]
    return min(reached, sorted(map(value, incoming))[(len(incoming) - 1) // 2]) if incoming else reached
