"""The start of a compacted log."""

from __future__ import annotations

import msgspec

from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.quorum import Members


def record_epoch_start(epochs: list[tuple[int, int]], position: Bookmark) -> None:
    """Append the epoch and sequence number of `position`, a new epoch's first entry, to the list `epochs`.

    Only the newest `MAX_KEPT_EPOCH_START_POSITIONS` pairs are kept.
    """
    epochs.append((position.epoch, position.sequence))
    del epochs[: -limits.MAX_KEPT_EPOCH_START_POSITIONS]


class LogBase(msgspec.Struct, frozen=True, array_like=True):
    """The committed entry after which a log starts, with the metadata of the log up to that entry.

    Attributes:
        members: The latest membership.
        epoch_table: Pairs of an epoch and the sequence number of its first entry, in ascending order.
        entry_unix_time_us: The entry's timestamp.
    """

    position: Bookmark
    members: Members
    epoch_table: tuple[tuple[int, int], ...] = ()
    entry_unix_time_us: int = 0
