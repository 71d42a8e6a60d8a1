"""raylite in a program or on a machine that uses Ray itself. `tests/cluster/test_ray_programs.py` has real nodes."""

import socket
from unittest.mock import Mock

import pytest
import ray

import raylite
from raylite.actors.cluster import driver, local_clusters, ray_private, worker_warnings


@pytest.fixture
def connected(monkeypatch):
    monkeypatch.setattr(ray, "init", Mock())
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "get_runtime_context", Mock())
    return ray.init


def test_only_the_first_later_init_is_accepted(connected):
    accepted = Mock()
    with driver.accept_later_init(lambda _: True, accepted):
        assert ray.init("auto", logging_level="error", num_cpus=None) is connected.return_value
        assert ray.init is connected
    assert connected.call_args.kwargs["ignore_reinit_error"]
    accepted.assert_called_once()


@pytest.mark.parametrize("options", [{"num_cpus": 0}, {"namespace": "mine"}, {"address": "another:6379"}])
def test_later_init_never_ignores_an_option(connected, options):
    with (
        driver.accept_later_init(lambda address: address is None, Mock()),
        pytest.raises(RuntimeError, match=r"Call ray\.init\(\) before raylite"),
    ):
        ray.init(**options)
    assert ray.init is connected


def test_init_after_ray_shutdown_is_unchanged(connected, monkeypatch):
    with driver.accept_later_init(Mock(), Mock()):
        monkeypatch.setattr(ray, "is_initialized", lambda: False)
        ray.init("local", num_cpus=1)
    connected.assert_called_once_with("local", num_cpus=1)


MANY = (
    "WARNING: {} PYTHON worker processes have been started on node: {} with address: 127.0.0.1, "
    "which is 4x the maximum expected startup concurrency (2)."
)
DIED = "A worker died or was killed while executing a task. Node ID: aa Worker port: 1 Worker PID: {} Worker exit"


@pytest.mark.parametrize(
    ("warning", "is_hidden"),
    [
        (MANY.format(12, "aa"), True),
        (MANY.format(30, "aa"), False),
        (MANY.format(8, "bb"), False),
        (DIED.format(1), True),
        (DIED.format(0), False),
        ("The disk is over 95% full", False),
    ],
)
def test_warnings_about_the_programs_workers_still_appear(monkeypatch, warning, is_hidden):
    actors = [
        {"Name": name, "IsDetached": True, "Pid": pid, "Address": {"NodeID": "aa"}}
        for pid, name in enumerate(["mine", "registry", "primary:shop", "follower:0"])
    ]
    monkeypatch.setattr(
        ray_private, "actor_records", lambda actor_state_name="ALIVE": actors * (actor_state_name == "ALIVE")
    )
    monkeypatch.setattr(worker_warnings, "_has_started_system", True)
    assert worker_warnings.is_about_raylite(warning) == is_hidden


def test_default_cluster_is_replaced_only_after_it_has_stopped(tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    file = tmp_path / "ray/ray_current_cluster"
    with socket.create_server(("127.0.0.1", 0)) as head:
        theirs = f"127.0.0.1:{head.getsockname()[1]}"
        local_clusters.make_default(theirs)
        local_clusters.make_default("ours")
        local_clusters.withdraw_default("ours")
        assert local_clusters.default_address() == theirs
    local_clusters.make_default("ours")
    assert file.read_text() == "ours"
    local_clusters.withdraw_default("ours")
    assert not file.exists()


@pytest.mark.parametrize("content", [b"", b"\xff\xfe", b"auto", b":", b"x" * 100_000], ids=len)
def test_damaged_address_file_names_no_cluster(tmp_path, monkeypatch, content):
    monkeypatch.setattr(ray_private, "default_address_file", lambda: tmp_path / "file")
    (tmp_path / "file").write_bytes(content)
    assert local_clusters.default_address() == ""


@pytest.mark.parametrize("size", [0, 1000, -1, "2GB", float("nan")])
def test_invalid_object_store_size_starts_nothing(size):
    with pytest.raises(raylite.ParameterError, match="object store"):
        raylite.init(object_store_memory=size)
