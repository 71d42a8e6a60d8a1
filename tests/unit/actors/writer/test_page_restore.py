"""A restore commits only the pages that differ, whatever the WAL holds."""

import shutil
from contextlib import closing
from random import Random
from types import SimpleNamespace

import pytest
from tests.unit.actors.writer.killed_writes import DATABASE, Life, restore_whole_file

from raylite.actors.storage.files import RealWalFileOperations
from raylite.actors.storage.page_set import PageSet
from raylite.protocol.errors import StorageFull
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.replication.chunk import decode_page_numbers


@pytest.fixture
def life(tmp_path, monkeypatch):
    monkeypatch.setattr(Life, "cut", lambda *_: None)
    with closing(Life(tmp_path)) as made:
        made.write("CREATE TABLE t (a)")
        yield made


def run(life, sql):
    return life.file.run_query(Query(DATABASE, Mode.RUN, (Statement(sql),), "", 5.0), 5.0).execution_result


def content(life):
    assert life.file.engine.integrity_check() == []
    return run(life, "SELECT * FROM t").results[0].rows


def page(image, number):
    return image[(number - 1) * 4096 : number * 4096]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_writes_vacuums_and_checkpoints_after_the_snapshot_are_undone_too(life, tmp_path, seed):
    chance, states = Random(seed), [(life.entries[-1].image, content(life))]

    def churn():
        for _ in range(chance.randrange(5)):
            run(life, chance.choice([
                "INSERT INTO t (a) VALUES (randomblob(30000))", "INSERT INTO t (a) VALUES (1)", "VACUUM",
                "DELETE FROM t WHERE rowid % 2", f"ALTER TABLE t ADD COLUMN c{len(life.entries)}",
                "INSERT INTO t (rowid, a) VALUES (-1, zeroblob(1900000)), (-2, zeroblob(1900000)), (-1, 0)",
            ]))  # fmt: skip
            states.append((life.entries[-1].image, content(life)))
            if chance.random() < 0.4:
                life.file.checkpoint(life.tail)

    for _ in range(12):
        churn()
        image, rows = chance.choice(states)
        pages = PageSet(len(image) // 4096)
        with (tmp_path / "pages").open("wb") as file:
            for number in range(1, pages.page_count + 1):
                if number == 1 or page(image, number) != page(life.entries[-1].image, number):
                    pages.add(number, 1)
                    file.seek((number - 1) * 4096)
                    file.write(page(image, number))
        with closing(life.file.snapshot()[0]) as snapshot:
            churn()
            life.file.restore_pages(tmp_path / "pages", pages, snapshot)
        assert life.entries[-1].image[44:] == image[44:]
        assert content(life) == rows
    assert life.file.checkpoint(life.tail) == 0
    assert life.file.database_path.read_bytes() == life.entries[-1].image


def test_write_connection_reads_the_restored_view(life, tmp_path):
    life.write("CREATE VIEW v AS WITH r (n) AS (VALUES (1)) SELECT n FROM r")
    (tmp_path / "past").write_bytes(life.entries[-1].image)
    life.write("DROP VIEW v")
    life.write("CREATE VIEW v AS WITH r (n) AS (VALUES (2)) SELECT n FROM r")
    assert run(life, "SELECT n FROM v").results[0].rows == [(2,)]
    restore_whole_file(life, tmp_path / "past")
    assert run(life, "SELECT n FROM v").results[0].rows == [(1,)]


def test_equal_pages_are_left_out(life, tmp_path):
    life.write("INSERT INTO t VALUES (randomblob(500000))")
    (tmp_path / "past").write_bytes(life.entries[-1].image)
    life.write("INSERT INTO t VALUES (1)")
    restore_whole_file(life, tmp_path / "past")
    assert [*map(decode_page_numbers, life.entries[-1].encoded)] == [(1, 2)]


@pytest.mark.parametrize("noticed", ["beforehand", "midway"])
def test_a_full_disk_changes_nothing(life, tmp_path, monkeypatch, noticed):
    life.write("INSERT INTO t VALUES (randomblob(1500000))")
    (tmp_path / "past").write_bytes(life.entries[-1].image)
    before, write = content(life), RealWalFileOperations.write
    life.write("UPDATE t SET a = 1")
    life.write("VACUUM")

    def fail_last_batch(self, fd, data, offset):
        if len(data) < 1 << 20:
            raise StorageFull("the WAL", "no space")
        write(self, fd, data, offset)

    with monkeypatch.context() as patch:
        if noticed == "midway":
            patch.setattr(RealWalFileOperations, "write", fail_last_batch)
        else:
            patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
        with pytest.raises(StorageFull):
            restore_whole_file(life, tmp_path / "past")
    life.write("INSERT INTO t VALUES (2)")
    assert content(life) == [(1,), (2,)]
    restore_whole_file(life, tmp_path / "past")
    assert content(life) == before
