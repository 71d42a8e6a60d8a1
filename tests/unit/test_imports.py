"""What a process loads. Each case runs in a new interpreter."""

import subprocess
import sys

import pytest

SERVER = "cluster cold follower host hosting local primary registry replica routing scheduler service startup writer"
SERVER_PACKAGES = {f"raylite.actors.{name}" for name in SERVER.split()}
ENGINE = {"apsw", "raylite.actors.scheduler", "raylite.actors.sqlite"}


def modules_after(program):
    command = [sys.executable, "-c", f"{program}\nimport sys; print(*sys.modules)"]
    return set(subprocess.check_output(command, text=True, timeout=100).split())


def test_client_loads_neither_ray_nor_the_server():
    loaded = modules_after(
        "import raylite; raylite.connect, raylite.Database, raylite.drain_node, raylite.held_nodes"
    )
    assert "raylite.router.backends" in loaded
    assert loaded & {"ray", "raylite.actors.features", *SERVER_PACKAGES, *ENGINE} == set()


@pytest.mark.slow
def test_local_system_runs_without_ray():
    program = """
import raylite
with raylite.local():
    for placement in ("dedicated", "shared"):
        db = raylite.connect(placement, create=True, placement=placement, region="local")
        db.exec("CREATE TABLE t (n); INSERT INTO t VALUES (7)")
        assert db.with_session("first-primary").prepare("SELECT n FROM t").first("n") == 7
        assert db.info().name == placement
    raylite.delete_database("shared")
    assert (raylite.list_databases(), raylite.held_nodes()) == (["dedicated"], raylite.NodeReport())
"""
    assert modules_after(program) & {"ray", "raylite.actors.cluster"} == set()


@pytest.mark.slow
def test_local_system_ignores_the_request_for_ray_calls():
    program = """
import os, sys, raylite
sys.modules["ray"] = None  # importing Ray now fails
os.environ["RAYLITE_CALLS"] = "ray"
with raylite.local(placement="dedicated"):
    assert raylite.connect("shop", create=True).prepare("SELECT 7 AS n").first("n") == 7
"""
    assert "raylite.actors.local" in modules_after(program)


@pytest.mark.slow
def test_replica_reader_is_loaded_only_for_a_replica_on_this_node(tmp_path):
    program = f"""
import pathlib
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.router import backends
backends.close_files_of_stopped_replicas()
assert backends.open_local_replica(pathlib.Path({str(tmp_path / "replica-weur")!r}), DEFAULT_CONFIG) is None
"""
    assert modules_after(program) & ENGINE == set()
    (tmp_path / "replica-weur").mkdir()
    assert "raylite.actors.replica.in_process" in modules_after(program)


@pytest.mark.slow
def test_follower_on_ray_loads_no_sql_engine():
    """These are the modules that Ray unpickles in a follower's process."""
    loaded = modules_after(
        "import raylite.actors.follower.follower\n"
        "from raylite.actors.cluster import actor_environment, actor_process, ray_calls"
    )
    assert loaded & {*ENGINE, "raylite.actors.primary", "raylite.actors.replica"} == set()
