"""The commands that show and set where a database runs."""

import json

import msgspec
import pytest
from tests.support.local_cli import cli, refusal
from tests.support.registry import intercept

import raylite
from raylite.protocol.operations import SetPlacement
from raylite.runtime.ports.registry import GetLocation


@pytest.fixture(autouse=True)
def system():
    with raylite.local(settings={"placement": "dedicated"}):
        raylite.connect("shop", create=True).exec("CREATE TABLE t (n)")
        yield


def test_placement_is_shown_and_set(monkeypatch):
    shown = json.loads(cli("placement", "shop", "--json").stdout)
    assert shown == {"database": "shop", "placement": "auto", "host": "", "asleep": False}
    requests = []
    intercept(monkeypatch, SetPlacement, lambda perform, one: requests.append(one) or perform(one))
    assert "runs in: dedicated" in cli("placement", "shop", "dedicated").stdout
    database_id = raylite.connect("shop").info().database_id
    assert requests == [SetPlacement("dedicated", database="shop", database_id=database_id)]
    assert "missing" in refusal("placement", "missing", "shared")
    cli("placement", "shop", "hosted", status=2)
    with pytest.raises(raylite.ParameterError):
        raylite.connect("shop").set_placement("hosted")


def change_entries(monkeypatch, **changes):
    async def changed(perform, operation):
        entry, status = await perform(operation)
        return msgspec.structs.replace(entry, **changes), status

    intercept(monkeypatch, GetLocation, changed)


@pytest.mark.slow
def test_replica_that_starts_on_demand_is_no_problem(monkeypatch):
    change_entries(monkeypatch, replica_regions=("apac",), on_demand_regions=("apac",))
    text = cli("info", "shop").stdout
    assert "first session read: apac" in text
    assert "does not respond" not in text


@pytest.mark.slow
def test_status_of_one_database_fails_if_an_actor_is_missing(monkeypatch):
    change_entries(monkeypatch, replica_regions=("apac",))
    assert "replica:shop:apac does not respond" in cli("status", "shop", status=1).stdout
