"""`raylite up --set`, and the settings that a data directory stores."""

from __future__ import annotations

import socket
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from raylite.actors.cluster import nodes, ray_private, system
from raylite.actors.startup.data_directory import DataDirectory
from raylite.cli.lifecycle import cluster
from raylite.cli.lifecycle.settings import parse_setting_overrides
from raylite.cli.main import main
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import Corrupt, Error, ParameterError
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings


@pytest.fixture
def up(tmp_path, monkeypatch):
    """Return a function that runs `raylite up`. It fails a test that would start Ray."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(cluster, "start_ray_head_node", lambda *_: pytest.fail("Ray was started"))
    return lambda *options: CliRunner().invoke(main, ["up", "--data", str(tmp_path), *options])


def test_values_are_parsed():
    given = ["sqlite_heap_bytes=1GiB", "result_bytes=2048", "lease_seconds=9", "lease_seconds=2.5"]
    assert parse_setting_overrides(given) == {
        "sqlite_heap_bytes": 1 << 30,
        "result_bytes": 2048,
        "lease_seconds": 2.5,
    }


@pytest.mark.parametrize(
    "assignment",
    [
        "query_seconds",
        "query_seconds=",
        "query_seconds=nan",
        "result_rows=1KiB",
        "result_bytes=1GiB",
        "rows=1",
        "placement=1",
        "placement=hosted",
    ],
)
def test_invalid_assignment_names_the_setting(assignment):
    with pytest.raises(ParameterError, match=assignment.partition("=")[0]):
        parse_setting_overrides([assignment])


@pytest.mark.parametrize("assignment", ["lease_seconds=1", "query_seconds=7200"])
def test_invalid_setting_fails_before_ray_starts(up, assignment):
    result = up("--set", assignment)
    assert result.exit_code != 0
    assert assignment.partition("=")[0] in result.output


def test_option_reaches_the_new_system(up, tmp_path, monkeypatch):
    started = {}
    monkeypatch.setattr(ray_private, "kv_get", {}.get)
    monkeypatch.setattr(ray_private, "kv_delete", {}.get)
    monkeypatch.setattr(nodes, "live_nodes", list)
    monkeypatch.setattr(system, "running_system_settings", lambda: None)
    monkeypatch.setattr(system, "start_system", lambda *_, **options: started.update(options))
    monkeypatch.setattr(
        cluster,
        "_start_cluster",
        lambda path, _, __, start, **___: ("", start(DataDirectory(path), (), None)),
    )
    system.write_cluster_file(tmp_path, system.ClusterFile("nowhere", "", ()))
    assert up("--set", "result_rows=10", "--set", "result_bytes=1MiB").exit_code == 0
    assert started["overrides"] == {"result_rows": 10, "result_bytes": 1 << 20}


def test_placement_option_is_a_setting(up, monkeypatch):
    given = {}
    monkeypatch.setattr(
        cluster,
        "start_raylite_system",
        lambda *_, **options: given.update(options) or {"started": True, "data": ""},
    )
    assert up("--placement", "shared").exit_code == 0
    assert given["overrides"] == {"placement": "shared"}


def test_running_system_refuses_a_different_value(up, monkeypatch):
    monkeypatch.setattr(cluster, "find_running_cluster", lambda _: system.ClusterFile("nowhere", "", (1,)))
    monkeypatch.setattr(system, "connect_to_recorded_cluster", lambda _: None)
    monkeypatch.setattr(system, "disconnect_from_ray", lambda: None)
    monkeypatch.setattr(
        system, "running_system_settings", lambda: SimpleNamespace(config=Config(result_rows=10))
    )
    assert up().exit_code == up("--set", "result_rows=10").exit_code == 0
    result = up("--set", "result_rows=20")
    assert result.exit_code != 0
    assert "result_rows from 10 to 20" in result.output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "same", "different"),
    [
        ("--regions", "enam,weur", "enam"),
        ("--cold", "off", "s3://bucket"),
        ("--hibernate", "15", "600"),
        ("--retention", "30", "7"),
    ],
)
def test_running_system_refuses_an_option_that_it_would_ignore(up, monkeypatch, option, same, different):
    running = Settings(
        "id", "", b"", Regions(), simulated_region_names=("enam", "weur"), hibernate_seconds=15
    )
    monkeypatch.setattr(cluster, "find_running_cluster", lambda _: system.ClusterFile("nowhere", "", (1,)))
    monkeypatch.setattr(system, "connect_to_recorded_cluster", lambda _: None)
    monkeypatch.setattr(system, "disconnect_from_ray", lambda: None)
    monkeypatch.setattr(system, "running_system_settings", lambda: running)
    assert up().exit_code == up(option, same).exit_code == 0
    assert f"changing {option} and --wan while" in up(option, different, "--wan").stderr


def test_help_of_up_names_rays_token(up):
    assert "get-auth-token" in up("--help").stdout


def test_ports_for_ray_are_free_on_its_address_and_not_ephemeral(monkeypatch):
    ports = cluster.find_free_ports(4)
    assert len(set(ports)) == 4
    assert all(20_000 <= port < 32_768 for port in ports)
    with socket.socket() as taken:
        taken.bind(("127.0.0.2", 0))
        monkeypatch.setattr(cluster, "_HEAD_NODE_PORT_RANGE", [taken.getsockname()[1]])
        monkeypatch.setattr(cluster, "_MAX_PORT_PROBES", 1)
        with pytest.raises(Error, match="too few free ports"):
            cluster.find_free_ports(1, "127.0.0.2")


def test_placement_is_parsed_and_stored(tmp_path):
    assert (
        parse_setting_overrides(["placement=shared"])
        == parse_setting_overrides([], "shared")
        == {"placement": "shared"}
    )
    with pytest.raises(ParameterError, match="contradicts"):
        parse_setting_overrides(["placement=auto"], "shared")
    DataDirectory(tmp_path).update_config({"placement": "shared"})
    assert DataDirectory(tmp_path).read_config() == Config(placement="shared")


def test_settings_apply_to_later_starts(tmp_path):
    assert DataDirectory(tmp_path).update_config(None) == DEFAULT_CONFIG
    assert not (tmp_path / "settings.json").exists()
    DataDirectory(tmp_path).update_config({"result_rows": 10, "lease_seconds": 5})
    assert DataDirectory(tmp_path).update_config({"lease_seconds": 2}) == Config(result_rows=10)
    assert (tmp_path / "settings.json").read_text() == '{"result_rows":10}'


@pytest.mark.parametrize("text", ['{"lease_seconds": 0}', '{"unknown": 1}', "[]", "{"])
def test_invalid_stored_settings_are_reported(tmp_path, text):
    (tmp_path / "settings.json").write_text(text)
    with pytest.raises(Corrupt, match=r"settings\.json"):
        DataDirectory(tmp_path).read_config()
