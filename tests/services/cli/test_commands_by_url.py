"""The commands about a database, by URL. They print what they print on the local system."""

import json

import pytest
from tests.support.http_server import local_gateway, new_token
from tests.support.local_cli import cli, refusal

import raylite
from raylite.cli.main import COMMANDS_BY_HELP_HEADING, main
from raylite.cli.session import CliSession


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        raylite.connect("shop", create=True).exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        raylite.connect("shop").execute("SELECT n FROM t WHERE n = 1")
        yield made


@pytest.fixture
def url(gateway, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", gateway[1]["admin"])
    return gateway[0]


@pytest.fixture
def remote(url, monkeypatch):
    """Run a command with --url and --json, and fail if it joins the local system."""

    def run(*words):
        with monkeypatch.context() as patch:
            patch.setattr(CliSession, "__init__", pytest.fail)
            return json.loads(cli(*words, "--url", url, "--json").stdout)

    return run


def test_every_command_about_a_database_has_the_option():
    headings = ("Databases", "Import and export", "Time travel and backups")
    commands = [main.commands[name] for heading in headings for name in COMMANDS_BY_HELP_HEADING[heading]]
    commands = [leaf for one in commands for leaf in getattr(one, "commands", {"": one}).values()]
    lacking = {one.name for one in commands if "url" not in {option.name for option in one.params}}
    # `create` is that of migrations, which writes a file. The others concern a whole system's cold storage.
    assert lacking == {"create", "backup", "restore", "copy", "extract", "new-key", "rotate-key"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    ["list", "list s*", "placement shop", "durability shop", "time-travel info shop", "verify shop"],
)
def test_output_is_that_of_the_local_command(remote, line):
    assert remote(*line.split()) == json.loads(cli(*line.split(), "--json").stdout)


def test_reports(remote):
    assert remote("info", "shop")["actors"][0]["actor"] == "primary:shop"
    assert remote("status", "shop")["name"] == "shop"
    assert "CREATE INDEX" in str(remote("insights", "shop"))


def test_tokens(remote, url, monkeypatch):
    assert remote("token", "create", "all", "--scope", "read")["database"] == "all"
    for _ in range(2):
        created = remote("token", "create", "owner", "--scope", "admin", "--database", "shop", "--replace")
    assert remote("token", "list") == json.loads(cli("token", "list", "--json").stdout)
    assert remote("token", "revoke", "all") == {"revoked": "all"}
    monkeypatch.setenv("RAYLITE_TOKEN", created["token"])
    monkeypatch.setenv("RAYLITE_URL", "http://127.0.0.1:1")  # --url takes precedence
    cli("token", "create", "ci", "--scope", "read", "--url", f"{url}/db/shop")
    assert [one["name"] for one in remote("token", "list", "--database", "shop")] == ["owner", "owner/ci"]
    cli("token", "revoke", "owner", "--url", f"{url}/db/shop")
    assert raylite.list_tokens("shop") == []


@pytest.mark.slow
def test_new_databases_take_limits(remote):
    remote("create", "limited", "--max-size", "1MB", "--protected")
    remote("fork", "limited", "limited-fork", "--read-only")
    found = [raylite.connect(one).info().limits for one in ("limited", "limited-fork")]
    assert found == [
        raylite.DatabaseLimits(1_000_000, protected=True),
        raylite.DatabaseLimits(read_only=True),
    ]


def test_tail(remote):
    raylite.connect("feed", create=True).exec("CREATE TABLE t (id INTEGER PRIMARY KEY)")
    raylite.connect("feed").enable_changes("t")
    raylite.connect("feed").execute("INSERT INTO t VALUES (7)")
    assert remote("tail", "feed", "--no-follow")["new"] == {"id": 7}


def test_life_of_a_database(remote):
    assert (
        remote("create", "blog", "--replication", "disabled", "--placement", "dedicated")[0]["replicas"] == []
    )
    blog = raylite.connect("blog")
    blog.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
    assert blog.info().placement == "dedicated"
    bookmark = remote("time-travel", "info", "blog")["bookmark"]
    blog.execute("DELETE FROM t")
    assert remote("fork", "blog", "blog-copy")["fork"]["parent"] == "blog"
    remote("time-travel", "restore", "blog", "--bookmark", bookmark)
    assert remote("placement", "blog", "shared")["placement"] == "shared"
    assert remote("durability", "blog", "region")["durability"] == "region"
    assert remote("move", "blog", "local")["region"] == "local"
    assert remote("delete", "blog", "--yes") == {"deleted": "blog"}
    assert remote("undelete", "blog", "--as", "journal")[0]["name"] == "journal"
    assert raylite.connect("journal").execute("SELECT n FROM t").rows == [(1,)]
    assert [one["name"] for one in remote("list", "--limit", "1", "--after", "i")] == ["journal"]


def test_errors_say_what_to_do(url, monkeypatch):
    assert "Did you mean 'shop'?" in refusal("info", "shpo", "--url", url)
    assert "names another database" in cli("delete", "a", "--yes", "--url", f"{url}/db/shop", status=2).stderr
    assert "Missing argument" in cli("delete", "--yes", "--url", f"{url}/db/shop", status=2).stderr
    assert "give its NAME" in cli("status", "--url", url, status=2).stderr
    monkeypatch.setenv("RAYLITE_TOKEN", new_token("tenant", "write", "shop"))
    cli("info", "--url", f"{url}/db/shop")
    for line in ("delete shop --yes", "placement shop dedicated", "create other", "list"):
        assert "token" in cli(*line.split(), "--url", url, status=1).stderr


def test_variable_applies_if_the_name_is_omitted(url, monkeypatch):
    monkeypatch.setenv("RAYLITE_URL", f"{url}/db/shop")
    monkeypatch.setattr(CliSession, "__init__", pytest.fail)
    assert json.loads(cli("info", "--json").stdout)["name"] == "shop"


def test_database_in_the_variable_does_not_narrow_a_list(url, monkeypatch):
    monkeypatch.setenv("RAYLITE_URL", f"{url}/db/other")
    assert "shop" in cli("list").stdout
    assert "shop" in cli("list", "sh*").stdout
    assert "names another database" in cli("info", "shop", status=2).stderr
