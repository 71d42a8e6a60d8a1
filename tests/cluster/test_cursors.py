"""Cursors on Ray, where a statement that was fast is first tried in-process and over a blocking socket."""

from __future__ import annotations

from contextlib import closing

import pytest

import raylite
from raylite import dbapi

pytestmark = pytest.mark.ci

ROWS = 20_000
FILL = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c) INSERT INTO big SELECT i FROM c"


def test_cursor_reads_one_snapshot_while_its_connection_writes(database: raylite.Database) -> None:
    database.exec(f"CREATE TABLE big (i INTEGER PRIMARY KEY); {FILL} LIMIT {ROWS}")
    select = "SELECT i, zeroblob(1000) FROM big ORDER BY i LIMIT ?"
    with closing(dbapi.connect(database, consistency="first-primary", autocommit=True)) as connection:
        for _ in range(3):
            assert len(connection.execute(select, (1,)).fetchall()) == 1
        cursor = connection.execute(select, (ROWS,))
        connection.execute("DELETE FROM big")
        assert [row[0] for row in cursor] == [*range(1, ROWS + 1)]
