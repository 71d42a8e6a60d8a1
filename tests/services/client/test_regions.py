"""The region of a process, the Ray options that choose it, and `wan=True` on a running system."""

import pickle
from types import SimpleNamespace

import pytest

import raylite
from raylite.client.system import region_options
from raylite.router import backends


@pytest.fixture(scope="module")
def shop():
    with raylite.local():
        yield raylite.connect("shop", create=True)


@pytest.fixture
def simulated(shop, monkeypatch):
    """A local system simulates one region."""
    monkeypatch.setattr(region_options, "uses_in_process_system", lambda: False)


def test_worker_with_the_options_opens_and_receives_handles_in_that_region(shop, simulated, monkeypatch):
    for name, value in raylite.region_options("apac")["runtime_env"]["env_vars"].items():
        monkeypatch.setenv(name, value)
    received = pickle.loads(pickle.dumps(shop))
    assert received.execute("SELECT 1").rows == [(1,)]
    assert received.region == raylite.connect(shop.name).region == "apac"
    assert raylite.connect(shop.name, region="enam").region == "enam"


def test_misspelled_region_is_refused(shop, simulated, monkeypatch):
    monkeypatch.setenv("RAYLITE_REGION", "apca")
    for use in (
        lambda: raylite.region_options("apca"),
        lambda: raylite.connect(shop.name),
        lambda: pickle.loads(pickle.dumps(shop)).execute("SELECT 1"),
    ):
        with pytest.raises(raylite.InvalidName, match="there is no such region"):
            use()


def test_options_on_a_cluster_select_only_a_label_that_a_node_has(shop, monkeypatch):
    regions = ["apac", "local"]

    async def node_regions():
        return regions

    monkeypatch.setattr(region_options, "settings", lambda: SimpleNamespace(simulated_region_names=()))
    monkeypatch.setattr(region_options, "uses_in_process_system", lambda: False)
    monkeypatch.setattr(backends, "load_ray_backend", lambda: SimpleNamespace(node_regions=node_regions))
    assert raylite.region_options("apac") == {"label_selector": {"ray.io/availability-region": "apac"}}
    for absent in "weur", "local":
        with pytest.raises(raylite.InvalidName, match=r"the nodes are in apac$"):
            raylite.region_options(absent)
    regions.remove("apac")
    with pytest.raises(raylite.InvalidName, match="wan=True"):
        raylite.region_options("apac")


def test_local_system_has_no_workers(shop):
    with pytest.raises(raylite.NotAllowed, match=r"raylite\.local"):
        raylite.region_options("apac")


def test_wan_is_refused_by_a_running_system_without_delays(shop):
    with pytest.raises(raylite.NotAllowed, match="without simulated delays"):
        raylite.init(wan=True)
    assert shop.execute("SELECT 1").rows == [(1,)]
