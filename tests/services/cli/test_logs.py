"""`raylite logs`."""

import json
import subprocess
import sys
from types import SimpleNamespace

import pytest
from tests.support.local_cli import cli, refusal

from raylite.cli import logs

WRITE_EVENTS = r"""
import pathlib, sys
from raylite.runtime.platform import log

log.start_logging(pathlib.Path(sys.argv[1], "logs"), "host:enam:0")
log.write_log_event(log.LogEvent("state", "serving", "primary", "enam", "shop", 2))
log.write_log_event(log.LogEvent("problem", "disk\x1b[2J\nfull", "host"))
log.write_audit_record(log.AuditRecord("ada", "delete", "tenant-1", "done"))
log.log_guest_failure("primary:tenant-2", ValueError("bad"))
log.flush_log_before_exit(60)
"""


def test_events_are_formatted_and_filtered(tmp_path):
    subprocess.run([sys.executable, "-c", WRITE_EVENTS, tmp_path], check=True, timeout=90)

    def shown(*options):
        lines = cli("logs", "--data", tmp_path, *options).stdout.splitlines()
        return [line.partition(" ")[2] for line in lines]

    everything = shown()
    assert everything == [
        "info    host:enam:0 state: serving role=primary database=shop epoch=2",
        r"warning host:enam:0 problem: disk\x1b[2J\nfull",
        "info    host:enam:0 audit: who=ada what=delete database=tenant-1 outcome=done",
        "warning host:enam:0 end: ValueError: bad role=primary database=tenant-2",
        "   ValueError: bad",
    ]
    assert shown("shop", "-n", 1) == everything[:1]
    assert shown("tenant-*") == shown("-n", 2) == everything[2:]
    assert shown("--warnings") == [everything[1], *everything[3:]]
    assert cli("logs", "--data", tmp_path, "--json").stdout == (tmp_path / "logs/raylite.jsonl").read_text()


def test_log_is_empty_before_the_first_event(tmp_path):
    only_start = WRITE_EVENTS.partition("log.write_log_event")[0]
    subprocess.run([sys.executable, "-c", only_start, tmp_path], check=True, timeout=90)
    assert cli("logs", "--data", tmp_path).stdout == ""


def test_follow_prints_each_event_once_across_rotations_and_partial_lines(tmp_path, monkeypatch):
    path, rotated = tmp_path / "logs/raylite.jsonl", tmp_path / "logs/raylite.jsonl.1"
    path.parent.mkdir()
    rotated.write_text('{"text":"a"}\n{"cut\n')
    path.write_text('{"text":"b"}\n{"text":')

    def between_polls():
        yield
        with path.open("a") as file:
            file.write('"c"}\n')
        path.replace(rotated)
        yield
        path.write_text('{"text":"d"}\n')
        yield
        raise KeyboardInterrupt

    steps = between_polls()
    monkeypatch.setattr(logs, "time", SimpleNamespace(sleep=lambda _: next(steps)))
    lines = cli("logs", "--data", tmp_path, "--follow", "--json").stdout.splitlines()
    assert [json.loads(line)["text"] for line in lines] == ["a", '{"cut', "b", "c", "d"]


def test_missing_log_is_an_error(tmp_path):
    assert f"cannot read the log {tmp_path}" in refusal("logs", "--data", tmp_path)


@pytest.mark.slow
def test_json_is_valid_if_the_locale_lacks_a_character(tmp_path, monkeypatch):
    event = {"text": "Zoë 中 🙂"}
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs/raylite.jsonl").write_text(json.dumps(event) + "\n")
    monkeypatch.setenv("PYTHONIOENCODING", "ascii")
    command = [sys.executable, "-m", "raylite.cli.main", "logs", "--data", tmp_path, "--json"]
    assert json.loads(subprocess.check_output(command, timeout=90)) == event
