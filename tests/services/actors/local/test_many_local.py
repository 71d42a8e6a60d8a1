"""A local system serves more databases than it can keep open."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
import raylite

with raylite.local(sys.argv[1]):
    databases = [raylite.connect(f"tenant-{n}", create=True) for n in range(int(sys.argv[2]))]
    for number, database in enumerate(databases):
        database.prepare(f"CREATE TABLE t AS SELECT {number} AS n").run()
    for number, database in enumerate(databases):
        assert database.with_session("first-primary").prepare("SELECT n FROM t").raw() == [[number]]
    print(len(os.listdir("/dev/fd")))
"""


@pytest.mark.release
def test_local_system_leaves_half_of_the_file_descriptors_to_the_program(tmp_path):
    command = [sys.executable, "-c", PROGRAM, str(tmp_path), "160"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert int(done.stdout) <= 512
