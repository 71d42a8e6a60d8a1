"""Recovery keeps what it cannot read: damage goes into the quarantine, and an unknown version stays where it is."""

from contextlib import suppress
from itertools import count

import msgspec
import pytest
from tests.support.log_disk import Disk, PowerLoss
from tests.support.log_model import DIRECTORY, begin, entries, opened
from tests.unit.actors.follower.journals import given_up, segment, stored, three_segments

from raylite.actors.follower import checkpoint, quarantine
from raylite.actors.follower import segment as segments
from raylite.actors.follower.checkpoint import JournalCheckpoint
from raylite.actors.follower.records import EncodedRecordFields, JournalRecord
from raylite.protocol import limits
from raylite.protocol.errors import UnsupportedVersion

QUARANTINE = DIRECTORY / quarantine.QUARANTINE_FOLDER_NAME


def contents(disk, folder):
    return {name: disk.bytes_of(folder / name) for name in disk.list_directory(folder)}


def damaged(part="record"):
    """Return a disk with one damaged file, and that file's bytes."""
    disk, path = Disk(), segment(2)
    last = three_segments(disk)[-1]
    if part == "record":
        disk.flip(path, last.offset + last.size_bytes - 1)
    elif part == "header":
        disk.flip(path, 9)
        disk.flip(path, segments.DISK_BLOCK_BYTES + 9)
    else:
        checkpoint.write(disk, DIRECTORY, JournalCheckpoint(1, ()))
        disk.flip(path := DIRECTORY / checkpoint.CHECKPOINT_FILE_NAME, 12)
    return disk, disk.bytes_of(path)


def discard_everything(disk):
    journal = opened(disk)
    journal.delete_segments(JournalCheckpoint(journal.newest_segment_number, ()))
    journal.close()
    opened(disk).close()


@pytest.mark.parametrize("part", ["record", "header", "checkpoint"])
def test_damaged_file_outlives_the_journal_that_held_it(part):
    disk, evidence = damaged(part)
    intact = disk.bytes_of(segment(1))
    discard_everything(disk)
    assert evidence not in contents(disk, DIRECTORY).values()
    assert {evidence, intact} <= set(contents(disk, QUARANTINE).values())


def test_power_loss_at_any_step_of_recovery_keeps_the_damaged_file_once():
    original, evidence = damaged()
    for step in count(1):
        disk = original.copy()
        disk.lose_at = disk.steps + step
        with suppress(PowerLoss):
            opened(disk)
            break
        disk.lose_power()
        discard_everything(disk)
        assert list(contents(disk, QUARANTINE).values()).count(evidence) == 1, step
    assert step > 5


def test_intact_journal_has_no_quarantine():
    disk = Disk()
    three_segments(disk)
    assert not given_up(opened(disk))
    assert disk.list_directory(QUARANTINE) == []


@pytest.mark.parametrize(
    ("limit", "value"), [("QUARANTINE_FILES", 2), ("QUARANTINE_BYTES", 3 * segments.FIRST_RECORD_OFFSET)]
)
def test_quarantine_drops_its_oldest_files_at_the_limit(monkeypatch, limit, value):
    monkeypatch.setattr(limits, limit, value)
    disk, _ = damaged()
    opened(disk)
    assert [int(name[:16], 16) for name in disk.list_directory(QUARANTINE)] == [2, 3]


def later_chunk(disk, patch):
    first, *_ = entries("new", 1)
    change = msgspec.structs.replace(first.change, encoded=b"\x09" + first.change.encoded[1:])
    stored(disk, [*begin("new"), JournalRecord("new", change)])


def later_kind(disk, patch):
    patch.setattr(
        "raylite.actors.follower.journal.encode_record_fields", lambda _: EncodedRecordFields(99, b"new")
    )
    stored(disk, begin("new"))


def later_record(disk, patch):
    patch.setattr("raylite.actors.follower.records.RECORD_FORMAT_VERSION", 9)
    stored(disk, begin("new"))


def later_segment(disk, patch):
    patch.setattr(segments, "_HEADER_VERSION", 9)
    stored(disk, begin("new"))


def later_checkpoint(disk, patch):
    patch.setattr(checkpoint, "_CHECKPOINT_FORMAT_VERSION", 9)


@pytest.mark.parametrize("write", [later_chunk, later_kind, later_record, later_segment, later_checkpoint])
def test_unknown_version_is_refused_without_a_write(write):
    disk = Disk()
    three_segments(disk)
    with pytest.MonkeyPatch.context() as patch:
        write(disk, patch)
        checkpoint.write(disk, DIRECTORY, JournalCheckpoint(2, ()))  # a start would remove segment 1
    steps = disk.steps
    with pytest.raises(
        UnsupportedVersion, match=r"has (format version 9|kind 99), but raylite \S+ can only read"
    ):
        opened(disk)
    assert (disk.steps, disk.open_descriptors) == (steps, 0)
