"""The digest of a database equals that of its serialized image, and needs little memory."""

from __future__ import annotations

from contextlib import closing
from hashlib import blake2b
from pathlib import Path

import apsw

from raylite.actors.sqlite.engine import Engine


def test_digest_matches_the_image_without_loading_it(tmp_path: Path) -> None:
    path = str(tmp_path / "shop.sqlite")
    with closing(apsw.Connection(path)) as writer:
        writer.execute("PRAGMA journal_mode=WAL; PRAGMA wal_autocheckpoint=0; CREATE TABLE t (a)").fetchall()
        with closing(Engine.open_replica_reader(path)) as engine:
            for sql in (
                "INSERT INTO t VALUES (randomblob(3000000))",
                "PRAGMA wal_checkpoint",
                "INSERT INTO t VALUES (1)",
                "BEGIN; INSERT INTO t VALUES (randomblob(3000000)); ROLLBACK",
                "PRAGMA wal_checkpoint(TRUNCATE)",
            ):
                writer.execute(sql).fetchall()
                image = writer.serialize("main")
                apsw.memory_high_water(True)
                assert engine.compute_database_digest() == (
                    len(image) // 4096,
                    blake2b(image, digest_size=16).hexdigest(),
                )
                assert apsw.memory_high_water() - apsw.memory_used() < 1_000_000
