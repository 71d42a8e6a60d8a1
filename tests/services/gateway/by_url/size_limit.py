"""Fills a database up to its size limit."""

import pytest

import raylite
import raylite.dbapi

LIMIT = 200_000
LARGE = "INSERT INTO t (v) VALUES (zeroblob(300000))"


def fill(db, sql="INSERT INTO t (v) VALUES (randomblob(3000))"):
    with pytest.raises(raylite.StatementError, match="size limit of 200,000 bytes"):
        [db.execute(sql) for _ in range(1000)]


def size(db):
    return db.execute("SELECT count(*) FROM t").meta.size_after
