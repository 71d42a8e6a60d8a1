"""Reads the examples of a Markdown page.

A `python` or `sh` block is a complete example, and a `text` block right after it is its exact output. A `py` block is
a fragment that cannot run alone.
"""

import re
import subprocess
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)


class Example(NamedTuple):
    language: str
    code: str
    output: str


def examples(page):
    return [Example(*found) for found in _BLOCK.findall((ROOT / page).read_text())]


def run(command, **options):
    """Run a command that must succeed, and return its standard output."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{command[-1]}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout
