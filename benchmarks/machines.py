"""What the benchmarks on the machines of `just operations` have in common."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path


def add_logs_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--logs", type=Path, help="keep the machines' logs in this folder")


@contextmanager
def logs_folder(kept: Path | None) -> Generator[Path]:
    """Check that the machines can start, and yield the folder for their logs."""
    if os.geteuid() != 0 or not shutil.which("nginx") or not shutil.which("nft"):
        sys.exit("This benchmark needs root, nginx and nftables.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the machines would outlive this process
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as made:
        logs = (kept or Path(made)).absolute()
        logs.mkdir(parents=True, exist_ok=True)
        yield logs
