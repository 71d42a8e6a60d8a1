"""A connection's own time limit, against `raylite serve --local --set`."""

import math
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from tests.support.http_server import unassigned_port

from raylite import dbapi

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("one server with short limits")]

SETTINGS = {"transaction_idle_seconds": 2, "transaction_seconds": 3, "max_transaction_seconds": 7}
ENDLESS = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT max(i) FROM n"


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    port = unassigned_port()
    command = [Path(sys.executable).with_name("raylite"), "serve", "--local", "--insecure", f"--port={port}"]
    command += [f"--data={tmp_path_factory.mktemp('data')}", *(f"--set={k}={v}" for k, v in SETTINGS.items())]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout.readline()
            yield f"http://127.0.0.1:{port}/db/"
        finally:
            server.kill()


def test_each_limit_applies_and_is_named(url):
    def outcome(number, seconds, pause, sql):
        with closing(
            dbapi.connect(f"{url}d{number}", create=True, transaction_seconds=seconds)
        ) as connection:
            try:
                with connection:
                    connection.execute("BEGIN IMMEDIATE")
                    time.sleep(pause)
                    connection.execute(sql)
            except dbapi.Error as error:
                return str(error)
        return "committed"

    cases = {
        "committed": (math.inf, 3.5, "CREATE TABLE t (n)"),
        "idle for 2 s (the setting `transaction_idle_seconds`)": (None, 3.5, "SELECT 1"),
        "3 s (the setting `transaction_seconds`)": (None, 0, ENDLESS),
        "4 s (the connection's `transaction_seconds`)": (4, 5.5, "SELECT 1"),
        "7 s (the setting `max_transaction_seconds`)": (100, 8, "SELECT 1"),
    }
    with ThreadPoolExecutor(len(cases)) as pool:
        found = [pool.submit(outcome, number, *case) for number, case in enumerate(cases.values())]
    for expected, one in zip(cases, found, strict=True):
        assert expected in one.result()


def test_killed_client_blocks_writes_only_for_the_idle_limit(url):
    other = dbapi.connect(f"{url}killed", create=True, timeout=5)
    source = (
        f"c = dbapi.connect('{url}killed', transaction_seconds=7); c.execute('BEGIN IMMEDIATE'); os._exit(0)"
    )
    subprocess.run(
        [sys.executable, "-c", f"import os; from raylite import dbapi; {source}"], check=True, timeout=60
    )
    other.execute("CREATE TABLE t (n)")
    for bad in (0, math.nan, "60", True):
        with pytest.raises(dbapi.ProgrammingError, match="positive number"):
            other.transaction_seconds = bad
