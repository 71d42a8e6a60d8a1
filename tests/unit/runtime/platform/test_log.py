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
log.write_detail(log.event_of("replica:blog:weur", "last minute", "one\\n:job_id:01"))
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
    assert [line[20:] for line in shown.splitlines() if not line.startswith(" ")] == [
        "INFO state: serving",
        "WARNING problem: the disk is full",
        "INFO audit: delete shop by app: done",
        r"INFO replica:blog last minute: one\n:job_id:01",
        "ERROR log: a defect",
    ]


@pytest.mark.parametrize("mode", ["w", "a"])
def test_actor_log_is_bounded_and_keeps_the_newest_lines(tmp_path, mode):
    flood = """limits.ACTOR_LOG_BYTES = 30_000
for n in range(2000):
    log.write_audit_record(log.AuditRecord("app", "import", str(n), "near a secret: syntax error"))
log.flush_log"""
    with open(tmp_path / "stderr", mode) as file:
        program = PROGRAM.replace("log.flush_log", flood)
        subprocess.run(
            [sys.executable, "-c", program, tmp_path, "gateway", "9999999"], stderr=file, check=True
        )
    text = (tmp_path / "stderr").read_text()
    assert len(text) <= 30_000
    assert text.startswith("Older lines were removed")
    assert all(f"import {n} " in text for n in range(1800, 2000))
    assert "secret" not in text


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
