"""Which regions and delays `raylite up` and `raylite.init` start, given `wan` and the cluster."""

from contextlib import nullcontext

import pytest
from click.testing import CliRunner

from raylite.actors.cluster import (
    backend,
    cold_check,
    nodes,
    previous_run,
    ray_private,
    system,
    upgrade_record,
)
from raylite.actors.cluster.upgrade import environments
from raylite.cli.lifecycle import cluster
from raylite.cli.main import main
from raylite.protocol.regions import DEFAULT_SIMULATED_REGIONS, Regions
from raylite.protocol.system import Node
from raylite.runtime.ports.client import SystemStartOptions

SIMULATED = DEFAULT_SIMULATED_REGIONS


@pytest.fixture
def starts(monkeypatch):
    """Replace a Ray cluster of one node. Return the regions and the delays of each start."""
    found = []
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(system, "start_system", lambda _, virtual, *a, wan, **k: found.append((virtual, wan)))
    monkeypatch.setattr(nodes, "live_nodes", lambda: [Node("one", "local")])
    monkeypatch.setattr(nodes, "cluster_lock", lambda *_: nullcontext())
    monkeypatch.setattr(nodes, "address", lambda: "nowhere")
    monkeypatch.setattr(cluster, "start_ray_head_node", lambda *_: system.ClusterFile("nowhere", "", ()))
    for module, names in {
        system: "running_system_settings connect_to_recorded_cluster disconnect_from_ray",
        cluster: "check_head_responds find_running_cluster _stop_leftover_processes",
        previous_run: "wait_until_ended",
        environments: "choose_environment_for_restart",
        upgrade_record: "delete",
        cold_check: "find_cold_storage_problems",
    }.items():
        for name in names.split():
            monkeypatch.setattr(module, name, lambda *_: None)
    monkeypatch.setattr(ray_private, "dashboard_url", lambda: "")
    return found


@pytest.fixture
def up(tmp_path, starts):
    def run(*options):
        done = CliRunner().invoke(main, ["up", "--data", str(tmp_path), *options], catch_exceptions=False)
        return done.stderr if done.exit_code else starts.pop()

    return run


def test_up_keeps_the_previous_choice(up):
    given = [(), ("--wan",), (), ("--no-wan",), ()]
    assert [up(*options) for options in given] == [
        (SIMULATED, one) for one in (False, True, True, False, False)
    ]


def test_earlier_choice_does_not_slow_a_real_cluster(up, monkeypatch):
    up("--wan")
    monkeypatch.setenv("RAY_ADDRESS", "nowhere")
    assert up() == ((), False)


def test_wan_implies_regions_only_on_a_single_node(up, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "nowhere")
    assert up("--wan") == (SIMULATED, True)
    monkeypatch.setattr(nodes, "live_nodes", lambda: [Node("one", "local"), Node("two", "local")])
    assert "cluster of 2 nodes" in up("--wan")
    assert up("--wan", "--regions", "oc") == (("oc",), True)


@pytest.mark.parametrize("wan", [False, True])
def test_wan_after_ray_init_simulates_regions(tmp_path, starts, wan):
    options = SystemStartOptions(SIMULATED, False, Regions(), wan, "", 0, 0, {})
    backend.RayConnection().start_system(tmp_path, options)
    assert starts == [(SIMULATED if wan else (), wan)]
