"""The stored result of each suite, and the table that shows the results."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

FOLDER = Path(".release-check")
PASSED = "passed"

_PYTEST_SUMMARY = re.compile(r"^=* ?(\d+ \w+.*) in [\d.]+s\b", re.MULTILINE)
_UNITTEST_TOTAL = re.compile(r"^Ran (\d+) tests? in ", re.MULTILINE)
_UNITTEST_SUMMARY = re.compile(r"^(?:OK|FAILED) \((.*)\)$", re.MULTILINE)
_SIMULATOR_SUMMARY = re.compile(r"^\d+ seeds\b", re.MULTILINE)
_CHAOS_SUMMARY = re.compile(r"^\d+ campaigns, \d+ violations$", re.MULTILINE)


@dataclass(frozen=True)
class Result:
    """How a suite ended. `commit` ends in `+` if the working tree had uncommitted changes."""

    outcome: str = "not run"
    commit: str = ""
    counts: str = ""
    seconds: float = 0
    cpu_seconds: float = 0


def log_path(name: str) -> Path:
    """Return the file that holds a suite's output."""
    return FOLDER / f"{name.replace('/', '-')}.log"


def logs_of_earlier_failures(name: str) -> list[Path]:
    """Return the logs of a suite's earlier runs that did not pass, oldest first."""
    return sorted(_failures_folder(name).glob("*.log"))


def clear_log(name: str) -> None:
    """Make way for a new run. Keep the latest log unless its run passed, because a rare failure may not recur."""
    log, result = log_path(name), load(name)
    if log.exists() and result.outcome != PASSED:
        number = 1 + max((int(one.name.split("-")[0]) for one in logs_of_earlier_failures(name)), default=0)
        _failures_folder(name).mkdir(parents=True, exist_ok=True)
        log.replace(_failures_folder(name) / f"{number:03}-{result.commit}.log")
    log.unlink(missing_ok=True)


def _failures_folder(name: str) -> Path:
    return FOLDER / "failed" / log_path(name).stem


def load(name: str) -> Result:
    """Return a suite's latest result."""
    path = log_path(name).with_suffix(".json")
    return Result(**json.loads(path.read_text())) if path.exists() else Result()


def store(name: str, result: Result) -> None:
    """Replace a suite's result atomically."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    partial = log_path(name).with_suffix(".partial")
    partial.write_text(json.dumps(asdict(result)))
    partial.replace(partial.with_suffix(".json"))


def counts_in(output: str) -> Counter[str]:
    """Add up the summaries of pytest, unittest, the simulators and chaos campaigns. A recipe can print several."""
    counts: Counter[str] = Counter()
    for pattern in _PYTEST_SUMMARY, _SIMULATOR_SUMMARY, _CHAOS_SUMMARY:
        for number, kind in re.findall(r"(\d+) (\w+)", ", ".join(pattern.findall(output))):
            if not kind.startswith(("deselected", "warning")):
                counts[kind] += int(number)
    for total in _UNITTEST_TOTAL.findall(output):
        counts[PASSED] += int(total)
    for summary in _UNITTEST_SUMMARY.findall(output):
        for kind, number in re.findall(r"(\w[\w ]*)=(\d+)", summary):
            counts[kind] += int(number)
            counts[PASSED] -= int(number)
    return counts


def table(results: Mapping[str, Result]) -> str:
    """Return a Markdown table with a row for each suite."""
    rows = [["Suite", "Result", "Counts", "Time", "CPU", "Commit", "Log"]]
    for name, result in results.items():
        times = [f"{seconds:.0f} s" if seconds else "" for seconds in (result.seconds, result.cpu_seconds)]
        log = str(log_path(name)) if log_path(name).exists() else ""
        rows.append([name, result.outcome, result.counts, *times, result.commit, log])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)
