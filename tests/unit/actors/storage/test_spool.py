"""Files on their way in or out of a copy."""

from __future__ import annotations

from pathlib import Path

import pytest

from raylite.actors.storage.spool import ImportExportTempFolder
from raylite.protocol.errors import Interrupted, StorageFull, Unreachable
from raylite.runtime.platform.transfer_files import compute_file_digest


def test_what_an_earlier_process_left_is_removed(tmp_path: Path) -> None:
    folder = tmp_path / "transfers"
    left = ImportExportTempFolder(folder).create_file(1)
    left.write(b"left over", 0)
    assert left.path.parent == folder
    ImportExportTempFolder(folder)
    assert not left.path.exists()


def test_without_room_for_all_of_it_no_file_is_begun(tmp_path: Path) -> None:
    spool = ImportExportTempFolder(tmp_path / "transfers")
    with pytest.raises(StorageFull, match="needs 1,152,921,504,606,846,976 bytes"):
        spool.create_file(1 << 60)
    assert list(spool.folder.iterdir()) == []


def test_parts_may_come_in_any_order_and_the_digest_covers_all(tmp_path: Path) -> None:
    file = ImportExportTempFolder(tmp_path / "transfers").create_file(6)
    file.write(b"def", 3)
    file.write(b"abc", 0)
    assert (file.read(2, 3), file.read(6, 3)) == (b"cde", b"")
    (tmp_path / "same").write_bytes(b"abcdef")
    assert file.compute_content_hash(lambda: None) == compute_file_digest(tmp_path / "same", lambda: None)
    (tmp_path / "other").write_bytes(b"abcdeF")
    assert file.compute_content_hash(lambda: None) != compute_file_digest(tmp_path / "other", lambda: None)


def test_a_removed_file_is_an_error_of_the_tree_and_removing_again_is_none(tmp_path: Path) -> None:
    file = ImportExportTempFolder(tmp_path / "transfers").create_file(1)
    file.remove()
    file.remove()
    with pytest.raises(Unreachable):
        file.read(0, 1)
    with pytest.raises(Unreachable):
        file.write(b"x", 0)
    with pytest.raises(Unreachable):
        file.compute_content_hash(lambda: None)


def test_a_digest_can_be_ended(tmp_path: Path) -> None:
    def stop() -> None:
        raise Interrupted("the test")

    file = ImportExportTempFolder(tmp_path / "transfers").create_file(1)
    file.write(b"x", 0)
    with pytest.raises(Interrupted):
        file.compute_content_hash(stop)
