"""A primary's process may die before, and half-way through, any write to its file, its WAL, its record or its keys.

What it leaves is looked at as the next primary does: the database file and the record, never the WAL. Nothing of an
entry that was not confirmed is in them, and the confirmed log brings the file to the confirmed state, byte for byte.
A restore is an entry like any other. Keys are known then, or known to be forgotten.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

import apsw
import pytest
from tests.unit.actors.writer.killed_writes import (
    DATABASE,
    Cut,
    Entry,
    Left,
    Life,
    restore_whole_file,
)

from raylite.actors.sqlite.connection import connect
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration, DatabaseFileReplay
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES
from raylite.protocol.replication.chunk import decode_pages

VFS_NAME = "numbered"


class _File(apsw.VFSFile):
    def __init__(self, name: apsw.URIFilename | str | None, flags: list[int], cut: Cut) -> None:
        super().__init__("unix", name, flags)
        text = name.filename() if isinstance(name, apsw.URIFilename) else name
        self._path, self._cut = Path(text or ""), cut

    def xWrite(self, data: bytes, offset: int) -> None:
        self._cut(self._path, bytes(data), offset)
        super().xWrite(data, offset)  # pyright: ignore[reportUnknownMemberType]: apsw's stub does not know its data

    def xTruncate(self, newsize: int) -> None:
        self._cut(self._path, b"", newsize)
        super().xTruncate(newsize)


class _Vfs(apsw.VFS):
    def __init__(self, cut: Cut) -> None:
        self._cut = cut
        super().__init__(VFS_NAME, "unix", makedefault=True)

    def xOpen(self, name: apsw.URIFilename | str | None, flags: list[int]) -> apsw.VFSFile:
        return _File(name, flags, self._cut)


@contextmanager
def numbered(path: Path) -> Generator[Life]:
    """A life of which every write by SQLite is cut, too."""
    lives: list[Life] = []

    def cut(written: Path, data: bytes, offset: int) -> None:
        for life in lives:
            life.cut(written, data, offset)

    vfs = _Vfs(cut)
    try:
        lives.append(Life(path))
        yield lives[0]
        lives[0].close()
    finally:
        vfs.unregister()


def checkpoints(life: Life) -> None:
    """Of a growing file, beside a reader that holds some of the WAL back, beside an unconfirmed entry, of a smaller
    file."""
    life.write("CREATE TABLE t (a)")
    for _ in range(3):
        life.write()
    life.confirm()
    assert life.file.checkpoint(life.committed) == 0
    life.write()
    reader = connect(str(life.file.database_path), apsw.SQLITE_OPEN_READONLY)
    reader.execute("BEGIN; SELECT count(*) FROM t")
    life.write("UPDATE t SET a = randomblob(6000)")
    life.confirm()
    assert life.file.checkpoint(life.committed) > 0
    reader.close()
    life.write()
    assert life.file.checkpoint(life.committed) > 0, "what is not confirmed is not copied"
    life.confirm()
    assert life.file.checkpoint(life.committed) == 0
    life.write("DELETE FROM t WHERE rowid > 2")
    life.write("VACUUM")
    life.confirm()
    assert life.file.checkpoint(life.committed) == 0
    life.write()


def restore(life: Life, path: Path) -> None:
    """To the third entry, beside an entry that is in the WAL alone; confirmed and copied; then its undo."""
    life.write("CREATE TABLE t (a)")
    for _ in range(5):
        life.write()
    life.confirm()
    assert life.file.checkpoint(life.committed) == 0
    life.write("UPDATE t SET a = randomblob(20000)")
    life.confirm()
    path.write_bytes(life.entries[3].image)
    before, ran = restore_whole_file(life, path)
    assert ran.created_log_entry
    assert before == life.committed
    assert life.file.checkpoint(life.committed) > 0
    life.confirm()
    assert life.file.checkpoint(life.committed) == 0
    path.write_bytes(life.entries[-2].image)
    restore_whole_file(life, path)
    life.confirm()
    assert life.file.checkpoint(life.committed) == 0


def recovered(left: Left, entries: Sequence[Entry]) -> DatabaseFileGeneration:
    """The next primary's file, at what was confirmed."""
    directory = DatabaseDirectory.create_and_lock(left.path, 0)
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    assert (
        max(generation.applied_position, generation.replay_target_position or generation.applied_position)
        <= left.committed
    ), left.before
    if generation.previous_file_discard_reason:
        assert left.before.startswith("half of database at"), left.before
        assert "not a positive multiple of the page size" in generation.previous_file_discard_reason, (
            "a file that ends inside a page is made anew from the log"
        )
    elif generation.replay_target_position is None:
        certain = next(one for one in entries if one.position == generation.applied_position)
        assert generation.database_path.read_bytes() == certain.image, (
            f"{left.before}: nobody says it is half done"
        )
    with DatabaseFileReplay(generation, left.committed) as replay:
        for entry in entries:
            if generation.applied_position.sequence < entry.position.sequence <= left.committed.sequence:
                for one in entry.encoded:
                    replay.apply_chunk(one)
    directory.unlock()
    return generation


def check(left: Left, entries: Sequence[Entry]) -> None:
    generation = recovered(left, entries)
    expected = next(one for one in entries if one.position == left.committed)
    assert generation.database_path.read_bytes() == expected.image, left.before
    for entry in entries[1:]:
        sequence = entry.position.sequence
        known = (
            generation.idempotency_keys.find_write_result(sequence.to_bytes(IDEMPOTENCY_KEY_BYTES))
            is not None
        )
        written = any(key_of(one) for one in entry.encoded) and sequence <= left.committed.sequence
        assert known <= written, "what is not in the log is not remembered"
        assert (
            known or not written or generation.idempotency_keys.may_have_evicted_keys_since(sequence - 1)
        ), left.before


def key_of(encoded: bytes) -> bytes:
    return decode_pages(encoded)[0].members_or_write_outcomes


@pytest.mark.slow
@pytest.mark.parametrize("what", ["checkpoints", "restore"])
def test_a_kill_at_any_write_leaves_what_the_committed_log_makes_whole(tmp_path: Path, what: str) -> None:
    with numbered(tmp_path) as life:
        if what == "checkpoints":
            checkpoints(life)
        else:
            restore(life, tmp_path / "past")
    assert {one.before.split(" at ")[0].removeprefix("half of ") for one in life.left} >= {
        "database", "database-wal", "record.new", "keys",
    }  # fmt: skip
    for left in life.left:
        check(left, life.entries)
