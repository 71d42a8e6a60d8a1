"""The measured tables of the manual."""

import json
import re
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MAIN_RUNS = ["regions", "headline", "transactions", "failures", "cost"]


@pytest.fixture
def figures(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    return import_module("tools.reference.figures")


@pytest.fixture
def results():
    return json.loads((ROOT / "benchmarks/results.json").read_text())


def test_performance_page_has_five_tables_and_all_are_generated():
    page = (ROOT / "docs/performance.md").read_text()
    blocks = re.findall(r"<!-- figures: ([\w-]+) -->(.*?)<!-- end -->", page, re.DOTALL)
    assert [name for name, text in blocks if "\n| ---" in text] == MAIN_RUNS
    assert page.count("\n| ---") == 5


@pytest.mark.parametrize("name", MAIN_RUNS)
@pytest.mark.parametrize(
    ("field", "pattern", "replacement"),
    [
        ("commit", ".+", "0123abcd"),
        ("machine", r"\d+ cores", "999 cores"),
        ("machine", "Python 3", "Python 4"),
    ],
    ids=["commit", "machine", "python"],
)
def test_main_runs_that_differ_are_refused(figures, results, name, field, pattern, replacement):
    figures.check_main_runs(results)
    results[name][field] = re.sub(pattern, replacement, results[name][field])
    with pytest.raises(ValueError, match="one commit, on one machine, with one Python"):
        figures.check_main_runs(results)


@pytest.mark.parametrize("commit", ["0123abcd with changes", ""])
def test_main_runs_without_a_clean_commit_are_refused(figures, results, commit):
    for name in MAIN_RUNS:
        results[name]["commit"] = commit
    with pytest.raises(ValueError, match="Commit your changes"):
        figures.check_main_runs(results)


def test_main_runs_have_the_python_of_the_image(results):
    (version,) = re.findall(r"python:(3\.\d+)", (ROOT / "examples/production/Dockerfile").read_text())
    assert f"Python {version}." in results["headline"]["machine"]
