"""Every Python and shell example of the README and the tutorial runs as written, and prints what the page shows.
So does `examples/agents.py`.

Two things differ from a reader's machine. pip takes the dependencies from this environment instead of an index, and
the README's `pytest` selects one test file, because this test must not run the whole suite again.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
from itertools import groupby
from pathlib import Path

import pytest
from tests.doc_examples import ROOT, examples, reader_environment, run

CLONE = ("actors", "policies", "router", "src", "tests", "pyproject.toml", "README.md", "LICENSE")


@pytest.fixture
def environment(tmp_path):
    return reader_environment(tmp_path)


def run_page(page, folder, environment):
    """Run the examples in order. Consecutive Python examples share one interpreter."""
    found = examples(page)
    assert {one.language for one in found} == {"python", "sh"}
    for language, group in groupby(found, key=lambda one: one.language):
        _, code, output = map("".join, zip(*group, strict=True))
        options = {"cwd": folder, "env": environment, "timeout": 200}
        if language == "python":
            assert run(["python", "-c", code], **options) == output
        else:
            for line in code.splitlines():  # `bash -e` would ignore a failure on the left of &&
                run(["bash", "-o", "pipefail", "-c", line], **options)


@pytest.mark.timeout(400)
def test_readme_examples(tmp_path, environment):
    clone, venv = tmp_path / "clone", tmp_path / "venv"
    clone.mkdir()
    ignored = shutil.ignore_patterns("__pycache__", "*.egg-info", "node_modules")
    for name in CLONE:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, clone / name, symlinks=True, ignore=ignored)
        else:
            shutil.copy(ROOT / name, clone)
    run([sys.executable, "-m", "venv", venv], timeout=100)
    run([venv / "bin/pip", "uninstall", "--yes", "setuptools"], timeout=100)  # too old in Python 3.11
    (packages,) = venv.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    (venv / "bin/pytest").write_text('#!/bin/sh\nexec python -m pytest "$@"\n')
    (venv / "bin/pytest").chmod(0o755)
    environment |= {
        "PATH": os.pathsep.join([str(venv / "bin"), environment["PATH"]]),
        "PIP_NO_INDEX": "1",
        "PIP_NO_BUILD_ISOLATION": "0",  # pip reads this as --no-build-isolation
        "PYTEST_ADDOPTS": "--numprocesses=0 tests/unit/policies/test_names.py",
    }
    run_page("README.md", clone, environment)
    installed = run(["python", "-c", "import raylite; print(raylite.__file__)"], env=environment, timeout=100)
    assert Path(installed.strip()).is_relative_to(clone)


@pytest.mark.timeout(400)
def test_tutorial_examples(tmp_path, environment):
    try:
        run_page("docs/tutorial.md", tmp_path, environment)
    except BaseException:
        subprocess.run(["raylite", "down"], env=environment, timeout=150, check=False)
        raise
    assert (tmp_path / "shop.db").read_bytes().startswith(b"SQLite format 3")


@pytest.mark.timeout(400)
def test_agents_answer_each_other(tmp_path, environment):
    environment["RAYLITE_DATA"] = str(tmp_path / "data")
    command = [sys.executable, ROOT / "examples/agents.py"]
    printed = run(command, cwd=tmp_path, env=environment, timeout=300).splitlines()
    assert [
        line for line in printed if not line.startswith(("(", "\x1b"))
    ] == [  # Ray forwards its actors' logs
        "baker: When should I prune my apple trees?",
        "  gardener: Prune apple trees late in winter.",
        "gardener: What happens to the sails in a storm?",
        "  sailor: Reef the sails before the storm arrives.",
        "sailor: How long until sourdough bread rises?",
        "  baker: Sourdough bread rises overnight in a cool kitchen.",
        "The baker now remembers: Prune apple trees late in winter.",
    ]
