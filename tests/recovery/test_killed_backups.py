"""`raylite backup` is killed at random points, and `raylite restore` starts a system from what each kill leaves."""

import json
import shutil
import signal
import subprocess
import sys
import time
from random import Random

import pytest
from tests.support.data_directories import raylite

KILLS, TENANTS, SEGMENTS = 20, 16, 4
PROGRAM = f"""
import json, sys, raylite
raylite.init(data_dir=sys.argv[1])
found = []
for tenant in range({TENANTS}):
    database = raylite.connect(f"t{{tenant}}", create=True, placement="shared")
    for number in sys.argv[2:]:
        database.exec(f"CREATE TABLE IF NOT EXISTS t (n, x); INSERT INTO t VALUES ({{number}}, randomblob(20000))")
        database.span()
    found.append([n for (n,) in database.execute("SELECT n FROM t ORDER BY n").rows])
print(json.dumps(found))
"""


def write_and_read(data, numbers=()):
    command = [sys.executable, "-P", "-c", PROGRAM, data, *map(str, numbers)]
    return json.loads(subprocess.check_output(command, timeout=300).splitlines()[-1])


def kill_backup(data, backup, objects, seconds):
    """Kill a backup `seconds` after it has copied so many segments. Return False if it completed first."""

    def count():
        return sum(1 for _ in backup.glob("databases/*/log/*"))

    goal, deadline = count() + objects, time.monotonic() + 300
    command = [sys.executable, "-P", "-m", "raylite.cli.main", "backup", backup, "--data", data]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None and count() < goal and time.monotonic() < deadline:
            time.sleep(0.002)
        time.sleep(seconds)
        process.kill()
    assert time.monotonic() < deadline
    assert process.returncode in (0, -signal.SIGKILL)
    return bool(process.returncode)


@pytest.mark.timeout(2400)
def test_every_database_restores_after_each_killed_backup(tmp_path):
    data, backup, chance = tmp_path / "data", tmp_path / "backup", Random(1)
    leftovers, rows = [], [[]]
    raylite(data, "up")
    try:
        while len(leftovers) < KILLS:
            if len(leftovers) % 5 == 0:
                rows = completed = write_and_read(data, [len(rows[0])])
                raylite(data, "backup", str(backup))
            rows = write_and_read(data, range(len(rows[0]), len(rows[0]) + SEGMENTS))
            records = {*backup.glob("backups/*")}
            late = chance.uniform(0, 1) if chance.random() < 0.3 else 0  # in the verification, or after it
            is_killed = kill_backup(data, backup, chance.randrange(1, TENANTS * SEGMENTS), late)
            if not is_killed or records != {*backup.glob("backups/*")}:
                completed = rows
            if is_killed:
                leftovers.append((shutil.copytree(backup, tmp_path / f"kill-{len(leftovers)}"), completed))
    finally:
        raylite(data, "down")
    shutil.rmtree(data)
    for left, expected in leftovers:
        try:
            report = raylite(data, "restore", str(left))
            assert report["backups"][str(left)]
            assert write_and_read(data) == expected
        finally:
            raylite(data, "down")
        shutil.rmtree(data)
