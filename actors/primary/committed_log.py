"""The committed part of a database's log, as the source of its uploads."""

from __future__ import annotations

from raylite.actors.core import messages as m
from raylite.actors.primary.replicator import Relay
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt, Unreachable


class ConfirmedLog:
    """Reads the committed log from the followers, which may also hold uncommitted or conflicting entries."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    async def read(self, after: Bookmark, limit: int) -> list[bytes]:
        """Confirmed pieces behind the place `after`, about as many bytes as a follower reads at once; [] at the end.

        Raises `Corrupt` if `after` is not in the log any more, `Unreachable` if no follower that answers has them.
        """
        if not self.waiting_bytes(after):
            return []
        found = await self._relay.read(after, confirmed=True)
        if isinstance(found, m.Missing):
            raise Corrupt(
                "the database's log",
                f"entry {after}",
                f"the followers' logs start at {found.base} and lack this entry",
            )
        if not found.pieces:
            raise Unreachable(
                "cannot read the database's log",
                f"no follower that responds has the log entries after {after}",
            )
        return found.pieces

    def newest(self) -> Bookmark:
        """The newest confirmed entry."""
        confirmed = self._relay.core.confirmed
        assert confirmed is not None, "a leader has opened this"
        return confirmed

    def confirmed_bytes(self) -> int:
        """Return the bytes of pieces that were committed in this epoch."""
        leader = self._relay.core.leader
        assert leader is not None, "it has opened this"
        waiting = leader.window.run(leader.confirmation.ordinal, leader.window.end)
        return leader.window.added - sum(one.size for one in waiting)

    def trim(self, held: Bookmark) -> None:
        """Followers need no more what cold storage holds."""
        self._relay.trim(held)

    def epochs(self) -> tuple[tuple[int, int], ...]:
        """The table of epochs."""
        history = self._relay.core.history
        assert history is not None, "a leader has opened this"
        return history.epochs

    async def has(self, place: Bookmark) -> bool:
        """Whether this is a place of the log, as far as that can still be told."""
        history = self._relay.core.history
        assert history is not None, "a leader has opened this"
        if not history.contains(place):
            return False
        if history.remembers(place):
            return True
        # A clone counts the same epochs and sequences as its original. Only the digest tells them apart.
        found = await self._relay.read(place)
        return isinstance(found, m.Pieces) or not found.base.sequence <= place.sequence <= found.tail.sequence

    def waiting_bytes(self, after: Bookmark) -> int:
        """Return 1 if anything after this place is committed, else 0. The size is not known."""
        confirmed = self.newest()
        if after.digest == confirmed.digest:
            return 0
        return int(after.sequence <= confirmed.sequence)  # of the same one: `after` lies within that entry
