"""Clients, clusters, nodes and data directories of another version are refused before anything is written."""

import asyncio
import json
import pickle
import subprocess
import sys
from functools import partial
from unittest import mock

import cloudpickle
import pytest
from ray.exceptions import RayTaskError

import raylite
from raylite.actors.cluster import (
    compatibility,
    local_clusters,
    node_probe,
    nodes,
    ray_private,
    scheduling,
    system,
)
from raylite.actors.registry.registry import Registry
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents
from raylite.cli.lifecycle import cluster
from raylite.policies.placement.actors import Wish
from raylite.protocol.errors import Unreachable, UnsupportedVersion
from raylite.protocol.quorum import Members
from raylite.protocol.system import FollowerLocation, Node
from raylite.protocol.versions import (
    DATA_FORMAT_VERSION,
    PROTOCOL,
    RELEASE,
    unknown_format_error,
)

GOOD, OTHER = "a" * 56, "b" * 56
ANOTHER_VERSION = "raylite 9.0.0 (protocol 99)"
STARTS = [
    lambda path: raylite.init(data_dir=path),
    lambda path: raylite.init("local", data_dir=path),
    lambda path: cluster.start_raylite_system(path, "", "", 0.0, 0.0, wan=False),
    lambda path: cluster.start_system_from_cold_storage(path, "", "", "", wan=False),
]


@pytest.fixture(autouse=True)
def stored(monkeypatch):
    """Replace Ray's key-value store, and fail a test that would start Ray."""
    values = {}
    monkeypatch.setattr(ray_private, "kv_get", values.get)
    monkeypatch.setattr(ray_private, "kv_put", values.__setitem__)
    monkeypatch.setattr(ray_private, "kv_delete", lambda key: values.pop(key, None))
    monkeypatch.setattr(
        ray_private, "kv_keys", lambda prefix: [key for key in values if key.startswith(prefix)]
    )
    monkeypatch.setattr(nodes, "connect", lambda *_: pytest.fail("Ray was started"))
    monkeypatch.setattr("ray.init", lambda *_, **__: pytest.fail("Ray started by itself"))
    monkeypatch.setattr(cluster, "start_ray_head_node", lambda *_: pytest.fail("Ray was started"))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    return values


def contents(path):
    return {one: one.is_file() and one.read_bytes() for one in path.rglob("*")}


@pytest.mark.parametrize("start", STARTS)
def test_future_data_directory_is_refused_unchanged(tmp_path, start):
    DataDirectory(tmp_path).ensure_installation_identity()
    record = tmp_path / "system.json"
    record.write_text(json.dumps(json.loads(record.read_text()) | {"version": DATA_FORMAT_VERSION + 1}))
    system.write_cluster_file(tmp_path, system.ClusterFile("nowhere", "", ()))
    before = contents(tmp_path)
    with pytest.raises(UnsupportedVersion):
        start(tmp_path)
    assert contents(tmp_path) == before


@pytest.mark.parametrize("start", [STARTS[0], STARTS[2]])
def test_running_cluster_of_another_version_is_refused(tmp_path, monkeypatch, stored, start):
    stored.update({b"registry-plan": b"not decodable by this release", b"version": ANOTHER_VERSION.encode()})
    system.write_cluster_file(tmp_path, system.ClusterFile("somewhere", "", ()))
    monkeypatch.setattr(local_clusters, "is_listening", lambda _: True)
    monkeypatch.setattr(system, "connect_to_recorded_cluster", lambda _: None)
    before = contents(tmp_path)
    with pytest.raises(UnsupportedVersion, match=f"9.0.0.*{RELEASE}"):
        start(tmp_path)
    assert contents(tmp_path) == before


def test_cluster_of_another_ray_version_is_refused(monkeypatch):
    from ray._private.utils import check_version_info

    metadata = {"ray_version": "2.1.0", "python_version": "3.9.1"}
    monkeypatch.setattr(nodes, "connect", lambda *_: check_version_info(metadata, "node"))
    with pytest.raises(UnsupportedVersion, match=r"Ray 2\.1\.0 on Python 3\.9\.1, but this process has Ray"):
        system.connect_or_start_ray("auto")


@pytest.mark.parametrize(
    ("message", "quoted"),
    [
        (
            "Invalid Ray address: 'http://x'. To fix this, either:\n  1. Unset it",
            "Invalid Ray address: 'http://x'",
        ),
        ("Failed because:\n  the port is closed", "Failed because: the port is closed"),
        ("No cluster was found.\nTraceback", "No cluster was found."),
        ("", "ValueError('')"),
    ],
)
def test_ray_connection_error_is_a_complete_message(
    monkeypatch: pytest.MonkeyPatch, message: str, quoted: str
) -> None:
    def connect(*_: object) -> None:
        raise ValueError(message)

    monkeypatch.setattr(nodes, "connect", connect)
    with pytest.raises(Unreachable, match="HOST:PORT of the head node") as refused:
        system.connect_or_start_ray("auto")
    assert refused.value.summary == f"the Ray cluster at auto: could not connect: {quoted}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "named"), [("protocol/versions.py", ANOTHER_VERSION), ("other.py", "raylite 0.3.0 or earlier")]
)
def test_node_check_and_guard_load_in_a_release_with_other_modules(tmp_path, module, named):
    (tmp_path / "raylite/protocol").mkdir(parents=True)
    (tmp_path / "raylite/__init__.py").touch()
    (tmp_path / "raylite" / module).write_text("RELEASE, PROTOCOL = '9.0.0', 99")
    program = "import pickle, sys; task, _ = pickle.load(sys.stdin.buffer); print(task('any', b''))"
    sent = cloudpickle.dumps(
        (
            compatibility.make_version_checked_task(),
            compatibility.make_version_checking_actor_class(Registry),
        )
    )
    printed = subprocess.check_output([sys.executable, "-c", program], input=sent, cwd=tmp_path, timeout=60)
    assert printed.decode() == f"{(named, None)}\n"


@pytest.mark.parametrize("method", ["wake", "administer", "perform"])
def test_registry_tells_a_program_of_an_earlier_release_to_restart(method):
    actor = compatibility.make_version_checking_actor_class(Registry)(object, compatibility.refuse_caller)
    with pytest.raises(UnsupportedVersion, match="Restart the program"):
        asyncio.run(getattr(actor, method)("shop", protocol=PROTOCOL - 1))


def test_work_runs_only_on_a_node_of_the_same_version():
    task, work = compatibility.make_version_checked_task(), pickle.dumps(partial(abs, -1))
    assert task(compatibility.RAYLITE_VERSION_STRING, work) == (compatibility.RAYLITE_VERSION_STRING, 1)
    assert task("another", work) == (compatibility.RAYLITE_VERSION_STRING, None)


def test_call_without_a_protocol_does_not_reach_the_service():
    class Service(list):
        async def create(self, name):
            self.append(name)

    actor = compatibility.make_version_checking_actor_class(Service)(Service, compatibility.refuse_caller)
    with pytest.raises(UnsupportedVersion):
        asyncio.run(actor.create("old"))
    asyncio.run(actor.create("new", protocol=PROTOCOL))
    assert actor.service == ["new"]


def test_program_that_outlives_an_upgrade_is_told_to_restart():
    pickled = pickle.dumps(compatibility.refuse_caller())
    assert b"raylite." not in pickled
    with pytest.raises(UnsupportedVersion, match=f"Restart the program with raylite {RELEASE}"):
        raise pickle.loads(pickled)


SITES = [FollowerLocation("follower:0", GOOD, "enam"), FollowerLocation("follower:1", OTHER, "weur")]


def second_node_answers(monkeypatch, answer):
    ray = mock.Mock()
    ray.remote()().options().remote.side_effect = [GOOD, OTHER]
    ray.wait.return_value = [GOOD, OTHER], []
    ray.get.side_effect = [
        (compatibility.RAYLITE_VERSION_STRING, DirectoryContents(first_registry_members=Members(()))),
        answer,
    ]
    monkeypatch.setattr(nodes, "ray", ray)
    monkeypatch.setattr(node_probe, "reachable_nodes", set)
    monkeypatch.setattr(nodes, "live_nodes", lambda: [Node(GOOD, "enam"), Node(OTHER, "weur")])


@pytest.mark.parametrize("virtual", [(), ("enam",)])
@pytest.mark.parametrize(
    "answer",
    [(ANOTHER_VERSION, None), RayTaskError("run", "", unknown_format_error("/data", "version 9", "1"))],
)
def test_one_node_of_another_version_refuses_a_restart(tmp_path, monkeypatch, answer, virtual):
    second_node_answers(monkeypatch, answer)
    with pytest.raises(UnsupportedVersion, match=OTHER[:8]):
        system.read_data_directories(DataDirectory(tmp_path), virtual)


def test_later_node_of_another_version_is_reported_and_gets_no_actors(monkeypatch):
    second_node_answers(monkeypatch, (ANOTHER_VERSION, None))
    failed = {}
    assert list(nodes.scan_data_directories(nodes.live_nodes(), "", failed)) == [GOOD]
    assert ANOTHER_VERSION in failed[OTHER]
    assert OTHER not in str(scheduling.actor_placement_options(Wish(), sites=SITES))
    second_node_answers(monkeypatch, (compatibility.RAYLITE_VERSION_STRING, DirectoryContents()))
    nodes.scan_data_directories(nodes.live_nodes(), "", {})
    assert OTHER in str(scheduling.actor_placement_options(Wish(), sites=SITES))
