"""What the command line does with a new user's guesses, at a terminal and in a script."""

import json
import socket
import sys
from datetime import UTC, datetime
from pathlib import Path

import pexpect
import pytest
from tests.support.local_cli import cli, refusal

import raylite
from raylite.cli.lifecycle import cluster
from raylite.cli.printing import output
from raylite.cli.shell.script import is_input_ready_to_run


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with raylite.local():
        database = raylite.connect("shop", create=True)
        database.exec("CREATE TABLE t (a); INSERT INTO t VALUES (1)")
        yield database


@pytest.mark.parametrize(("guess", "command"), [("stop", "down"), ("start", "up"), ("query", "execute")])
def test_synonym_suggests_the_command(guess, command):
    assert f"Did you mean `raylite {command}`?" in cli(guess, status=2).stderr


@pytest.mark.parametrize("words", [[], ["up"], ["time-travel", "restore"]])
def test_help_is_also_a_command(words):
    assert cli("help", *words).stdout == cli(*words, "--help").stdout


def test_restore_of_a_database_points_to_time_travel(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "`raylite time-travel restore shop --timestamp" in refusal("restore", "shop", "--data", "data")
    assert not Path("data").exists()


@pytest.mark.slow
def test_command_that_only_reads_does_not_mention_writes(shop):
    assert "applied" not in refusal("tail", "shop")
    assert "applied" not in refusal("shell", "shop", ".mode nonsense")
    assert "Nothing was applied" in refusal("shell", "shop", ".import missing.sql")


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr(output, "is_at_terminal", lambda: True)


def rows(database, table="t"):
    return [tuple(row) for row in database.execute(f"SELECT * FROM {table}")]


@pytest.mark.slow
def test_script_creates_a_misspelled_database_with_a_warning(shop):
    assert (
        "Created the database 'shpo'. Did you mean 'shop'?"
        in cli("execute", "shpo", "CREATE TABLE u (a)").stderr
    )
    assert raylite.list_databases() == ["shop", "shpo"]


@pytest.mark.slow
def test_terminal_is_asked_only_about_a_misspelled_database(shop, terminal):
    sql = "CREATE TABLE u (a)"
    assert "Did you mean 'shop'?" in cli("execute", "shpo", sql, stdin="\n", status=1).stderr
    assert raylite.list_databases() == ["shop"]
    cli("execute", "shpo", sql, stdin="y\n")
    for name, *options in (["shops", "--create"], ["tenant-1"], ["tenant-22"]):
        assert cli("execute", name, sql, *options).stderr == f"Created the database {name!r}.\n"
    assert raylite.list_databases() == ["shop", "shops", "shpo", "tenant-1", "tenant-22"]


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--bookmark", "--timestamp"])
@pytest.mark.parametrize(
    ("is_terminal", "options", "answer", "restores"),
    [(False, [], "", True), (True, [], "\n", False), (True, [], "y\n", True), (True, ["--yes"], "", True)],
)
def test_restore_asks_only_at_a_terminal(shop, monkeypatch, option, is_terminal, options, answer, restores):
    monkeypatch.setattr(output, "is_at_terminal", lambda: is_terminal)
    moment = shop.span().newest if option == "--bookmark" else datetime.now(UTC).isoformat()
    shop.execute("DELETE FROM t")
    cli("time-travel", "restore", "shop", option, moment, *options, stdin=answer, status=0 if restores else 1)
    assert rows(shop) == ([(1,)] if restores else [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "options", "table"),
    [
        ("a.sql", [], "t"),
        ("a.db", [], "t"),
        ("a.csv", ["--table", "t"], "a"),
        ("b.jsonl.gz", ["--table", "t"], "b"),
    ],
)
def test_file_is_a_positional_argument(shop, file, options, table):
    cli("export", "shop", file, *options)
    cli("import", "other", file)
    assert rows(raylite.connect("other"), table) == [(1,)]


@pytest.mark.slow
def test_file_must_be_given_once_and_exist(shop):
    assert "Missing argument 'FILE'" in cli("export", "shop", status=2).stderr
    assert "only once" in cli("export", "shop", "a.sql", "--output", "b.sql", status=2).stderr
    assert "does not exist" in cli("import", "other", "a.sql", status=2).stderr
    assert raylite.list_databases() == ["shop"]


@pytest.mark.slow
def test_import_and_export_print_one_sentence_at_a_terminal(shop, terminal):
    Path("a.sql").write_text("INSERT INTO t VALUES (2), (3);")
    assert (
        cli("import", "shop", "a.sql").stdout == "Imported a.sql into shop (1 statement, 2 rows changed).\n"
    )
    printed = cli("export", "shop", "u.csv", "--table", "t").stdout
    assert printed == f"Exported {Path('u.csv').stat().st_size} bytes from shop to u.csv.\n"
    assert cli("import", "shop", "u.csv").stdout == "Loaded 3 rows into the table u (a INTEGER).\n"
    assert json.loads(cli("import", "shop", "a.sql", "--json").stdout)["changes"] == 2


def test_up_prints_the_token_for_a_script_and_next_steps_at_a_terminal(monkeypatch):
    facts = {"address": "127.0.0.01:20000", "data": "/my data", "started": True, "token": "secret"}
    monkeypatch.setattr(cluster, "start_raylite_system", lambda *_, **__: dict(facts))
    assert cli("up").stdout == "address: 127.0.0.01:20000\ndata: /my data\nstarted: yes\n"
    assert '"token": "secret"' in cli("up", "--json").stdout
    monkeypatch.setattr(output, "is_at_terminal", lambda: True)
    assert json.loads(cli("up", "--json").stdout) == facts
    printed = cli("up", "--data", "/my data").stdout
    assert "raylite shell NAME --create --data '/my data'" in printed
    assert "secret" not in printed
    assert "127.0.0.01" not in printed


@pytest.mark.slow
@pytest.mark.parametrize(("line", "instead"), [(r"\dt", ".tables"), (r"\d+ t", ".schema"), ("\\", ".help")])
def test_psql_command_points_to_the_dot_command(shop, line, instead):
    assert is_input_ready_to_run(line)
    assert refusal("shell", "shop", line).endswith(f"Enter {instead}")
    assert cli("shell", "shop", f"SELECT '\n{line}' AS a", "--mode", "list").stdout == f"a\n\n{line}\n"


@pytest.mark.slow
@pytest.mark.parametrize(("job_control", "expected"), [("-m", b"True"), ("+m", b"False")])
def test_script_that_runs_in_a_terminal_is_not_asked(job_control, expected):
    program = f"from {output.__name__} import is_at_terminal; print(is_at_terminal())"
    with pexpect.spawn(
        "bash", ["-c", f'set {job_control}; "$0" -c "$1"; true', sys.executable, program]
    ) as shell:
        assert expected in shell.read()


def test_ui_names_a_port_that_is_taken(shop):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert f"cannot listen on 127.0.0.1:{port}" in cli("ui", "--port", port, status=1).stderr
