from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from raylite.protocol.status import ActorStatus
from raylite.runtime.platform.log import LogEvent, status_change_events

PROGRAM = """
import logging, sys
from pathlib import Path
from raylite.runtime.platform import log
from raylite.protocol import limits

limits.LOG_BYTES = int(sys.argv[3])
log.start_logging(Path(sys.argv[1]), sys.argv[2])
log.write_log_event(log.LogEvent("state", "serving", "primary", "weur", "shop", 3, "a bookmark"))
log.write_log_event(log.LogEvent("problem", "the disk is full"))
log.write_audit_record(log.AuditRecord("app", "delete", "shop", log.AUDIT_OUTCOME_SUCCEEDED))
try:
    1 / 0
except ZeroDivisionError:
    logging.getLogger("raylite.anything").exception("a defect")
log.flush_log_before_exit(10)
"""


def run(folder: Path, actor: str, size: int = 1 << 20) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", PROGRAM, folder, actor, str(size)], check=True, capture_output=True, text=True
    )


def test_each_line_says_when_of_whom_and_what(tmp_path: Path) -> None:
    shown = run(tmp_path / "logs", "primary:shop").stderr
    lines = [json.loads(line) for line in (tmp_path / "logs" / "raylite.jsonl").read_text().splitlines()]
    state, problem, act, defect = lines
    assert state.pop("time") <= problem.pop("time")
    assert state == {
        "level": "info", "actor": "primary:shop", "event": "state", "text": "serving", "role": "primary",
        "region": "weur", "database": "shop", "epoch": 3, "bookmark": "a bookmark",
    }  # fmt: skip
    assert problem == {
        "level": "warning", "actor": "primary:shop", "event": "problem", "text": "the disk is full"
    }  # fmt: skip
    assert (act["who"], act["what"], act["database"], act["outcome"]) == ("app", "delete", "shop", "done")
    assert (defect["event"], defect["text"]) == ("log", "a defect")
    assert "ZeroDivisionError" in defect["error"]
    assert [json.loads(line) for line in shown.splitlines()][1:] == lines[2:], (
        "the usual is in the file alone"
    )


@pytest.mark.slow
def test_the_actors_of_a_node_share_a_file_which_has_a_bound(tmp_path: Path) -> None:
    for number in range(6):
        run(tmp_path, f"follower:{number}", size=1500)
    whole, begun = ((tmp_path / name).read_text() for name in ("raylite.jsonl.1", "raylite.jsonl"))
    assert 1500 < len(whole) < 2500
    assert len(begun) < 2500
    assert {json.loads(line)["actor"] for line in (whole + begun).splitlines()} > {"follower:4", "follower:5"}


def test_a_log_that_cannot_be_written_costs_nothing_but_itself(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert "the disk is full" in run(tmp_path / "file", "follower:1").stderr


def test_a_problem_is_told_once_and_when_it_is_over() -> None:
    def status(*problems: str, state: str = "serving") -> ActorStatus:
        return ActorStatus("replica:shop:weur", "replica", "weur", 1, state, problems=problems)

    def told(before: ActorStatus, now: ActorStatus) -> list[tuple[str, str]]:
        return [(one.event, one.text) for one in status_change_events(before, now)]

    away = "cold storage has been away for 5.2 s"
    assert told(status(state=""), status(away)) == [("state", "serving"), ("problem", away)]
    assert told(status(away), status("cold storage has been away for 10.2 s")) == []
    assert told(status(away), status()) == [("solved", away)]
    one, two = "follower:1 does not answer", "follower:2 does not answer"
    assert told(status(one), status(one, two)) == [("problem", two)]
    (found,) = status_change_events(status(), status("full"))
    assert found == LogEvent("problem", "full", "replica", "weur", "shop")
