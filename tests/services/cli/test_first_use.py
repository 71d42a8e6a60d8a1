"""What the command line does with a new user's guesses, at a terminal and in a script."""

from pathlib import Path

import pytest
from tests.services.local_cli import cli, refusal

import raylite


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


def test_command_that_only_reads_does_not_mention_writes(shop):
    assert "applied" not in refusal("tail", "shop")
    assert "applied" not in refusal("shell", "shop", ".mode nonsense")
    assert "Nothing was applied" in refusal("shell", "shop", ".import missing.sql")
