"""A journal's checkpoint comes back as it was written, or not at all."""

from __future__ import annotations

import zlib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.log_disk import Disk
from tests.support.log_model import entries, first_needed
from tests.unit.actors.follower.strategies import members, positions

from raylite.actors.core.log_index import JournalRecordLocation
from raylite.actors.follower import checkpoint as log_checkpoint
from raylite.actors.follower.checkpoint import (
    DatabaseCheckpointEntry,
    JournalCheckpoint,
    ReplayStartRecord,
    decode,
)
from raylite.actors.follower.records import StoreFollowerJoined
from raylite.actors.follower.recovered_log import RecoveredLog
from raylite.protocol.errors import Corrupt

DIRECTORY = Path("/journal")
kept = st.builds(
    DatabaseCheckpointEntry,
    st.text(min_size=1, max_size=20),
    st.text(max_size=20),
    st.integers(0, 1 << 32),
    positions,
    st.none() | members,
    st.just(((1, 1), (3, 70))),
    st.integers(0, 1 << 50),
    st.sampled_from(ReplayStartRecord),
    st.booleans(),
    st.booleans(),
)
checkpoints = st.builds(
    JournalCheckpoint,
    st.integers(1, 1 << 60),
    st.lists(kept, max_size=3).map(tuple[DatabaseCheckpointEntry, ...]),
)


def written(checkpoint: JournalCheckpoint) -> tuple[Disk, bytes]:
    disk = Disk()
    disk.make_directory(DIRECTORY)
    log_checkpoint.write(disk, DIRECTORY, checkpoint)
    descriptor = disk.open(DIRECTORY / log_checkpoint.CHECKPOINT_FILE_NAME)
    return disk, disk.pread(descriptor, disk.size(descriptor), 0)


@pytest.mark.slow
@given(checkpoints, checkpoints)
def test_the_newest_is_read_and_survives_a_power_loss(
    before: JournalCheckpoint, now: JournalCheckpoint
) -> None:
    disk, _ = written(before)
    log_checkpoint.write(disk, DIRECTORY, now)
    disk.lose_power()
    assert log_checkpoint.read(disk, DIRECTORY) == now


@pytest.mark.slow
@given(checkpoints, st.data())
def test_any_changed_or_missing_byte_is_damage(checkpoint: JournalCheckpoint, data: st.DataObject) -> None:
    _, encoded = written(checkpoint)
    assert decode(encoded) == checkpoint
    at = data.draw(st.integers(0, len(encoded) - 1))
    counts = at not in range(5, 8)  # reserved
    damaged = bytearray(encoded)
    damaged[at] ^= 1 << data.draw(st.integers(0, 7))
    for wrong in (encoded[:at], *([bytes(damaged)] if counts else [])):
        with pytest.raises(Corrupt):
            decode(wrong)


def test_damaged_version_byte_is_damage_and_not_another_version() -> None:
    _, encoded = written(JournalCheckpoint(3, ()))
    for version in set(range(256)) - {encoded[4]}:
        with pytest.raises(Corrupt):
            decode(encoded[:4] + bytes([version]) + encoded[5:])


def test_version_1_keeps_its_bytes() -> None:
    payload = b"\x92\x03\x90"
    assert (
        written(JournalCheckpoint(3, ()))[1] == b"RLJC\x01\0\0\0" + zlib.crc32(payload).to_bytes(4) + payload
    )


@given(st.binary(max_size=200))
def test_no_other_bytes_are_a_checkpoint(data: bytes) -> None:
    with pytest.raises(Corrupt):
        decode(data)


def test_a_damaged_one_counts_as_none() -> None:
    disk, encoded = written(JournalCheckpoint(3, ()))
    disk.flip(DIRECTORY / log_checkpoint.CHECKPOINT_FILE_NAME, len(encoded) - 1)
    assert log_checkpoint.read(disk, DIRECTORY) is None


def holding(oldest: int | None) -> RecoveredLog:
    """A database whose first piece is in that segment; it has none if that is None."""
    state = RecoveredLog("a")
    if oldest is not None:
        state.apply_change(StoreFollowerJoined("incarnation"), JournalRecordLocation(oldest, 0, 1))
        state.apply_change(entries("a", 1)[0].change, JournalRecordLocation(oldest, 1, 1))
    return state


@pytest.mark.parametrize(
    ("needed", "newest", "first"), [([None], 4, 4), ([3, None, 7], 9, 3), ([8], 9, 8), ([], 2, 2)]
)
def test_no_segment_goes_that_is_needed(needed: list[int | None], newest: int, first: int) -> None:
    assert first_needed([holding(one) for one in needed], newest) == first
