"""A node's followers sweep the same clones, each with its own `ForkClones`."""

import os

import pytest

from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.fork_clones import ForkClones
from raylite.actors.storage.generation import DatabaseFileGeneration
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


@pytest.mark.parametrize("sweep", [lambda clones: clones.remove_unused(0, 0), ForkClones.remove_all_unopened])
def test_sweep_lets_a_sleeping_fork_resume(tmp_path, sweep):
    file = tmp_path / "clone"
    file.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    ForkClones(tmp_path).add(FORK, empty_log_bookmark(FORK), file)
    directory = DatabaseDirectory.create_and_lock(tmp_path / "databases" / FORK / "primary", 0)
    DatabaseFileGeneration.take_over_previous_file(directory, FORK)
    stamp = directory.write_stamp()
    directory.unlock()

    sweep(ForkClones(tmp_path))

    resumed = DatabaseDirectory.lock_if_unused_since(directory.path, stamp)
    assert resumed is not None
    resumed.unlock()
