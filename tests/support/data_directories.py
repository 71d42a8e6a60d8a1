"""Runs the real command on a data directory, and finds its processes and files."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from raylite.actors.cluster.system import ClusterFile, read_cluster_file
from raylite.cli.lifecycle.cluster import descendant_pids


def raylite(directory: Path, *arguments: str) -> object:
    """What a command prints as JSON."""
    command = [
        sys.executable,
        "-m",
        "raylite.cli.main",
        *arguments,
        "--json",
        "--data",
        str(directory),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def cluster_of(directory: Path) -> ClusterFile:
    found = read_cluster_file(directory)
    assert found is not None
    return found


def family(directory: Path) -> list[int]:
    return [one for pid in cluster_of(directory).pids for one in (pid, *descendant_pids(pid))]


def keep(directory: Path, *kept: str) -> None:
    """Of all files only these are left, and what is in these folders."""
    for path in sorted(directory.rglob("*"), reverse=True):  # what is in a folder before the folder
        name = str(path.relative_to(directory))
        if path.is_file() and not any(name == one or name.startswith(f"{one}/") for one in kept):
            path.unlink()
        elif path.is_dir() and not any(path.iterdir()):
            path.rmdir()
