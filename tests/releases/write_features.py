"""Write the fixture of hosted databases, a change feed and a vector index: `python write_features.py OUTPUT`.

See `add.py`. A child process fills a data directory under `raylite.local()`, and exits without a shutdown.
"""

import json
import multiprocessing
import os
import struct
import subprocess
import sys
from pathlib import Path

import raylite

DATA = Path("features").absolute()
DURABLE = ("followers", "cold", "system.json", "registry.json", "cold.json")
TENANTS = 4
VECTORS = 10_500  # A smaller table gets no trained index.


def vector(number):
    """Return a distinct vector for each number. Its few different elements compress well."""
    return struct.pack("<8f", *(number >> shift & 3 for shift in range(0, 16, 2)))


def fill():
    raylite.local(DATA, placement="shared")
    template = raylite.connect("template", create=True)
    template.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT); INSERT INTO t VALUES (0, 'é')")
    for number in range(TENANTS):
        tenant = template.fork(f"tenant-{number}")
        tenant.execute("INSERT INTO t VALUES (1, ?)", [str(number)])
        assert tenant.info().host
    tenant.set_placement("shared")

    search = raylite.connect("search", create=True)
    search.exec("CREATE TABLE e (id INTEGER PRIMARY KEY, x BLOB)")
    search.executemany("INSERT INTO e VALUES (?, ?)", [(number, vector(number)) for number in range(VECTORS)])
    index = search.create_vector_index("e", "x", metric="l2", timeout=600)
    assert index.trained_rows == VECTORS
    search.execute("INSERT INTO e VALUES (?, ?)", [VECTORS, vector(VECTORS)])  # not in the index yet

    shop = raylite.connect("shop", create=True, placement="dedicated")
    shop.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
    shop.enable_changes("t")
    shop.execute("INSERT INTO t VALUES (1, x'00ff')")
    cursor, session = shop.change_feed().cursor, shop.with_session()
    session.execute("UPDATE t SET v = 2.5")
    expected = {"cursor": cursor, "bookmark": session.bookmark, "recall": index.recall}
    session.execute("INSERT INTO t VALUES (2, 'last')")
    (DATA / "expected.json").write_text(json.dumps(expected))
    os._exit(0)


def main(output):
    writer = multiprocessing.Process(target=fill)
    writer.start()
    writer.join(900)
    writer.kill()
    assert writer.exitcode == 0
    staging = Path("features-staging")
    staging.mkdir()
    names = (*DURABLE, "expected.json")
    subprocess.run(["cp", "-r", "--sparse=always", *(DATA / name for name in names), staging], check=True)
    archive = output / "features.tar.xz"
    subprocess.run(["tar", "-cSJf", archive, "--numeric-owner", "-C", staging, "."], check=True)


if __name__ == "__main__" and hasattr(raylite.Database, "create_vector_index"):
    main(Path(sys.argv[1]))
