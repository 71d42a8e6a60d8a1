"""A node's followers sweep the same clones, each with its own `ForkClones`."""

import os

from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.fork_clones import ForkClones
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.bookmark import empty_log_bookmark

FORK = "f" * 32


def test_overlapping_sweeps_leave_nothing(tmp_path, monkeypatch):
    file = tmp_path / "clone"
    file.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    ForkClones(tmp_path).add(FORK, empty_log_bookmark(FORK), file)
    others = [ForkClones(tmp_path)]
    create_and_lock = DatabaseDirectory.create_and_lock

    def lock_after_another_sweep(path, seconds):
        if others:
            others.pop().remove_unused(0, 0)
        return create_and_lock(path, seconds)

    monkeypatch.setattr(DatabaseDirectory, "create_and_lock", lock_after_another_sweep)
    ForkClones(tmp_path).remove_unused(0, 0)

    assert not others
    assert os.listdir(tmp_path / "databases") == os.listdir(tmp_path / "forks") == []
