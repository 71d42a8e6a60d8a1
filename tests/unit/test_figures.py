"""The measured tables of the manual."""

from importlib import import_module
from pathlib import Path

import pytest

PAGE = "<!-- figures: dedicated-cost -->\n<!-- end -->"


def test_table_that_mixes_machines_is_refused(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    fill = import_module("tools.reference.figures").fill
    results = {
        "awake": {"machine": "one", "mb_each": 200, "first_write_seconds": 1},
        "hibernation": {"machine": "one", "wake_seconds": [0.5]},
        "unused": {"machine": "another"},
    }
    assert "500 ms" in fill(PAGE, results)
    results["hibernation"]["machine"] = "another"
    with pytest.raises(ValueError, match="mixes machines"):
        fill(PAGE, results)
