"""`raylite execute` with a pattern, in the cluster and by URL."""

import json

import pytest
from tests.support.http_server import local_gateway, new_token
from tests.support.local_cli import cli, refusal

import raylite

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        for name in ("tenant-b", "tenant-a", "accounts"):
            raylite.connect(name, create=True).exec(f"CREATE TABLE t (v); INSERT INTO t VALUES ('in {name}')")
        raylite.connect("tenant-b").exec("ALTER TABLE t ADD COLUMN w DEFAULT 7")
        raylite.create_database("tenant-empty")
        yield made


@pytest.fixture(params=["cluster", "url"])
def where(request, gateway, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", gateway[1]["admin"])
    return ["--url", gateway[0]] if request.param == "url" else []


def test_rows_name_their_database(where):
    done = cli(
        "execute", "--pattern", "tenant-?", "SELECT * FROM t; SELECT 1 AS one", "--mode", "csv", *where
    )
    assert done.stdout.splitlines() == [
        *("database,v,w", "tenant-a,in tenant-a,", "tenant-b,in tenant-b,7"),
        *("database,one", "tenant-a,1", "tenant-b,1"),
    ]
    assert "2 statements on 2 databases, 0 failed" in done.stderr


def test_failure_of_one_database_is_reported_after_the_others_rows(where):
    done = cli("execute", "--pattern", "tenant-*", "SELECT v FROM t", "--json", *where, status=1)
    (document,) = json.loads(done.stdout)
    assert [row["database"] for row in document["results"]] == ["tenant-a", "tenant-b"]
    assert (document["success"], [*document["errors"]]) == (False, ["tenant-empty"])
    assert "Failed on tenant-empty: StatementError: no such table: t" in done.stderr
    assert "tenant-a, tenant-b, tenant-empty: " in refusal(
        "execute", "--pattern", "tenant-*", "SELECT nothing", *where
    )


@pytest.mark.parametrize(
    "sql", ["SELECT 1; DELETE FROM t", "WITH x AS (SELECT 1) DELETE FROM t", "PRAGMA user_version = 5"]
)
def test_write_is_refused(where, sql):
    assert not cli("execute", "--pattern", "tenant-?", sql, "--mode", "csv", *where, status=3).stdout
    assert raylite.connect("tenant-a").execute("SELECT * FROM t, pragma_user_version").rows == [
        ("in tenant-a", 0)
    ]


def test_bad_arguments_create_nothing(where, tmp_path):
    before = raylite.list_databases()
    assert "no database matches" in refusal("execute", "--pattern", "other-*", "SELECT 1", *where)
    for option in (["--create"], ["--at", "2026-01-31T12:00Z"], ["--session", "first-primary"]):
        assert (
            "--pattern cannot"
            in cli("execute", "--pattern", "tenant-*", "SELECT 1", *option, *where, status=2).stderr
        )
    (tmp_path / "change.sql").write_text("DROP TABLE t")
    assert "other than queries" in refusal(
        "execute", "--pattern", "tenant-*", "--file", tmp_path / "change.sql", *where
    )
    assert raylite.list_databases() == before


def test_token_for_a_pattern_reads_only_its_databases(gateway, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", new_token("analyst", "read", pattern="tenant-?"))
    done = cli(
        "execute", "--pattern", "*", "SELECT v FROM t", "--mode", "list", "--no-header", "--url", gateway[0]
    )
    assert done.stdout.splitlines() == ["tenant-a|in tenant-a", "tenant-b|in tenant-b"]
