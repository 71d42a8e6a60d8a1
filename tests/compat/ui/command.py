"""Runs `raylite ui`."""

import os
import re
import subprocess
import sys
import time
from contextlib import contextmanager


@contextmanager
def running_ui(folder, *arguments, port=0, **environment):
    """Yield the URL that the command prints. Fail if it logs an exception."""
    command = [sys.executable, "-m", "raylite.cli.main", "ui", "--port", str(port), *arguments]
    log, until = folder / "stderr", time.monotonic() + 120
    with (
        log.open("w") as stderr,
        subprocess.Popen(command, stderr=stderr, env=os.environ | environment) as server,
    ):
        try:
            while not (found := re.search(r"Open (http://127\S+) ", log.read_text())):
                assert server.poll() is None, log.read_text()
                assert time.monotonic() < until, log.read_text()
                time.sleep(0.1)
            yield found[1]
        finally:
            server.kill()
    assert "Traceback" not in log.read_text(), log.read_text()
