"""What an idle, awake database costs with a replica in each of three regions, and how long its first write takes."""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path

from rich.console import Console

import raylite
from benchmarks.fork import busy_share, until_calm
from benchmarks.hibernation import footprint
from benchmarks.record import Recorder


def first_write(name: str) -> float:
    """Create a database, and return the seconds until its first write is acknowledged."""
    began = time.monotonic()
    raylite.connect(name, create=True).exec("CREATE TABLE t (a INTEGER)")
    taken = time.monotonic() - began
    until_calm()  # the replicas start in the background
    return taken


def measure(folder: Path, databases: int) -> dict[str, float]:
    """Return the cost of the empty system, and the mean cost of each added database."""
    until_calm()
    processes, memory, _ = footprint(folder)
    busy = busy_share(10)
    first = [first_write(f"bench-{number}") for number in range(databases)]
    processes_after, memory_after, _ = footprint(folder)
    return {
        "databases": databases,
        "base_processes": processes,
        "base_mb": memory,
        "processes_each": (processes_after - processes) / databases,
        "mb_each": (memory_after - memory) / databases,
        "busy_share_each": (busy_share(10) - busy) / databases,
        "first_write_seconds": statistics.median(first),
    }


def main() -> None:
    """Measure on a temporary system."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--databases", type=int, default=4)
    recorder = Recorder("awake", parser)
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        began = time.monotonic()
        raylite.init(data_dir=folder, placement="dedicated")
        figures = {"start_seconds": time.monotonic() - began}
        try:
            figures |= measure(Path(folder), recorder.arguments.databases)
        finally:
            raylite.shutdown()
    Console().print(figures)
    recorder.save(**figures)


if __name__ == "__main__":
    main()
