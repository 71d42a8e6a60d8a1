"""How the shell splits its input and keeps its history."""

import io
import stat

import pytest

from raylite.cli.shell import history, script
from raylite.cli.shell.history import OwnerOnlyHistoryFile, history_path
from raylite.cli.shell.script import (
    is_input_ready_to_run,
    read_lines,
    split_at_line_feeds,
    split_script,
)
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError

TRIGGER = "CREATE TRIGGER x AFTER INSERT ON t BEGIN\nSELECT 1;\nEND;"


def split(text):
    return [(one.line, one.text.strip()) for one in split_script(split_at_line_feeds(text))]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("SELECT 1; SELECT\n2;;\n\nSELECT 3", [(1, "SELECT 1;"), (1, "SELECT\n2;"), (4, "SELECT 3")]),
        (
            "-- it's a note\n  .tables\nSELECT 1; -- more\n.quit",
            [(2, ".tables"), (3, "SELECT 1;"), (4, ".quit")],
        ),
        ("SELECT ';\n.quit\n';", [(1, "SELECT ';\n.quit\n';")]),
        ("SELECT t\n.a FROM t;", [(1, "SELECT t\n.a FROM t;")]),
        ("SELECT 1; /* ;\n.quit\n*/\n.tables", [(1, "SELECT 1;"), (4, ".tables")]),
        (f"{TRIGGER}\n.tables", [(1, TRIGGER), (4, ".tables")]),
        ("SELECT 'a\r\nb\rc\x0cd';\r\n.tables\r\n", [(1, "SELECT 'a\r\nb\rc\x0cd';"), (3, ".tables")]),
    ],
)
def test_input_is_split_into_statements_and_dot_commands(text, expected):
    assert split(text) == expected


def test_sql_that_starts_with_a_dot_is_not_a_dot_command():
    assert [one.is_dot_command for one in split_script(["SELECT 1; .quit;\n", ".quit\n"])] == [
        False,
        False,
        True,
    ]


def test_enter_runs_only_complete_input():
    assert all(map(is_input_ready_to_run, ["", "-- note", ".tables", "SELECT 1; -- note", TRIGGER]))
    assert not any(
        map(is_input_ready_to_run, ["SELECT 1", "SELECT ';", "SELECT 1; /*", "SELECT 1 -- ;", TRIGGER[:-4]])
    )


def test_statement_is_yielded_before_the_next_line_is_read():
    file = io.BytesIO(b"\xef\xbb\xbfSELECT 1;\nSELECT 2;\n")
    assert next(split_script(read_lines(file))).text == "SELECT 1;"
    assert file.read() == b"SELECT 2;\n"


def test_long_statement_is_not_scanned_for_every_line(monkeypatch):
    scans, find_statement_end_offset = [], script.find_statement_end_offset
    monkeypatch.setattr(
        script,
        "find_statement_end_offset",
        lambda *given: scans.append(1) or find_statement_end_offset(*given),
    )
    assert len(split("INSERT INTO t VALUES\n" + "('a;b'),\n" * 1000 + "('c');\n")) == 1
    assert len(scans) < 10


def test_unreadable_input_is_refused_with_its_line(monkeypatch):
    with pytest.raises(ParameterError, match="line 2 is not UTF-8"):
        list(read_lines(io.BytesIO(b"SELECT 1;\nSELECT '\xe9';\n")))
    with pytest.raises(ParameterError, match="line 1 has a comment that ends in a bare carriage return"):
        split("-- note\rDELETE FROM t;\r")
    monkeypatch.setattr(limits, "SQL_BYTES", 50)
    assert len(split("SELECT 1;" * 20)) == 20
    with pytest.raises(LimitExceeded, match="statement at line 2"):
        split("SELECT 1;\nSELECT '\n" + "text\n" * 20)


def recalled(path):
    return list(OwnerOnlyHistoryFile(path, pytest.fail).load_history_strings())


def test_history_is_private_and_shared_by_shells(tmp_path):
    path = tmp_path / "state" / "history"
    first, second = OwnerOnlyHistoryFile(path, pytest.fail), OwnerOnlyHistoryFile(path, pytest.fail)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    path.chmod(0o644)
    first.append_string("SELECT\n'é';")
    second.append_string(" SELECT 'secret';")
    second.append_string(".tables")
    assert recalled(path) == [".tables", "SELECT\n'é';"]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_history_is_bounded_and_survives_damage(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "MAX_HISTORY_ENTRIES", 3)
    path = tmp_path / "history"
    path.write_bytes(b'"a"\n' * 9 + b'"b"\n"\xff\n"c"\n')
    assert recalled(path) == ["c", "b"]
    assert len(path.read_bytes().splitlines()) == 3
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_unusable_history_file_gives_one_warning(tmp_path):
    warnings = []
    OwnerOnlyHistoryFile(tmp_path, warnings.append).append_string(".tables")
    assert len(warnings) == 1


def test_history_can_be_moved_or_turned_off(monkeypatch, tmp_path):
    monkeypatch.delenv("RAYLITE_HISTORY", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert history_path() == tmp_path / "raylite" / "shell_history"
    monkeypatch.setenv("RAYLITE_HISTORY", "")
    assert history_path() is None
