"""A program can query until it has exited."""

import subprocess
import sys
from pathlib import Path

import pytest

import raylite

EXIT_HANDLER = """
import atexit, sys
import raylite

atexit.register(lambda: print(database.execute("SELECT 7")[0][0], raylite.connect(sys.argv[2]).name))
raylite.init(data_dir=sys.argv[1])
database = raylite.connect(sys.argv[2])
database.execute("SELECT 1")
"""


@pytest.mark.ci
def test_exit_handler_registered_before_first_use_can_query(system: Path, database: raylite.Database) -> None:
    command = [sys.executable, "-c", EXIT_HANDLER, str(system), database.name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert f"7 {database.name}" in done.stdout, done.stderr[-3000:]
