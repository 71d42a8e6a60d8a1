"""A known workload from Python and HTTP has exactly its usage, across a restart of the whole system."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.ray_processes import printed_object

HOSTED = 200
PROGRAM = """
import json
import sys
import time
import urllib.request

import msgspec
import raylite
import raylite.http
from tests.support.http_server import new_token, serving

folder, run, hosted = sys.argv[1], sys.argv[2], int(sys.argv[3])
raylite.init("local", data_dir=folder, regions=["enam"], dashboard=False)
if run == "report":
    found = raylite.usage("tenant-*")
    print(json.dumps({name: [*msgspec.structs.astuple(one.total)[:5], one.size_bytes] for name, one in found.items()}))
    sys.exit()

token = new_token(run, "write")
with serving(raylite.http.application()) as url:
    for number in range(hosted + 1):
        db = raylite.connect(f"tenant-{number}", create=True, placement="shared" if number < hosted else "dedicated")
        if run == "first":
            db.execute("CREATE TABLE t (n)", timeout=120)
        for _ in range(1 + number % 3):
            db.execute("INSERT INTO t VALUES (1), (2)", timeout=120)
        raylite.connect(f"{url}/db/{db.name}", token=token).execute("SELECT n FROM t")
        request = urllib.request.Request(
            f"{url}/client/v4/accounts/any/d1/database/{db.name}/query",
            json.dumps({"sql": "INSERT INTO t VALUES (3)"}).encode(),
            {"authorization": f"Bearer {token}", "content-type": "application/json"},
        )
        urllib.request.urlopen(request, timeout=60).close()
        assert bool(db.info().host) == (number < hosted)

session, in_process = db.with_session(), 0
for _ in range(500):
    time.sleep(0 if in_process else 0.1)
    in_process += session.execute("SELECT 1").meta.total_attempts == 0
assert in_process, "no read used the replica's file"
"""


@pytest.mark.timeout(900)
def test_usage_of_a_known_workload_is_exact(tmp_path):
    for run in ("first", "second", "report"):
        command = [sys.executable, "-c", PROGRAM, str(tmp_path), run, str(HOSTED)]
        done = subprocess.run(
            command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=400, check=False
        )
        assert done.returncode == 0, done.stderr

    def expected(number):
        inserts, session_reads = 1 + number % 3, 1000 * (number == HOSTED)
        writes, returned = 1 + 2 * (inserts + 1), 2 * inserts + (4 * inserts + 1)
        # CREATE TABLE reads one row and writes two. In MessagePack, a result has one byte and each row two.
        size = writes + 2 + 2 * returned + 3 * session_reads
        return [2 + session_reads, writes, 1 + returned, 2 + 2 * (2 * inserts + 1), size, 8192]

    assert printed_object(done.stdout) == {
        f"tenant-{number}": expected(number) for number in range(HOSTED + 1)
    }
