"""Beginning a recovery: what is decided, what is refused, and what is moved aside."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

import msgspec
import pytest
from tests.support.cold_world import Log

from raylite.actors.cluster import recovery
from raylite.actors.cluster.recovery import (
    databases_missing_from_catalogue,
    take_over_cold_storage,
)
from raylite.actors.cold import marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.follower.ownership import JournalOwner
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents
from raylite.protocol.errors import Corrupt, ForeignDirectory, NotAllowed, Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.system import SystemRecord
from raylite.protocol.versions import DATA_FORMAT_VERSION

REGISTRY = "c01dc01d"
OLD = SystemRecord(DATA_FORMAT_VERSION, "old", REGISTRY, "secret")
MEMBERS = Members(tuple(Member(f"follower:{number}", "x") for number in range(5)))
# The catalogue of these tests has no tables, and so no retention.
begin_recovery_from_cold_storage = partial(
    recovery.begin_recovery_from_cold_storage, retention_seconds=86_400.0
)


@pytest.fixture
def cold(tmp_path: Path) -> str:
    """The address of a store that has some of system `old`'s catalogue."""
    address = str(tmp_path / "cold")
    store = open_store(address)
    marker.claim_store(store, OwnerMarker(OLD.system_id, REGISTRY))
    archive = Archive(store, REGISTRY)
    archive.upload_empty_database_snapshot()
    with Log(tmp_path / "log") as log:
        log.begin()
        archive.upload_segment(log.start, log.chunks())
    return address


def directory(path: Path) -> DataDirectory:
    path.mkdir(exist_ok=True)
    return DataDirectory(path)


def old_directory(path: Path) -> DataDirectory:
    """What a node had of system `old`."""
    made = directory(path)
    made.store_system_identity_and_followers(OLD, MEMBERS, 7)
    for number in (1, 4):
        folder = path / "followers" / str(number)
        folder.mkdir(parents=True)
        (folder / "owner").write_bytes(msgspec.json.encode(JournalOwner(f"follower:{number}", OLD.system_id)))
        (folder / "journal").write_text("what was acknowledged")
    (path / "databases" / "db").mkdir(parents=True)
    return made


def test_another_system_comes_after_that_of_the_store_and_is_decided_once(tmp_path: Path, cold: str) -> None:
    data = directory(tmp_path / "data")
    record = begin_recovery_from_cold_storage(data, cold, ())
    assert (record.predecessor, record.registry_id) == (OLD.system_id, REGISTRY)
    assert record.system_id != OLD.system_id
    assert record.rebuilt is not None
    assert data.read_cold_storage_address() == cold
    assert begin_recovery_from_cold_storage(data, cold, ()) == record
    other = directory(tmp_path / "other")
    assert begin_recovery_from_cold_storage(other, cold, (data.read_contents(),)) == record, (
        "begun from another node"
    )
    assert data.ensure_installation_identity() == record, "any later start goes on with it"
    take_over_cold_storage(record, cold)
    take_over_cold_storage(record, cold)
    assert begin_recovery_from_cold_storage(data, cold, ()) == record
    assert databases_missing_from_catalogue(cold, [REGISTRY]) == []
    assert databases_missing_from_catalogue(cold, []) == [REGISTRY]


def test_of_two_that_begin_at_once_one_gets_the_store(tmp_path: Path, cold: str) -> None:
    first, second = (
        begin_recovery_from_cold_storage(directory(tmp_path / name), cold, ()) for name in ("first", "second")
    )
    take_over_cold_storage(second, cold)
    with pytest.raises(ForeignDirectory, match=second.system_id):
        take_over_cold_storage(first, cold)


def test_where_anything_of_a_system_is_left_it_is_refused_and_nothing_changes(
    tmp_path: Path, cold: str
) -> None:
    data, node = directory(tmp_path / "data"), old_directory(tmp_path / "node")
    before = sorted(Path(cold).rglob("*"))
    for here, elsewhere in ((data, [node.read_contents()]), (node, [])):
        with pytest.raises(NotAllowed, match=r"system old \(follower journals found: 2\)") as refused:
            begin_recovery_from_cold_storage(here, cold, elsewhere)
        assert "--discard-followers old" in str(refused.value)
    bare = directory(tmp_path / "bare")
    bare.store_system_identity_and_followers(OLD, None, 0)
    with pytest.raises(NotAllowed):
        begin_recovery_from_cold_storage(bare, cold, ())
    assert data.read_contents() == DirectoryContents()
    assert sorted(Path(cold).rglob("*")) == before


def test_without_a_catalogue_there_is_nothing_to_rebuild(tmp_path: Path) -> None:
    data, address = directory(tmp_path / "data"), str(tmp_path / "store")
    store = open_store(address)
    with pytest.raises(Unreachable, match="marker file that identifies raylite's cold storage was not found"):
        begin_recovery_from_cold_storage(data, address, ())
    marker.claim_store(store, OwnerMarker("old"))
    with pytest.raises(Corrupt, match="does not say where the catalogue of databases is stored"):
        begin_recovery_from_cold_storage(data, address, ())
    (tmp_path / "store" / marker.FIRST_OWNER_MARKER_NAME).unlink()
    marker.claim_store(open_store(address), OwnerMarker("old", REGISTRY))
    with pytest.raises(Corrupt, match="catalogue of databases is missing, because it was never uploaded"):
        begin_recovery_from_cold_storage(data, address, ())
    assert data.read_contents() == DirectoryContents()


def test_what_is_moved_aside_is_that_system_s_and_is_all_there_still(tmp_path: Path, cold: str) -> None:
    node = old_directory(tmp_path / "node")
    node.move_discarded_system_files_aside("another")
    assert node.read_contents().system_record == OLD
    node.move_discarded_system_files_aside(OLD.system_id)
    assert node.read_contents() == DirectoryContents()
    (aside,) = node.path.glob("aside-old-*")
    assert (aside / "followers" / "4" / "journal").read_text() == "what was acknowledged"
    assert DataDirectory(aside).read_contents().system_record == OLD
    record = begin_recovery_from_cold_storage(node, cold, ())
    node.move_discarded_system_files_aside(OLD.system_id)
    assert node.read_contents().system_record == record, "what was begun stays"


class Cut(Exception):
    """The process ends here."""


class CutDirectory(DataDirectory):
    """One whose process ends at the given sync."""

    left = 0

    def _fsync_directory(self) -> None:
        super()._fsync_directory()
        self.left -= 1
        if not self.left:
            raise Cut


@pytest.mark.slow
def test_moving_aside_that_is_cut_anywhere_is_done_by_the_next_attempt(tmp_path: Path, cold: str) -> None:
    for at in range(1, 6):
        path = tmp_path / str(at)
        old_directory(path)
        cut = CutDirectory(path)
        cut.left = at
        with pytest.raises(Cut):
            cut.move_discarded_system_files_aside(OLD.system_id)
        node = DataDirectory(path)
        if at < 5:
            with pytest.raises(NotAllowed):
                begin_recovery_from_cold_storage(node, cold, ())
        node.move_discarded_system_files_aside(OLD.system_id)
        begin_recovery_from_cold_storage(node, cold, ())
        moved = {os.path.basename(one) for aside in path.glob("aside-*") for one in aside.iterdir()}
        assert moved == {"databases", "followers", "followers.json", "registry.json", "system.json"}
