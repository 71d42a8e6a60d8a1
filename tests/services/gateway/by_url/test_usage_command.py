"""`raylite usage`, in the cluster and by URL."""

import json
from functools import partial

import pytest
from tests.support.local_cli import cli, refusal

import raylite
from raylite.client.admin.by_url import GatewayAdmin
from raylite.protocol.operations import ListSizes


@pytest.fixture(scope="module")
def tenants(gateway):
    for name, count in {"tenant-a": 2, "tenant-b": 5, "other": 1}.items():
        database = raylite.connect(name, create=True)
        database.execute("CREATE TABLE t (v)")
        for _ in range(count):
            database.execute("INSERT INTO t VALUES (1), (2), (3)")
            database.execute("SELECT v FROM t")


@pytest.fixture(params=["name", "url"])
def usage(request, gateway, tenants, tokens, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", tokens["admin"])
    return ["usage"] if request.param == "name" else ["usage", "--url", gateway[0]]


@pytest.mark.slow
def test_table_has_a_row_for_each_database_and_the_total(usage):
    a, b = (raylite.connect(name).usage().total for name in ("tenant-a", "tenant-b"))
    assert [" ".join(line.split()[:5]) for line in cli(*usage, "tenant-*").stdout.splitlines()[1:]] == [
        f"tenant-a 2 3 {a.rows_read} {a.rows_written}",
        f"tenant-b 5 6 {b.rows_read} {b.rows_written}",
        f"(total) 7 9 {a.rows_read + b.rows_read} {a.rows_written + b.rows_written}",
    ]
    assert "(total)" not in cli(*usage, "other").stdout


@pytest.mark.slow
def test_json_has_the_hours_and_statements_of_all_databases(usage):
    shown = json.loads(cli(*usage, "--json").stdout)
    assert [one["database"] for one in shown] == ["other", "tenant-a", "tenant-b"]
    assert sum(hour["counts"]["read_queries"] for hour in shown[2]["hours"]) == 5
    assert {one["sql"]: one["runs"] for one in shown[2]["statements"]}["SELECT v FROM t"] == 5


@pytest.mark.parametrize("pattern", ["tenant-b", "*-b"])
def test_period_selects_the_hours(usage, pattern):
    for period, reads in {"--since=1 day ago": 5, "--until=1 day ago": 0, "--since=2200-01-01": 0}.items():
        (shown,) = json.loads(cli(*usage, pattern, period, "--json").stdout)
        assert shown["total"]["read_queries"] == reads
    assert "not a valid time" in refusal(*usage, pattern, "--since", "soon")


@pytest.mark.slow
def test_only_a_pattern_may_match_nothing(usage):
    assert cli(*usage, "none-*").stdout == "No databases match.\n"
    assert json.loads(cli(*usage, "none-*", "--json").stdout) == []
    assert "Did you mean 'other'?" in refusal(*usage, "othre")


def names(output):
    return [line.split()[0] for line in output.stdout.splitlines()[1:]]


@pytest.mark.slow
def test_databases_are_ranked_and_limited(usage):
    assert names(cli(*usage, "--sort-by", "requests")) == ["tenant-b", "tenant-a", "other", "(total)"]
    assert names(cli(*usage, "*[ar]", "--sort-by", "rows_written", "--limit", "1")) == ["tenant-a"]
    (shown,) = json.loads(
        cli(*usage, "tenant-*", "--sort-by", "read_queries", "--limit", "1", "--json").stdout
    )
    whole = raylite.connect("tenant-b").usage()
    assert (shown["requests"], shown["mean_ms"], shown["p95_ms"]) == (11, whole.mean_ms, whole.p95_ms)
    assert whole.mean_ms == pytest.approx(1000 * whole.total.query_seconds / 11)


def test_ranking_by_url_is_one_request(gateway, tenants, tokens, monkeypatch):
    sent, send = [], GatewayAdmin.send
    monkeypatch.setattr(GatewayAdmin, "send", lambda self, one: sent.append(type(one)) or send(self, one))
    assert [*raylite.usage(f"{gateway[0]}/db/t*", sort_by="requests", token=tokens["read"])] == [
        "tenant-b",
        "tenant-a",
    ]
    assert sent == [ListSizes]


@pytest.mark.parametrize("options", [{"sort_by": "ms"}, {"limit": 0}, {"limit": "5"}])
def test_invalid_ranking_is_refused(options):
    with pytest.raises(raylite.ParameterError):
        raylite.usage(**options)


@pytest.mark.slow
def test_pattern_token_ranks_only_its_databases(gateway, tenants):
    token = raylite.create_token("ranking", "read", pattern="tenant-*").token
    assert [*raylite.usage(f"{gateway[0]}/db/*", sort_by="requests", token=token)] == ["tenant-b", "tenant-a"]


@pytest.mark.slow
def test_insights_add_up_the_databases_of_a_pattern(usage, request):
    for name, count in (("shard-1", 2), ("shard-2", 5)):
        database = raylite.connect(name, create=True)
        request.addfinalizer(partial(raylite.delete_database, name))
        database.batch(["CREATE TABLE t (v)", *["SELECT v FROM t"] * count])
    shown = json.loads(
        cli("insights", "--pattern", "shard-*", *usage[1:], "--sort-by", "runs", "--json").stdout
    )
    assert [(one["runs"], one["scans"]) for one in shown] == [(7, ["SCAN t"]), (2, [])]
    assert shown[0]["database"] == "shard-2"
    shown = json.loads(
        cli("insights", "--pattern", "shard-*", *usage[1:], "--sort-by", "mean_ms", "--json").stdout
    )
    means = [one["ms"] / one["runs"] for one in shown]
    assert means == sorted(means, reverse=True)
