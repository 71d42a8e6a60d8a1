"""Keys of writes in cold storage: whoever begins from there knows what the log says of them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from tests.support.cold_world import DATABASE, Log, begun, upload

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.catch_up import catch_up
from raylite.actors.cold.manifest import SnapshotState
from raylite.actors.cold.restore import restore
from raylite.actors.cold.snapshot import FilePageSource
from raylite.actors.core.idempotency import IdempotencyKeys, encode_idempotency_records
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES

KEY, LATER = b"k" * IDEMPOTENCY_KEY_BYTES, b"l" * IDEMPOTENCY_KEY_BYTES


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    """A log with a write that has a key, and one more entry."""
    with Log(tmp_path / "log") as made:
        made.begin()
        made.empty(2, encode_idempotency_records([KEY + b"it was done"]))
        made.fill(100)
        yield made


def restored(archive: Archive, log: Log, path: Path) -> SnapshotState:
    return restore(archive, log.end, RealFileSystem(), path)


def keys_of(state: SnapshotState) -> IdempotencyKeys:
    return IdempotencyKeys.decode(state.encoded_idempotency_keys, state.bookmark.sequence)


def test_a_restore_knows_what_segments_say_and_what_the_snapshot_says(log: Log, tmp_path: Path) -> None:
    archive = begun()
    upload(archive, log, [len(log.entries)])
    first = restored(archive, log, tmp_path / "first")
    assert keys_of(first).find_write_result(KEY) == b"it was done"
    with FilePageSource(tmp_path / "first", first) as pages:
        archive.upload_snapshot(pages)
    before = len(log.entries)
    log.empty(3, encode_idempotency_records([LATER]))
    upload(archive, log, [len(log.entries)], before)
    keys = keys_of(restored(archive, log, tmp_path / "second"))
    assert (keys.find_write_result(KEY), keys.find_write_result(LATER), keys.evicted_through_sequence) == (
        b"it was done",
        b"",
        0,
    )


def test_a_file_that_is_made_from_cold_storage_begins_with_them(log: Log, tmp_path: Path) -> None:
    archive = begun()
    upload(archive, log, [len(log.entries)])
    directory = DatabaseDirectory.create_and_lock(tmp_path / "primary", 0)
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    generation.set_applied_position(msgspec.structs.replace(log.start, digest=b"of another." + b"!"))
    made = catch_up(archive, generation)
    assert made.applied_position == log.end
    assert made.idempotency_keys.find_write_result(KEY) == b"it was done"
    directory.unlock()
