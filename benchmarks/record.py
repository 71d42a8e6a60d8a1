"""Stores a benchmark's figures in a result file, with the command, commit and machine that produced them.

`just reference` builds the tables of docs/performance.md from benchmarks/results.json.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path

import msgspec


def positive(text: str) -> int:
    """Parse an option's count."""
    if (count := int(text)) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return count


class Recorder:
    """Parses a benchmark's arguments, adding `--json FILE`, and writes that benchmark's section of the file."""

    def __init__(self, name: str, parser: argparse.ArgumentParser) -> None:
        parser.prog = f"just bench {name}"
        parser.add_argument("--json", type=Path, help="replace this benchmark's figures in a result file")
        self.arguments = parser.parse_args()
        self._name, self._load = name, os.getloadavg()[0]
        self._commit = _commit()

    def save(self, **figures: object) -> None:
        """Write the figures if `--json` was given. Other benchmarks' sections are kept."""
        path: Path | None = self.arguments.json
        if path is None:
            return
        sections = msgspec.json.decode(path.read_bytes()) if path.exists() else {}
        sections[self._name] = {
            "command": shlex.join(["just", "bench", self._name, *sys.argv[1:]]),
            "date": datetime.now(UTC).date().isoformat(),
            "commit": self._commit,
            "machine": _machine(),
            "load": round(self._load, 1),
            **figures,
        }
        path.write_bytes(msgspec.json.format(msgspec.json.encode(sections)) + b"\n")


def _commit() -> str:
    """Return the checkout's commit, with a mark if anything but pages and results has changed since."""

    def git(*arguments: str) -> str:
        root = Path(__file__).parents[1]
        return subprocess.run(
            ["git", *arguments], cwd=root, capture_output=True, text=True, check=False
        ).stdout

    changes = git("status", "--porcelain", "--", ":!*.md", ":!benchmarks/results.json")
    return git("rev-parse", "--short", "HEAD").strip() + " with changes" * bool(changes)


def _machine() -> str:
    model = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return (
        f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}), {memory:.0f} GiB of memory, "
        f"Python {platform.python_version()}, Ray {metadata.version('ray')}"
    )
