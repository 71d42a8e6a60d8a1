"""Vector search on a real Ray node."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from tests.support.vector_data import nearest, vectors

from raylite.actors.cluster import ray_calls
from raylite.protocol import limits
from raylite.router.background import background

ROWS = 40_000
CANDIDATES = "SELECT raylite_vector_candidates('docs', 'e', ?, 10) NOT NULL"


def test_build_survives_its_primary_and_every_copy_searches(database, monkeypatch):
    stored = dict(enumerate(vectors(ROWS), 1))
    database.exec("CREATE TABLE docs (id INTEGER PRIMARY KEY, e BLOB)")
    database.executemany("INSERT INTO docs VALUES (?, ?)", stored.items())
    primary = background.run(ray_calls.call(f"primary:{database.name}", "status")).pid
    with ThreadPoolExecutor() as pool:
        creating = pool.submit(database.create_vector_index, "docs", "e", metric="l2")
        while not (seen := database.vector_indexes()) and not creating.done():
            time.sleep(0.005)
        os.kill(primary, signal.SIGKILL)
        assert creating.result(100).trained_rows == ROWS
    assert seen[0].building

    session, queries = database.with_session("first-primary"), vectors(20, seed=1)
    for one in (database, session):
        assert one.execute(CANDIDATES, [queries[0]]).rows == [(1,)]
        found = [{row["id"] for row in one.vector_search("docs", "e", query)} for query in queries]
        hits = [
            len(ids & {*nearest(stored, query, metric="l2")})
            for ids, query in zip(found, queries, strict=True)
        ]
        assert np.mean(hits) >= 9

    monkeypatch.setattr(
        limits, "FAST_READ_THRESHOLD_MS", 10.0
    )  # the machine's speed must not decide where the search runs
    deadline = time.monotonic() + 60
    while (result := session.vector_search("docs", "e", stored[7], 1)).meta.total_attempts:
        assert time.monotonic() < deadline, "no search ran in this process"
    assert result[0]["id"] == 7
