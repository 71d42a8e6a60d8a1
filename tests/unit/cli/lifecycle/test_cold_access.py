"""`raylite up` checks cold storage from every storage node."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from raylite.actors.cluster import nodes, ray_calls, system
from raylite.actors.cold import marker
from raylite.actors.cold.folder_store import FolderStore, open_store
from raylite.actors.follower.follower import Follower
from raylite.cli.lifecycle import cluster
from raylite.cli.main import main
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed, Unreachable
from raylite.protocol.regions import Regions
from raylite.protocol.system import FollowerLocation, FollowerNodeCountTarget, Node, Settings


@pytest.fixture
def up(tmp_path, monkeypatch):
    """Run the command on a cluster whose node `b` has the given fault. Node `c` has no follower."""
    cold = tmp_path / "cold"
    marker.claim_store(open_store(str(cold)), marker.OwnerMarker("id"))
    settings = Settings("id", str(tmp_path), b"", Regions(), cold=str(cold))
    sites = [FollowerLocation("follower:0", "a", "local"), FollowerLocation("follower:1", "b", "local")]
    monkeypatch.setenv("RAY_ADDRESS", "nowhere")
    monkeypatch.setattr(
        nodes,
        "load_registry_start_args",
        lambda: SimpleNamespace(settings=settings, sites=sites, goal=FollowerNodeCountTarget(2)),
    )
    monkeypatch.setattr(limits, "NODE_DISK_SCAN_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(nodes, "has_system_stopped", lambda: False)
    monkeypatch.setattr(nodes, "live_nodes", lambda: [Node(name, "local") for name in "abc"])
    monkeypatch.setattr(
        cluster, "_start_cluster", lambda path, _, __, start, **___: ("", start(path, (), None))
    )
    system.write_cluster_file(tmp_path, system.ClusterFile("nowhere", "", ()))

    def run(fault, *options):
        async def call(follower, method, seconds):
            if follower == "follower:0":
                return ""
            if fault(cold) == "silent":
                raise Unreachable(follower, "no response")
            return await getattr(Follower, method)(SimpleNamespace(settings=settings))

        def run_task(asked, work, failed, seconds):
            tasks.extend(node.id for node in asked)
            return {}

        run.tasks = tasks = []
        monkeypatch.setattr(ray_calls, "call_top_level_actor", call)
        monkeypatch.setattr(nodes, "run_on_nodes", run_task)
        options = [option.format(cold=cold) for option in options]
        return CliRunner().invoke(main, ["up", "--data", str(tmp_path), *options])

    return run


def unshared(cold):
    (cold / marker.FIRST_OWNER_MARKER_NAME).unlink()


def test_access_from_every_node_passes_without_a_new_process(up):
    result = up(lambda _: None, "--cold", "{cold}")
    assert result.exit_code == 0
    assert "cold storage" not in result.stderr
    assert not up.tasks


def test_node_that_awaits_a_follower_is_checked_by_a_task(up):
    nodes.load_registry_start_args().sites.pop()
    result = up(lambda _: None, "--cold", "{cold}")
    assert result.exit_code == 1
    assert up.tasks
    assert f"(node {up.tasks[0]}: the check did not finish" in result.stderr


@pytest.mark.parametrize(
    ("fault", "reason"), [(unshared, "is not shared with this node"), (lambda _: "silent", "did not finish")]
)
def test_node_without_access_fails_the_command(up, fault, reason):
    result = up(fault, "--cold", "{cold}")
    assert result.exit_code == 1
    assert "raylite is running" in result.stderr
    assert "(node b: " in result.stderr
    assert reason in result.stderr


def test_node_that_turns_out_to_be_dead_does_not_fail_the_command(up, monkeypatch):
    def leave_the_cluster(_):
        monkeypatch.setattr(nodes, "live_nodes", lambda: [Node(name, "local") for name in "ac"])
        return "silent"

    result = up(leave_the_cluster, "--cold", "{cold}")
    assert result.exit_code == 0
    assert "cold storage" not in result.stderr


def test_drained_node_does_not_fail_the_command(up, monkeypatch):
    live = [Node(name, "local", draining=name == "b") for name in "ab"]
    monkeypatch.setattr(nodes, "live_nodes", lambda: live)
    assert up(lambda _: "silent", "--cold", "{cold}").exit_code == 0


def test_read_only_access_fails_the_command(up, monkeypatch):
    def refuse(*_):
        raise NotAllowed("writing", "Check the credentials.")

    result = up(lambda _: monkeypatch.setattr(FolderStore, "put", refuse), "--cold", "{cold}")
    assert result.exit_code == 1
    assert "(node b: " in result.stderr


def test_remembered_location_only_warns(up):
    result = up(unshared)
    assert result.exit_code == 0
    assert "Warning: raylite is running, but some nodes cannot use cold storage" in result.stderr
