"""Reads the examples of a Markdown page.

A `python` or `sh` block is a complete example, and a `text` block right after it is its exact output. A `py` block is
a fragment that cannot run alone, which the guides must not have.
"""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)
GUIDES = sorted(ROOT.glob("docs/guides/*.md"))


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


def needs_ray(page):
    """Commands and Ray tasks run in other processes, which cannot reach a local system."""
    return any(one.language == "sh" or "import ray\n" in one.code for one in examples(page))


def program(found):
    """Return a Python program that runs examples in order, and the output that it must print."""
    blocks = [f"run_shell({one.code!r})\n" if one.language == "sh" else one.code for one in found]
    start = f"import runpy\nrun_shell = runpy.run_path({__file__!r})['run_shell']\n"
    return start + "".join(blocks), "".join(one.output for one in found)


def run_shell(code):
    """Run a shell example, and keep its exported variables for the later examples."""
    variables = run(["bash", "-euo", "pipefail", "-c", f"{{\n{code}}} >&2\nenv -0"], timeout=200)
    os.environ.update(one.split("=", 1) for one in variables.split("\0") if one)


def reader_environment(folder):
    """Return the variables of a reader who has a new home directory inside `folder`."""
    home = folder / "home"
    home.mkdir()
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RAY", "PYTEST"))}
    return inherited | {
        "HOME": str(home),
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_USAGE_STATS_REPORT_URL": "disabled",
    }
