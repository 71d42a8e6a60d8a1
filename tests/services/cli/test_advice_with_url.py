"""The advice in a command's error fits RAYLITE_URL and --url."""

import pytest
from tests.support.http_server import local_gateway
from tests.support.local_cli import cli, refusal

import raylite

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        raylite.create_database("tenant-a")
        raylite.create_database("frozen", limits=raylite.DatabaseLimits(read_only=True))
        yield made


def test_command_that_follows_the_variable_does_not_advise_the_option(gateway, monkeypatch):
    monkeypatch.setenv("RAYLITE_URL", gateway[0])
    monkeypatch.setenv("RAYLITE_TOKEN", gateway[1]["admin"])
    assert refusal("info", "missing").endswith("or run `raylite create missing`.")
    message = cli("shell", "frozen", stdin="CREATE TABLE t (a);", status=3).stderr
    assert ("--no-read-only" in message, "--url" in message) == (True, False)


def test_command_with_the_option_does_not_advise_it(gateway, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", gateway[1]["admin"])
    assert refusal("info", "missing", "--url", gateway[0]).endswith("`. Give that command the same URL.")
    assert refusal("info", "tenant-*", "--url", gateway[0]).endswith("takes one database, and no pattern.")
