"""The files of a node, other than journals, that an erasure or time removes."""

import os
import time

import pytest

from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.fork_clones import ForkClones
from raylite.actors.storage.node_files import erase_database_files, remove_expired_files
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Unreachable

GONE, KEPT = "0" * 32, "1" * 32
DAY = 86_400


def create(root, names, content=b""):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)


def files_of(database):
    bookmark = empty_log_bookmark(database)
    return [
        f"databases/{database}/primary/generation-00000001/database-wal",
        f"databases/{database}/primary/scratch-00/live",
        f"databases/{database}/replica-weur.fresh-00/transfers/export",
        f"aside-system-00/databases/{database}/primary/keys",
        f"past/{database}.{bookmark}.database",
        f"past/{database}.{bookmark}.00.making",
        f"lost/same-name-{bookmark}.sqlite",
        f"gateways/8787/{database}-00",
        f"gateways/8787.1/.{database}-00.00/{database}-00",
    ]


def files_in(root):
    return {
        str(one.relative_to(root)) for one in root.rglob("*") if one.is_file() and one.read_bytes() == b"x"
    }


def test_erasure_removes_every_file_of_one_database_and_none_of_another(tmp_path):
    left_by_crashes = ["lost/scratch-00/generation-00000001/database", "gateways/1/0123456789abcdef", "clone"]
    kept = [*files_of(KEPT), "lost/notes.sqlite"]
    create(tmp_path, [*files_of(GONE), *left_by_crashes, *kept], b"x")
    ForkClones(tmp_path).add("failed-fork", empty_log_bookmark("failed-fork"), tmp_path / "clone")
    for _ in range(2):
        erase_database_files(tmp_path, GONE)
        assert files_in(tmp_path) == set(kept)


def test_erasure_is_unfinished_while_a_process_uses_the_database(tmp_path):
    directory = DatabaseDirectory.create_and_lock(tmp_path / "databases" / GONE / "primary", 0)
    with pytest.raises(Unreachable):
        erase_database_files(tmp_path, GONE)
    directory.unlock()
    erase_database_files(tmp_path, GONE)
    assert not os.listdir(tmp_path / "databases")


def test_cached_and_abandoned_files_expire(tmp_path):
    ages = {"past/new": 0, "past/old": DAY + 3700, "gateways/1/new": 2 * DAY, "gateways/1/old": 3 * DAY + 9}
    create(tmp_path, [*ages, "lost/scratch-00/keys", "lost/saved.sqlite"], b"x")
    for name, age in {**ages, "lost/saved.sqlite": 99 * DAY}.items():
        os.utime(tmp_path / name, (time.time() - age,) * 2)
    remove_expired_files(tmp_path)
    assert files_in(tmp_path) == {"past/new", "gateways/1/new", "lost/saved.sqlite"}
