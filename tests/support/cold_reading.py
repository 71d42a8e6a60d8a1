"""Read databases from cold storage alone."""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from raylite.actors.cold import marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.restore import restore
from raylite.actors.storage.files import RealFileSystem


def cold_rows(data_dir):
    """Return the values of `t.n` for every database that the archived catalogue names."""
    store = open_store(str(data_dir / "cold"))

    def query(database_id, sql):
        with tempfile.TemporaryDirectory() as folder:
            archive = Archive(store, database_id)
            file = Path(folder) / "restored.db"
            restore(archive, archive.read_state().newest_restore_point.bookmark, RealFileSystem(), file)
            with closing(sqlite3.connect(file)) as connection:
                return connection.execute(sql).fetchall()

    databases = query(marker.read_store_owner(store).registry_id, "SELECT name, id FROM databases")
    return {name: [n for (n,) in query(one, "SELECT n FROM t ORDER BY n")] for name, one in databases}
