"""The commands that show and set where a database runs."""

import json

import msgspec
import pytest
from tests.support.local_cli import cli, refusal

import raylite
from raylite.actors.registry.registry import Registry


@pytest.fixture(autouse=True)
def system():
    with raylite.local(settings={"placement": "dedicated"}):
        raylite.connect("shop", create=True).exec("CREATE TABLE t (n)")
        yield


def test_placement_is_shown_and_set(monkeypatch):
    shown = json.loads(cli("placement", "shop", "--json").stdout)
    assert shown == {"database": "shop", "placement": "auto", "host": "", "asleep": False}
    requests, set_placement = [], Registry.set_placement
    monkeypatch.setattr(
        Registry, "set_placement", lambda self, *given: requests.append(given) or set_placement(self, *given)
    )
    assert "runs in: dedicated" in cli("placement", "shop", "dedicated").stdout
    assert requests == [("shop", "dedicated", raylite.connect("shop").info().database_id)]
    assert "missing" in refusal("placement", "missing", "shared")
    cli("placement", "shop", "hosted", status=2)
    with pytest.raises(raylite.ParameterError):
        raylite.connect("shop").set_placement("hosted")


@pytest.mark.slow
def test_replica_that_starts_on_demand_is_no_problem(monkeypatch):
    lookup = Registry.lookup

    async def with_replica(self, name):
        return msgspec.structs.replace(
            await lookup(self, name), replica_regions=("apac",), on_demand_regions=("apac",)
        )

    monkeypatch.setattr(Registry, "lookup", with_replica)
    text = cli("info", "shop").stdout
    assert "first session read: apac" in text
    assert "does not respond" not in text


@pytest.mark.slow
def test_status_of_one_database_fails_if_an_actor_is_missing(monkeypatch):
    lookup = Registry.lookup

    async def with_replica(self, name):
        return msgspec.structs.replace(await lookup(self, name), replica_regions=("apac",))

    monkeypatch.setattr(Registry, "lookup", with_replica)
    assert "replica:shop:apac does not respond" in cli("status", "shop", status=1).stdout
