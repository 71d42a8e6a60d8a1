"""What an archive must have, given the position up to which the followers have compacted."""

from tests.support.cold_world import DATABASE, Log, begun, snapshot_at, upload

from raylite.actors.cold import names
from raylite.actors.startup.cold_move import find_incomplete_archives, last_discarded_entries


def test_archive_needs_a_whole_snapshot_and_the_log_up_to_the_newest_discarded_entry(tmp_path):
    with Log(tmp_path) as log:
        log.begin()
        log.grow(10, 100)
        archive = begun()
        upload(archive, log, [6, 9])
        snapshot_at(archive, log, 6)

        def is_refused(*starts):
            discarded = last_discarded_entries((DATABASE, one and log.position(one)) for one in starts)
            return bool(find_incomplete_archives(archive.store, None, discarded))

        archive.store.delete(archive.list_segments()[0][1].name)  # expired
        assert not any(map(is_refused, [3, 6, 8, 9]))
        assert is_refused(3, 10, 9)
        assert not is_refused(10, None), "a follower has missed the deletion"
        archive.store.delete(archive.store.list(names.snapshot_chunk_folder(DATABASE))[-1].name)
        assert all(map(is_refused, [3, 9]))
