"""Batching and flow control for the appends that a leader sends from its window."""

from __future__ import annotations

import msgspec

from raylite.actors.core.progress import Peer
from raylite.actors.core.quorum import Confirmation
from raylite.actors.core.window import Window
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark


class Ship(msgspec.Struct, frozen=True):
    """Send an `Append` with the window's pieces `first` to `end - 1` (none: a heartbeat)."""

    peer: str
    number: int
    previous: Bookmark
    first: int
    end: int
    place: Bookmark
    confirmed: Bookmark


class Bounds(msgspec.Struct, frozen=True):
    """A leader's limits on memory and flow control.

    Attributes:
        window_bytes: Size of the window.
        append_bytes: Size of one append.
        inflight_bytes: Unacknowledged data per peer.
        ahead_pieces: If more pieces than this are uncommitted, replicas receive them before the commit.
    """

    window_bytes: int = limits.WINDOW_BYTES
    append_bytes: int = limits.APPEND_BYTES
    inflight_bytes: int = limits.PEER_INFLIGHT_BYTES
    ahead_pieces: int = limits.REPLICA_AHEAD_PIECES


DEFAULT_BOUNDS = Bounds()


class Shipping:
    """Builds appends, heartbeats and probes. `number` is the latest message number, shared by all peers."""

    def __init__(self, window: Window, confirmation: Confirmation, bounds: Bounds) -> None:
        self._window, self._confirmation, self._bounds = window, confirmation, bounds
        self.number = 0

    def pump(self, peer: Peer, now: float) -> list[Ship]:
        """Return the appends that the peer lacks and that flow control allows.

        Unless the backlog is large, a replica receives an entry only once it is committed. One message then carries
        both the entry and its commit.
        """
        shipped: list[Ship] = []
        ahead = peer.member is not None or self._confirmation.unconfirmed > self._bounds.ahead_pieces
        limit = self._window.end if ahead else self._confirmation.ordinal
        while peer.next < limit and peer.has_room(self._bounds.inflight_bytes):
            first, previous = peer.next, peer.next_place
            end, last = first + 1, self._window.piece(first)
            size = last.size
            while (
                end < limit
                and size + (following := self._window.piece(end)).size <= self._bounds.append_bytes
            ):
                end, size, last = end + 1, size + following.size, following
            self.number += 1
            peer.sends(self.number, size, now)
            peer.next, peer.next_place = end, last.place
            mark = peer.told = self._mark(peer, end)
            shipped.append(Ship(peer.id, self.number, previous, first, end, last.place, mark))
        return shipped

    def push(self, peer: Peer, now: float) -> list[Ship]:
        """Like `pump`, but send at least a heartbeat, so that the peer learns the commit position immediately."""
        return self.pump(peer, now) or [self.heartbeat(peer, now)]

    def heartbeat(self, peer: Peer, now: float) -> Ship:
        """A message without pieces."""
        self.number += 1
        peer.sends(self.number, 0, now)
        place = peer.next_place if peer.place is None else peer.place
        mark = peer.told = self._mark(peer, peer.next)
        return Ship(peer.id, self.number, place, peer.next, peer.next, place, mark)

    def probe(self, peer: Peer, now: float) -> Ship:
        """Ask the peer whether it holds the whole log."""
        end = self._window.end
        peer.probe(end, self._window.place(end), self.number + 1, now)
        return self.heartbeat(peer, now)

    def _mark(self, peer: Peer, end: int) -> Bookmark:
        """Return the commit position for a message that ends at `end`. For a replica it is capped at `end`."""
        if peer.member is not None or end >= self._confirmation.ordinal:
            return self._confirmation.place
        return self._window.place(self._window.whole(end))
