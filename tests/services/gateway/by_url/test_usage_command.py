"""`raylite usage`, in the cluster and by URL."""

import json

import pytest
from tests.services.local_cli import cli, refusal

import raylite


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
