"""Runs the installed `raylite` command."""

import json
import subprocess
import sys
from pathlib import Path


def raylite(*arguments, status=0):
    command = [Path(sys.executable).with_name("raylite"), *arguments, "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr if status else json.loads(done.stdout)
