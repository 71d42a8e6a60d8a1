"""`raylite upgrade` on one Ray node, while a client by URL writes."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from tests.cluster import upgrades
from tests.cluster.upgrades import CURRENT, finish, run, start
from tests.support import next_release

import raylite
from raylite.protocol.versions import DATA_FORMAT_VERSION

connect, old, url = upgrades.connect, upgrades.old, upgrades.url

OLD_PROGRAM = """
import raylite
class OnlyPrimary:
    def rank(self, caller_region, candidates):
        return [one for one in candidates if one.primary]
raylite.set_routing_policy(OnlyPrimary())
db = raylite.connect("shop")
print(db.prepare("SELECT 1 AS n").first("n"), flush=True)
input()
db.execute("INSERT INTO t VALUES (-1)")
"""
OLD_CLIENT = """
import sys, threading, raylite
from concurrent.futures import ThreadPoolExecutor

shop = raylite.connect(f"{sys.argv[1]}/db/shop", create=True, placement="shared")
stock = raylite.connect(f"{sys.argv[1]}/db/stock", create=True, placement="dedicated")
shop.exec("CREATE TABLE t (n)")
stock.exec("CREATE TABLE t (n)")
stopping = threading.Event()

def write():
    count = 0
    while not stopping.wait(0.1):
        shop.execute("INSERT INTO t VALUES (?)", (count,))
        with shop.transaction() as transaction:
            transaction.execute("SELECT count(*) FROM t")
            transaction.execute("INSERT INTO t VALUES (?)", (count + 1,))
        count += 2
    return count

with ThreadPoolExecutor() as pool:
    written = pool.submit(write)
    try:
        with stock.transaction() as transaction:
            transaction.execute("INSERT INTO t VALUES (1)")
            print("begun", flush=True)
            input()
        input()
    finally:
        stopping.set()
print(written.result())
"""
"""Writes by URL until the second line of its input, and keeps a transaction open until the first."""
ENDLESS = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) INSERT INTO t SELECT max(n) FROM c"


def run_until(step, program, *arguments):
    process = start(program, "upgrade", "--json", *arguments)
    lines = []
    while step not in (line := process.stderr.readline()):
        assert line, lines
        lines.append(line)
    print(*lines, line)
    return process


@pytest.mark.timeout(600)
@pytest.mark.parametrize("old", ["this source", "last release"], indirect=True)
def test_queries_pause_and_an_open_transaction_finishes(old, url, tmp_path):
    if old is CURRENT:
        new, release = next_release.install(tmp_path / "new"), next_release.RELEASE
    else:
        new, release = CURRENT, raylite.__version__
        with pytest.raises(raylite.UnsupportedVersion, match="Upgrade the gateway's system first"):
            raylite.create_database(f"{url}/db/shop")
    with start([old[0], "-P", "-c", OLD_CLIENT], url) as client:
        assert client.stdout.readline() == "begun\n", client.stderr.read()
        old_program = start([old[0], "-P", "-c", OLD_PROGRAM])
        assert old_program.stdout.readline() == "1\n"
        upgrade = run_until("open transactions", new, "--set", "query_seconds=120")
        time.sleep(2)
        print(file=client.stdin, flush=True)
        assert release in finish(upgrade)["to"]
        written = finish(client)
    shop, stock = (raylite.connect(f"{url}/db/{name}") for name in ("shop", "stock"))
    assert [row[0] for row in shop.prepare("SELECT n FROM t ORDER BY n").raw()] == [*range(written)]
    assert stock.prepare("SELECT sum(n) AS n FROM t").first("n") == 1
    assert f"Restart the program with raylite {release}" in finish(old_program, 1)
    refusal = "takes over from releases" if old is CURRENT else f"has format version {DATA_FORMAT_VERSION}"
    assert refusal in run(old, "upgrade", status=3)
    status = json.loads(start(new, "status", "--json").communicate(timeout=60)[0])
    assert (status["settings"]["query_seconds"], status["settings"]["transaction_seconds"]) == (120, 120)
    assert (status["routing_policy"], status["routing_policy_failure"]) == ("OnlyPrimary", "")
    stock.wait_for_replicas()
    assert stock.with_session().execute("SELECT 1").meta.served_by_primary


@pytest.mark.timeout(600)
def test_refused_upgrade_changes_nothing(connect, tmp_path):
    def processes():
        return {one["pid"] for one in run(CURRENT, "status")["actors"]}

    shop, stock = connect("shop", "shared"), connect("stock", "shared")
    before = processes()
    assert "lease_seconds" in run(CURRENT, "upgrade", "--set", "lease_seconds=0", status=3)

    new = next_release.install(tmp_path / "new")
    (dependencies,) = tmp_path.glob("new/lib/*/site-packages/dependencies.pth")
    paths = os.pathsep.join([str(dependencies.parent), *dependencies.read_text().split()])
    dependencies.unlink()  # only the command finds the dependencies, and the node does not
    assert "not ready for the upgrade" in run(["env", f"PYTHONPATH={paths}", *new], "upgrade", status=1)

    with ThreadPoolExecutor() as pool:
        upgrade = run_until("new processes", CURRENT)
        script = pool.submit(partial(stock.exec, ENDLESS, timeout=120))
        assert "'stock': a script, an import or a restore is running" in finish(upgrade, 1)
        shop.prepare("INSERT INTO t VALUES (1)").run(timeout=2)
        assert processes() == before
        (query,) = run(CURRENT, "queries")
        run(CURRENT, "cancel", str(query["id"]))
        assert isinstance(script.exception(), raylite.Error)


@pytest.mark.timeout(600)
def test_drained_primaries_serve_again_if_the_command_dies(connect):
    shop, stock = connect("shop", "shared"), connect("stock", "shared")
    with stock.transaction() as transaction:
        transaction.execute("INSERT INTO t VALUES (1)")
        with run_until("open transactions", CURRENT) as upgrade:
            time.sleep(2)
            upgrade.kill()
    with pytest.raises(raylite.Error):
        shop.execute("INSERT INTO t VALUES (1)", timeout=1)
    assert shop.execute("INSERT INTO t VALUES (2)", timeout=20).meta.changes == 1  # a move's drain lasts 30 s
