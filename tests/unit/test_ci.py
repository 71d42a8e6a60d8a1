"""`.ci/run`, with a `git` that starts a daemon as Ray does."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

ROOT = Path(__file__).parents[2]
GIT = """#!/bin/sh
setsid --fork sh -c 'sleep 600 & echo $! > "$DAEMON"; wait' >/dev/null 2>&1
cat "$DAEMON" >&2
"""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="CI runs on Linux")


@pytest.mark.parametrize("ending", ["exit 3", "exec sleep 600"], ids=["fails", "is stopped"])
def test_no_process_and_no_file_remains(ending, tmp_path):
    git, temporary = tmp_path / "git", tmp_path / "tmp"
    git.write_text(GIT + ending)
    git.chmod(0o755)
    temporary.mkdir()
    os.mkfifo(tmp_path / "daemon")
    variables = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "HOME": tmp_path,
        "TMPDIR": temporary,
        "DAEMON": tmp_path / "daemon",
    }
    with subprocess.Popen(["bash", ROOT / ".ci/run"], env=variables, stderr=subprocess.PIPE) as ci:
        daemon = int(ci.stderr.readline())
        if "sleep" in ending:
            assert psutil.pid_exists(daemon)
            ci.terminate()
        assert ci.wait(60) != 0
    assert not psutil.pid_exists(daemon)
    assert not [*temporary.iterdir()]
