"""Deprecated arguments and commands warn, and still do their work."""

import json
import sys

import pytest
from click.testing import CliRunner

from raylite.cli.commands import simulate
from raylite.cli.main import main
from raylite.protocol.errors import BookmarkError, ConstraintError
from raylite.protocol.query import Mode, Statement
from raylite.router.background import background


@pytest.fixture(params=["blocking", "async"])
def answer(request, database):
    session = database.with_session()
    if request.param == "blocking":
        return session.answer
    return lambda texts, **options: background.run(session._inner.answer(texts, **options))


def test_together_runs_one_transaction(database, answer):
    database.exec("CREATE TABLE t(a UNIQUE)")
    one, two, three = (Statement("INSERT INTO t VALUES (?)", (value,)) for value in (1, 2, 3))
    with pytest.deprecated_call(match="Mode.BATCH"):
        answer([one, two], together=True)
    with pytest.deprecated_call(), pytest.raises(ConstraintError):
        answer([three, one], together=True)
    with pytest.deprecated_call(match="Mode.RUN"):
        assert answer([Statement("SELECT sum(a) FROM t")], together=False).results[0].rows[0][0] == 3


def test_after_is_passed_to_the_session(database, answer):
    writer = database.with_session()
    writer.prepare("CREATE TABLE t(a)").run()
    read = [Statement("SELECT * FROM t")]
    with pytest.deprecated_call(match="see"):
        assert answer(read, mode=Mode.RUN, after=writer.bookmark).bookmark >= writer.bookmark
    with pytest.deprecated_call(), pytest.raises(BookmarkError):
        answer(read, mode=Mode.RUN, after="not a bookmark")


@pytest.mark.parametrize("options", [{}, {"mode": Mode.RUN, "together": True}])
def test_answer_needs_exactly_one_mode(answer, options):
    with pytest.raises(TypeError, match="exactly one"):
        answer([Statement("SELECT 1")], **options)


@pytest.mark.slow
def test_simulate_runs_in_a_checkout(monkeypatch, pytestconfig):
    monkeypatch.chdir(pytestconfig.rootpath)
    monkeypatch.setattr(sys, "path", [*sys.path])
    result = CliRunner().invoke(main, ["simulate", "--seed", "7", "--json"])
    report = json.loads(result.stdout)
    assert (result.exit_code, report["seeds"], report["failed"]) == (0, 1, [])
    assert report["totals"]["writes"] > 0
    assert "deprecated" in result.stderr


def test_simulate_elsewhere_asks_for_a_checkout(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(simulate, "_SOURCE_ROOT", tmp_path)
    result = CliRunner().invoke(main, ["simulate"])
    assert result.exit_code == 2
    assert "source checkout" in result.stderr
