"""Everything is killed at once, or Ray alone while its actors linger; the next start has all that was acknowledged.

With everything all files go, too, but cold storage and the disks of three followers.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tests.support.data_directories import cluster_of, family, keep, raylite

from raylite.cli.lifecycle.cluster import wait_for_processes_to_exit

ROWS = 40
RECORDS = ("system.json", "registry.json", "followers.json", "cluster.json")
"""What every node has a copy of, beside the disk of its follower, and what tells this test how to end a cluster."""
DISKS = ("followers/0", "followers/2", "followers/4")
RAY_PROCESSES = ("gcs_server", "raylet", "ray_node")


def kill(pids: list[int]) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    assert wait_for_processes_to_exit(pids, 20), "killed processes are still there"


def users_of(temporary: Path) -> list[int]:
    """Processes whose command line names that folder."""
    found: list[int] = []
    for one in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if os.fsencode(temporary) in one.read_bytes():
                found.append(int(one.parent.name))
    return found


def is_ray_itself(pid: int) -> bool:
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes().decode()
    except (FileNotFoundError, ProcessLookupError):  # the process has ended since it was listed
        return False
    return any(name in command.split("\0")[0] or name in command for name in RAY_PROCESSES)


def everything(pids: list[int]) -> list[int]:
    return pids


def ray_alone(pids: list[int]) -> list[int]:
    return [pid for pid in pids if is_ray_itself(pid)]


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    raylite(tmp_path, "up")
    yield tmp_path
    temporary = Path(cluster_of(tmp_path).temp_dir)
    assert temporary.is_dir()
    raylite(tmp_path, "down")
    assert not temporary.exists()


@pytest.mark.timeout(240)
@pytest.mark.parametrize("victims", [everything, ray_alone])
def test_the_next_start_has_all_that_was_acknowledged(
    directory: Path, victims: Callable[[list[int]], list[int]]
) -> None:
    script = "CREATE TABLE t (n INTEGER);" + "".join(f"INSERT INTO t VALUES ({n});" for n in range(ROWS))
    raylite(directory, "execute", "shop", "--command", script)
    before = Path(cluster_of(directory).temp_dir)
    chosen = victims(family(directory))
    assert chosen
    kill(chosen)
    if victims is everything:
        while late := users_of(before):  # started while the others were killed
            kill(late)
        keep(directory, "cold", *RECORDS, *DISKS)
    raylite(directory, "up")
    assert victims is ray_alone or not before.exists(), "nobody has used it any more"
    for region in ("enam", "weur"):
        sql = "SELECT count(*) AS rows, sum(n) AS total FROM t"
        found = raylite(
            directory, "execute", "shop", "--command", sql, "--session", "first-unconstrained", "--region", region,
        )  # fmt: skip
        assert isinstance(found, list)
        assert found[0]["results"] == [{"rows": ROWS, "total": ROWS * (ROWS - 1) // 2}]


CUT = """
from raylite.actors.cluster import system
from raylite.cli.main import main

def interrupted(*_):
    raise KeyboardInterrupt

system._bootstrap_registry_log = interrupted
main()
"""


@pytest.mark.timeout(240)
def test_a_first_start_that_is_cut_before_the_catalogue_has_a_log_is_finished_by_the_next(
    tmp_path: Path,
) -> None:
    command = [sys.executable, "-c", CUT, "up", "--data", str(tmp_path)]
    cut = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert cut.returncode != 0
    assert (tmp_path / "registry.json").exists(), "the members are written, and no follower knows them"
    raylite(tmp_path, "up")
    try:
        raylite(tmp_path, "execute", "shop", "--command", "CREATE TABLE t (n INTEGER)")
    finally:
        raylite(tmp_path, "down")


ELSEWHERE = """
import contextlib, sys
import ray, raylite
from raylite.actors.cluster import ray_node, system

def interrupted(*_):
    raise KeyboardInterrupt

with ray_node.make_ray_accept_node_ip(ray_node.LOOPBACK_IP), ray_node.patch_ray_process_commands():
    ray.init(address="local", num_cpus=4, log_to_driver=False, include_dashboard=False)
found, system._bootstrap_registry_log = system._bootstrap_registry_log, interrupted
with contextlib.suppress(KeyboardInterrupt):
    raylite.init(data_dir=f"{sys.argv[1]}/wrong")
system._bootstrap_registry_log = found
raylite.init(data_dir=f"{sys.argv[1]}/meant")
print(raylite.connect("shop", create=True))
raylite.shutdown()
"""


@pytest.mark.timeout(240)
def test_a_start_that_is_cut_leaves_nothing_for_that_of_another_directory(tmp_path: Path) -> None:
    """The second system took the first one's followers, which knew another key, and never opened."""
    command = [sys.executable, "-c", ELSEWHERE, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)
    assert "<database shop from local>" in done.stdout, done.stderr[-3000:]


@pytest.mark.timeout(400)
def test_a_copy_of_a_system_and_the_original_go_on_without_each_other(tmp_path: Path) -> None:
    original, copy = tmp_path / "original", tmp_path / "copy"

    def goes_on(directory: Path, name: str, expected: list[str]) -> None:
        """Starts it, writes its own name into it, and has it proven by cold storage alone."""
        raylite(directory, "up")
        try:
            sql = f"CREATE TABLE IF NOT EXISTS t (name TEXT); INSERT INTO t VALUES ('{name}'); SELECT name FROM t"
            found = raylite(directory, "execute", "shop", "--command", sql)
            assert isinstance(found, list)
            assert found[-1]["results"] == [{"name": one} for one in expected]
            raylite(directory, "verify", "shop")  # which waits for what was written just now
        finally:
            raylite(directory, "down")

    goes_on(original, "before", ["before"])
    shutil.copytree(original, copy)
    goes_on(copy, "copy", ["before", "copy"])
    goes_on(original, "original", ["before", "original"])
    goes_on(copy, "again", ["before", "copy", "again"])
