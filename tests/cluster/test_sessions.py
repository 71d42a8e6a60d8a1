"""What `pytest` has run on a real Ray node: sessions in three regions, from the start of Ray to its end."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import ray
from tests.cluster.conftest import make_system
from tests.cluster.reading import reads_its_own_writes

import raylite


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """One that ends with this module: what `pytest` runs besides needs the machine, and no Ray."""
    yield from make_system(tmp_path_factory)


def test_a_session_reads_its_own_writes_from_its_own_region(database: raylite.Database) -> None:
    reads_its_own_writes(lambda region: raylite.connect_async(database.name, region=region))


def test_session_that_wrote_is_passed_to_100_tasks(database: raylite.Database) -> None:
    @ray.remote(num_cpus=1, max_retries=0)
    def read(session: raylite.Session, written: str, n: int) -> tuple[bool, int]:
        carries_bookmark = session.bookmark == written
        return carries_bookmark, session.execute("SELECT count(*) FROM t WHERE n <= ?", [n])[0][0]

    session, tasks = database.with_session(), []
    for n in range(100):
        session.execute("INSERT INTO t VALUES (2, ?)", [n])
        tasks.append(read.remote(session, session.bookmark, n))
    assert ray.get(tasks, timeout=90) == [(True, n + 1) for n in range(100)]

    @ray.remote(num_cpus=1, max_retries=0)
    def write() -> raylite.Session:
        own = database.with_session()  # from the closure
        own.execute("INSERT INTO t VALUES (3, 0)")
        return own

    returned = ray.get(write.remote(), timeout=30)
    assert returned.execute("SELECT count(*) FROM t WHERE client = 3").rows == [(1,)]
    with database.transaction() as transaction, pytest.raises(raylite.NotAllowed, match="transaction"):
        read.remote(transaction, "", 0)
