"""Every test belongs to a tier, and the quick tier covers each guarantee. See CONTRIBUTING.md."""

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FILES = {
    path.relative_to(ROOT): path.read_text()
    for path in ROOT.glob("tests/**/test_*.py")
    if "node_modules" not in path.parts
}
PRINT_RELEASE_COMMANDS = """
import subprocess
from tools.release_check.suites import discover

for suite in discover("0"):
    subprocess.run(["just", "--dry-run", *suite.arguments], check=True)
"""


def paths_given_to_pytest(script):
    lines = [line for line in script.replace("\\\n", " ").splitlines() if " pytest " in line]
    return re.findall(r"(?<= )tests/[\w/.]+(?= |$)", " ".join(lines))


def outside(paths, files):
    return {file for file in files if not any(map(file.is_relative_to, paths))}


def marked(pattern):
    return {file for file, text in FILES.items() if re.search(rf"\bmark\.({pattern})\b", text)}


def is_quick(module, name):
    """Return whether a plain `pytest` runs a function of `testpaths`, with at least some of its parameters."""
    marks = getattr(module, "pytestmark", [])
    marks = (marks if isinstance(marks, list) else [marks]) + getattr(getattr(module, name), "pytestmark", [])
    return {"slow", "release"}.isdisjoint(one.name for one in marks if not one.kwargs.get("except_first"))


def load(file):
    return importlib.import_module(".".join(file.with_suffix("").parts))


@pytest.fixture
def testpaths(pytestconfig):
    return pytestconfig.getini("testpaths")


def test_every_file_belongs_to_a_tier(testpaths, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    command = [sys.executable, "-c", PRINT_RELEASE_COMMANDS]
    script = subprocess.check_output(command, cwd=ROOT, stderr=subprocess.STDOUT, text=True, timeout=100)
    assert "bash .ci/run\n" in script
    assert " pytest -m release\n" in script
    forgotten = Path("tests/new/test_forgotten.py")
    assert outside(testpaths + paths_given_to_pytest(script), [*FILES, forgotten]) == {forgotten}


def test_every_mark_has_its_effect(testpaths):
    steps = re.findall(r"^step pytest -m ci .*", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert not outside(paths_given_to_pytest("\n".join(steps)), marked("ci"))
    assert not outside(testpaths, marked("slow|release"))


def test_every_guarantee_has_a_quick_test(testpaths):
    table = (ROOT / "tests/GUARANTEES.md").read_text()
    rows = re.findall(r"^\|.*", table, re.MULTILINE)[2:]
    assert rows
    for row in rows:
        file, name = re.search(r"`(tests/\S+)::(\w+)`", row).groups()
        assert not outside(testpaths, [Path(file)]), row
        assert is_quick(load(Path(file)), name), row


def test_every_folder_has_a_quick_test(testpaths):
    """A feature has a folder of its own."""

    def has_quick_test(file):
        return any(is_quick(load(file), name) for name in vars(load(file)) if name.startswith("test_"))

    files = sorted(FILES.keys() - outside(testpaths, FILES))
    for folder in {file.parent for file in files}:
        assert any(has_quick_test(file) for file in files if file.parent == folder), folder
