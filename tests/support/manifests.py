"""The manifest of a fork, with every kind of field."""

from __future__ import annotations

from tests.support.cold_world import DATABASE

from raylite.actors.cold.manifest import (
    AncestorLogRange,
    Manifest,
    SnapshotChunkRef,
    SnapshotState,
)
from raylite.actors.cold.names import SegmentName
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.quorum import Member, Members

START = empty_log_bookmark(DATABASE)
PARENT = "9a2e"
SEGMENT = SegmentName(
    PARENT,
    empty_log_bookmark(PARENT),
    Bookmark(1, 4, empty_log_bookmark(PARENT).history, b"x" * 12),
    1_000,
    True,
)
FORKED = Manifest(
    SnapshotState(
        DATABASE, Bookmark(3, 9, START.history, b"d" * 12), 77, 2000, epoch_starts=((1, 1), (3, 8)),
        members=Members((Member("follower:0", "a"),)), encoded_idempotency_keys=b"keys",
    ),
    (
        SnapshotChunkRef(PARENT, "0" * 16, b"1" * 32, 1024, 5000),
        SnapshotChunkRef(DATABASE, "1" * 16, b"2" * 32, 500, 900),
    ),
    (AncestorLogRange(SEGMENT.after_position, SEGMENT.last_position, (str(SEGMENT),), 4000),),
    "a bookmark",
)  # fmt: skip
