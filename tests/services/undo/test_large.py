"""Undoing one row of a database of 1 GB. `pytest -s` shows the figures."""

import threading
import time

import psutil
import pytest

from raylite.runtime.platform import operations

ROWS = 1_000_000
FILL = """WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000)
    INSERT INTO events (account, body) SELECT 1, hex(randomblob(50)) || hex(zeroblob(450)) FROM n"""


@pytest.mark.release
@pytest.mark.timeout(1800)
def test_one_row_of_a_gigabyte_needs_little_memory_and_blocks_no_writer(db):
    db.exec(
        """CREATE TABLE accounts (id INTEGER PRIMARY KEY); INSERT INTO accounts VALUES (1);
        CREATE TABLE events (id INTEGER PRIMARY KEY, account REFERENCES accounts, body); CREATE TABLE pulse (n)"""
    )
    for _ in range(ROWS // 20_000):
        db.execute(FILL, timeout=300)
    assert (
        db.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").rows[0][0] > 1e9
    )
    db.execute("DELETE FROM events WHERE id = 500000")
    (mistake,) = db.commits(limit=1)
    database_id, process, done = db.info().database_id, psutil.Process(), threading.Event()
    before = process.memory_info().rss
    memory, writes = [before], []

    def is_comparing():
        return any(step.startswith("comparing") for step in operations.describe(database_id))

    def write():
        while not done.wait(0.02):
            began, was_comparing = time.monotonic(), is_comparing()
            db.execute("INSERT INTO pulse VALUES (1)", timeout=300)
            writes.append((time.monotonic() - began, was_comparing and is_comparing()))

    def measure():
        while not done.wait(0.01):
            memory.append(process.memory_info().rss)

    threads = [threading.Thread(target=one) for one in (write, measure)]
    for one in threads:
        one.start()
    began = time.monotonic()
    try:
        (table,) = db.undo(mistake.previous, mistake.bookmark).changes.tables
        seconds = time.monotonic() - began
    finally:
        done.set()
        for one in threads:
            one.join()
    during = [took for took, was_inside in writes if was_inside]
    print(
        f"{seconds:.1f} s, {(max(memory) - before) / 1e6:.0f} MB more memory. Longest of {len(writes)} writes: "
        f"{max(writes)[0]:.3f} s. Longest of {len(during)} within the comparison: {max(during, default=0):.3f} s."
    )
    assert (table.table, table.inserted) == ("events", 1)
    assert db.execute("SELECT max(id), count(*) FROM events", timeout=300).rows == [(ROWS, ROWS)]
    assert db.execute("SELECT count(*) FROM pulse").rows == [(len(writes),)]
    assert len(during) >= 5
    assert max(memory) - before < 200e6
