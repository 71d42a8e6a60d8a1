"""`query_all`, `raylite queries` and `raylite cancel` by URL."""

import json

import pytest
from click.testing import CliRunner
from tests.support.http_server import new_token

import raylite
from raylite.cli.main import main
from raylite.integrations.ray_data import fan_out_result


def test_query_all_matches_columns_and_reports_failures(gateway, tokens, monkeypatch):
    for name, rows in (
        ("b", "t AS SELECT 'x' AS n, 5 AS more"),
        ("a", "t AS SELECT 1 AS n"),
        ("c", "other (n)"),
    ):
        raylite.connect(f"all-{name}", create=True).execute(f"CREATE TABLE {rows}")

    def query(pattern, sql="SELECT * FROM t", scope="read", **options):
        return raylite.query_all(f"{gateway[0]}/db/{pattern}", sql, token=tokens[scope], **options)

    with pytest.raises(raylite.StatementError, match="'all-c'"):
        query("all-*")
    with pytest.raises(raylite.StatementError, match="read-only"):
        query("all-a", "DELETE FROM t", "admin")
    with pytest.warns(RuntimeWarning, match="all-c"):
        result = query("all-*", skip_failed=True)
    assert (result.columns, result.rows) == (
        ("database", "n", "more"),
        [("all-a", 1, None), ("all-b", "x", 5)],
    )
    with pytest.raises(raylite.ParameterError, match="no database matches"):
        query("none-*")
    monkeypatch.setattr(fan_out_result, "DEFAULT_CONFIG", raylite.Config(result_rows=1))
    with pytest.raises(raylite.LimitExceeded):
        query("all-[ab]")


def test_only_an_administrator_lists_and_cancels_queries(gateway, url, tokens, direct):
    def run(*words, token=tokens["admin"]):
        return CliRunner().invoke(main, [*words, "--json"], env={"RAYLITE_TOKEN": token})

    transaction = direct.transaction()
    transaction.execute("DELETE FROM t")
    [listed] = json.loads(run("queries", "--url", url).stdout)
    assert listed["sql"].endswith("DELETE FROM t")
    assert json.loads(run("queries", "other-*", "--url", gateway[0]).stdout) == []
    for token in (tokens["write"], new_token("owner", "admin", direct.name)):
        for words in (["queries"], ["cancel", listed["id"]]):
            assert "Unauthorized" in run(*words, "--url", url, token=token).output
    assert "QueryNotFound" in run("cancel", listed["id"], "--url", f"{url}-other").output
    assert run("cancel", listed["id"], "--url", gateway[0]).exit_code == 0
    with pytest.raises(raylite.TransactionLost, match="cancelled"):
        transaction.commit()
