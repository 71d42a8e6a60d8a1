"""A replica finds the file of a download that its predecessor did not finish."""

from contextlib import closing
from types import SimpleNamespace

from raylite.actors.cold.fork import fork_start_position
from raylite.actors.replica import database
from raylite.actors.replica.file import ReplicaFile
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Unreachable

ID = "ab" * 16


def test_replica_starts_empty_while_cold_storage_is_away(tmp_path, monkeypatch):
    def fail(*_):
        raise Unreachable("the bucket", "it is away")

    monkeypatch.setattr(database, "open_archive", fail)
    replica = database.ReplicaDatabase(ID, "shop", SimpleNamespace(cold="bucket"), None, None)
    directory = DatabaseDirectory.create_and_lock(tmp_path / "replica", 0)
    try:
        unfinished = DatabaseFileGeneration.create_empty(directory, ID, "")
        unfinished.set_replay_target_position(fork_start_position(ID, empty_log_bookmark(ID)))
        unfinished.database_path.write_bytes(bytes(8192))

        generation, _ = replica._load_file(directory, None)
        with closing(ReplicaFile(generation, catches_up=True)) as file:
            assert file.reader_visible_position == empty_log_bookmark(ID)
            assert not file.can_serve_reads
    finally:
        directory.unlock()
