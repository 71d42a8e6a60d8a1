"""What a data directory has of a system: founded once, copied to others, never mixed with another's."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest

from raylite.actors.follower.ownership import JournalOwner
from raylite.actors.startup.cold_location import claim_cold_storage
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents
from raylite.protocol.errors import Corrupt, ForeignDirectory, NotAllowed, ParameterError, Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.system import retention_days_to_seconds
from raylite.runtime.platform.paths import node_data_directory

MEMBERS = Members(tuple(Member(f"follower:{number}", "x") for number in range(5)))


def _directory(path: Path) -> DataDirectory:
    path.mkdir(exist_ok=True)
    return DataDirectory(path)


def _journal(directory: DataDirectory, number: int, system_id: str) -> None:
    folder = directory.path / "followers" / str(number)
    folder.mkdir(parents=True)
    (folder / "owner").write_bytes(msgspec.json.encode(JournalOwner(f"follower:{number}", system_id)))


def test_a_directory_founds_a_system_once(tmp_path: Path) -> None:
    first = _directory(tmp_path).ensure_installation_identity()
    assert _directory(tmp_path).ensure_installation_identity() == first
    assert len({first.system_id, first.registry_id, first.secret[:32]}) == 3


def test_other_users_of_the_machine_see_nothing_of_it(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path / "data")
    directory.lock()
    directory.unlock()
    assert directory.path.stat().st_mode & 0o077 == 0


def test_a_copy_on_any_node_starts_the_same_system(tmp_path: Path) -> None:
    first, node, head = (_directory(tmp_path / name) for name in ("first", "node", "head"))
    record = first.ensure_installation_identity()
    node.store_system_identity_and_followers(record, MEMBERS, 7)
    assert head.ensure_installation_identity([node.read_contents()]) == record
    assert head.read_initial_registry_followers() == MEMBERS
    assert head.read_contents().next_follower_number == 7


def test_members_are_written_once_and_others_are_refused(tmp_path: Path) -> None:
    directory = _directory(tmp_path)
    record = directory.ensure_installation_identity()
    directory.store_system_identity_and_followers(record, MEMBERS, 5)
    directory.store_system_identity_and_followers(record, MEMBERS, 5)
    with pytest.raises(Corrupt, match="first start was interrupted"):
        directory.store_system_identity_and_followers(record, Members(MEMBERS.current[:3]), 5)
    assert directory.read_initial_registry_followers() == MEMBERS


def test_cold_storage_in_the_directory_goes_where_that_goes(tmp_path: Path) -> None:
    first = _directory(tmp_path / "first")
    assert first.read_cold_storage_address() == ""
    first.set_cold_storage_address(str(tmp_path / "first" / "cold"))
    copy = DataDirectory(shutil.copytree(tmp_path / "first", tmp_path / "copy"))
    assert [one.read_cold_storage_address() for one in (first, copy)] == [
        str(tmp_path / name / "cold") for name in ("first", "copy")
    ]


@pytest.mark.parametrize("place", ["/mnt/cold", "s3://bucket/a", "off"])
def test_cold_storage_elsewhere_stays_there(tmp_path: Path, place: str) -> None:
    directory = _directory(tmp_path)
    directory.set_cold_storage_address(place)
    assert directory.read_cold_storage_address() == place


def test_the_retention_stays_until_another_is_given(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path / "system")
    directory.ensure_installation_identity()
    day = 24 * 3600.0
    assert [directory.update_cold_retention_seconds(given) for given in (0, 90 * day, 0, 7 * day, 0)] == [
        30 * day, 90 * day, 90 * day, 7 * day, 7 * day,
    ]  # fmt: skip
    assert retention_days_to_seconds(7) == 7 * day
    for wrong in (0.5, -1, float("nan"), float("inf")):
        with pytest.raises(ParameterError):
            retention_days_to_seconds(wrong)


def test_numbers_of_followers_only_rise(tmp_path: Path) -> None:
    directory = _directory(tmp_path)
    record = directory.ensure_installation_identity()
    directory.store_system_identity_and_followers(record, None, 7)
    directory.store_system_identity_and_followers(record, None, 5)
    assert directory.read_contents().next_follower_number == 7


def test_journals_are_told_with_their_owner_and_one_that_was_never_opened_is_none(tmp_path: Path) -> None:
    directory = _directory(tmp_path)
    record = directory.ensure_installation_identity()
    _journal(directory, 3, record.system_id)
    (directory.path / "followers" / "4").mkdir()
    (directory.path / "followers" / "notes").mkdir()
    (found,) = directory.read_contents().journals
    assert (found.follower_number, found.system_id) == (3, record.system_id)


def test_another_systems_copy_is_refused(tmp_path: Path) -> None:
    ours, theirs = _directory(tmp_path / "ours"), _directory(tmp_path / "theirs")
    record = theirs.ensure_installation_identity()
    ours.ensure_installation_identity()
    with pytest.raises(ForeignDirectory, match=record.system_id):
        ours.ensure_installation_identity([theirs.read_contents()])
    with pytest.raises(ForeignDirectory):
        ours.store_system_identity_and_followers(record, None, 0)


def test_nothing_is_founded_over_journals_whose_record_is_lost(tmp_path: Path) -> None:
    node, new = _directory(tmp_path / "node"), _directory(tmp_path / "new")
    _journal(node, 2, "a system that was")
    with pytest.raises(ForeignDirectory, match="a system that was"):
        new.ensure_installation_identity([node.read_contents()])
    assert new.read_contents() == DirectoryContents()


@pytest.mark.parametrize("data", [b"{", b'{"system_id": "\xff"}', b"[" * 100_000])
def test_an_unreadable_owner_is_damage(tmp_path: Path, data: bytes) -> None:
    directory = _directory(tmp_path)
    _journal(directory, 1, "system")
    (directory.path / "followers" / "1" / "owner").write_bytes(data)
    with pytest.raises(Corrupt):
        directory.read_contents()


def test_a_directory_has_one_owner_at_a_time(tmp_path: Path) -> None:
    first, second = _directory(tmp_path), _directory(tmp_path)
    first.lock()
    with pytest.raises(Unreachable):
        second.lock()
    first.unlock()
    second.lock()
    second.unlock()


def test_a_node_may_have_its_files_elsewhere_but_virtual_regions_do_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("RAYLITE_DATA", raising=False)
    assert node_data_directory("/data") == Path("/data")
    monkeypatch.setenv("RAYLITE_DATA", "/disk")
    assert node_data_directory("/data") == Path("/disk")
    assert node_data_directory("/data", ("enam",)) == Path("/data")


def test_a_copied_system_does_not_write_among_the_objects_of_the_original(tmp_path: Path) -> None:
    cold, original = str(tmp_path / "cold"), _directory(tmp_path / "original")
    record = original.ensure_installation_identity()
    assert claim_cold_storage(original, record, cold) == cold
    shutil.copytree(original.path, tmp_path / "copy")
    copy = DataDirectory(tmp_path / "copy")
    with pytest.raises(NotAllowed, match="copied data directory with the original's cold storage"):
        claim_cold_storage(copy, record, "")
    (tmp_path / "original").rename(tmp_path / "moved")
    assert claim_cold_storage(DataDirectory(tmp_path / "moved"), record, "") == cold
    assert claim_cold_storage(copy, record, "off") == ""
    assert claim_cold_storage(copy, record, str(tmp_path / "another")) == str(tmp_path / "another")
    assert claim_cold_storage(copy, record, "") == str(tmp_path / "another"), (
        "from here on it is a system of its own"
    )


def test_a_data_directory_that_cannot_be_is_refused_in_words(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(ParameterError, match="cannot create the data directory"):
            DataDirectory(path).lock()
