"""Which warnings fail a test, in a project with raylite's `conftest.py` and its settings of pytest."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LIBRARY = """
import warnings

def warn_inside():
    warnings.warn("the library's own trouble", UserWarning, stacklevel=1)
    warnings.warn("the library calls something deprecated", DeprecationWarning, stacklevel=1)

def deprecated():
    warnings.warn("do not call this", DeprecationWarning, stacklevel=2)
"""
TESTS = """
import threading
import library

def test_third_party():
    library.warn_inside()

def test_deprecated_call():
    exec("library.deprecated()", {"__name__": "raylite.client.sync", "library": library})

def test_leak():
    open(__file__)

def test_unraisable():
    type("Broken", (), {"__del__": lambda _: 1 / 0})()

def test_thread():
    thread = threading.Thread(target=lambda: 1 / 0)
    thread.start()
    thread.join()
"""
OWN = {"deprecated_call", "leak", "unraisable", "thread"}


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize(("choice", "failing"), [("", set()), ("own", OWN), ("all", {*OWN, "third_party"})])
def test_warnings_that_fail(choice, failing, tmp_path):
    (tmp_path / "tests").mkdir()
    for name in ("pyproject.toml", "tests/conftest.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "library.py").write_text(LIBRARY)
    (tmp_path / "tests/test_it.py").write_text(TESTS)
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-n0",
            "-rfEp",
            "--color=no",
            f"--basetemp={tmp_path / 'tmp'}",
            "tests",
        ],
        cwd=tmp_path,
        env=os.environ | {"RAYLITE_FAIL_ON_WARNINGS": choice, "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    results = re.findall(r"^(PASSED|FAILED) \S+::test_(\w+)", done.stdout, re.MULTILINE)
    assert len(results) == 5, done.stdout + done.stderr
    assert {name for outcome, name in results if outcome == "FAILED"} == failing
    assert done.returncode == bool(failing)
