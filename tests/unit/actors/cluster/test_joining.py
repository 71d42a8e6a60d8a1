"""Programs that come to a system, and leave it, without Ray."""

from __future__ import annotations

import errno
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import raylite
from raylite.actors.cluster import nodes, system
from raylite.actors.cluster.local_clusters import is_listening
from raylite.actors.cluster.system import ClusterFile
from raylite.actors.follower.journal import Journal
from raylite.actors.follower.ownership import JournalOwner
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents
from raylite.cli.lifecycle import cluster
from raylite.client import lifecycle
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed, Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.system import Node

MEMBERS = Members(tuple(Member(f"follower:{number}", "i") for number in range(5)))


def test_whoever_listens_is_found() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        port = listener.getsockname()[1]
        assert is_listening(f"127.0.0.1:{port}")
    assert not is_listening(f"127.0.0.1:{port}")


@pytest.mark.parametrize("address", ["auto", "local", "", ":", "127.0.0.1", "127.0.0.1:", "127.0.0.1:port"])
def test_nobody_listens_at_what_is_no_host_and_port(address: str) -> None:
    assert not is_listening(address)


def test_who_could_not_own_a_data_directory_leaves_it_to_its_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its `shutdown` removed the file by which others find the system."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    owner = DataDirectory(tmp_path)
    owner.lock()
    with pytest.raises(Unreachable, match="another process has locked this data directory"):
        raylite.init(data_dir=tmp_path)
    recorded = system.ClusterFile("127.0.0.1:1", "", ())
    system.write_cluster_file(tmp_path, recorded)
    raylite.shutdown()
    assert system.read_cluster_file(tmp_path) == recorded
    owner.unlock()


def test_a_system_that_a_program_runs_in_itself_is_not_ended_from_outside(tmp_path: Path) -> None:
    """It went on, and nobody could join it any more."""
    owner = DataDirectory(tmp_path)
    owner.lock()
    recorded = system.ClusterFile("127.0.0.1:1", "", ())
    system.write_cluster_file(tmp_path, recorded)
    with pytest.raises(Unreachable, match="another process has locked this data directory"):
        cluster.stop_raylite_system(tmp_path)
    assert system.read_cluster_file(tmp_path) == recorded
    owner.unlock()


@pytest.mark.slow
def test_who_starts_a_system_whose_followers_run_elsewhere_takes_nothing_from_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whichever of the two restarted a follower first had its journal from then on."""
    monkeypatch.setattr(limits, "DIRECTORY_LOCK_WAIT_SECONDS", 0.1)
    directory = DataDirectory(tmp_path)
    journal = Journal.open(
        tmp_path / "followers" / "0",
        JournalOwner("follower:0", directory.ensure_installation_identity().system_id),
    )
    with pytest.raises(Unreachable, match="is running raylite in this data directory"):
        raylite.local(tmp_path)
    journal.close()
    directory.wait_until_journals_unlocked()


@pytest.mark.slow
def test_what_was_opened_in_a_system_that_was_left_says_so_at_once(tmp_path: Path) -> None:
    with raylite.local(tmp_path):
        shop = raylite.connect("shop", create=True)
    with pytest.raises(NotAllowed, match="Connect again"):
        shop.prepare("SELECT 1").all()


def test_a_forked_process_is_refused_at_once_and_ends_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylite.client.process.process.pid_that_joined_system", 1)
    monkeypatch.setattr(system, "disconnect_from_ray", pytest.fail)
    with pytest.raises(NotAllowed, match="spawn"):
        raylite.connect("shop")
    raylite.shutdown()


def test_a_directory_that_takes_nothing_still_tells_whose_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each look at the nodes wrote there, so that one full disk kept all followers from coming back."""
    directory = DataDirectory(tmp_path)
    record = directory.ensure_installation_identity()
    directory.store_system_identity_and_followers(record, MEMBERS, 5)

    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    directory.store_system_identity_and_followers(record, MEMBERS, 5)
    with pytest.raises(OSError, match="No space"):
        directory.store_system_identity_and_followers(record, MEMBERS, 6)
    assert not [one for one in tmp_path.iterdir() if one.name.startswith(".")], "nothing is left half written"


@pytest.mark.parametrize(
    ("failures", "said"),
    [
        ({"node-1": "Input/output error"}, "node node-1: Input/output error"),
        ({}, "node node-1: the node did not list its data directory"),
    ],
)
def test_a_disk_that_fails_or_says_nothing_stops_a_first_start_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failures: dict[str, str], said: str
) -> None:
    """A first one might found a second system beside what lies on that disk."""

    def holdings(
        _there: object, _path: object, failed: dict[str, str], **_: object
    ) -> dict[str, DirectoryContents]:
        failed |= failures
        return {"node-0": DirectoryContents()}

    monkeypatch.setattr(nodes, "live_nodes", lambda: [Node("node-0", "enam"), Node("node-1", "weur")])
    monkeypatch.setattr(nodes, "scan_data_directories", holdings)
    directory = DataDirectory(tmp_path)
    with pytest.raises(Unreachable, match=said):
        system.read_data_directories(directory, ())
    directory.store_system_identity_and_followers(directory.ensure_installation_identity(), MEMBERS, 5)
    assert [one.id for one in system.read_data_directories(directory, ())[0]] == ["node-0"]


def test_what_is_left_of_a_start_that_was_killed_is_ended_by_the_next_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its processes held the followers' directories, and nobody knew of them."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    temporary = tmp_path / f"{cluster.RAY_TEMP_DIR_PREFIX}killed"
    temporary.mkdir()
    waits = [sys.executable, "-c", "import sys; print(flush=True); sys.stdin.read()", str(temporary)]
    with (
        subprocess.Popen(waits, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as left,
        socket.socket() as listener,
    ):
        assert left.stdout is not None
        left.stdout.readline()
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        system.write_cluster_file(
            tmp_path, system.ClusterFile(address, "", (left.pid,), str(temporary), starting=True)
        )
        with pytest.raises(Unreachable, match="raylite down"):
            raylite.init(data_dir=tmp_path)
        monkeypatch.setattr(cluster, "start_ray_head_node", _fail)
        with pytest.raises(Unreachable, match="a new one"):
            cluster.start_raylite_system(tmp_path, "", "", 0.0, 0.0, wan=False)
        assert left.wait(10) == -signal.SIGTERM
    assert not temporary.exists()


def _fail(*_: Path) -> ClusterFile:
    raise Unreachable("a new one", "this is a test")


@pytest.fixture
def unreachable_head(tmp_path, monkeypatch):
    """A recorded process and its child, which listen nowhere, as after a change of IP address."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(cluster, "start_ray_head_node", _fail)
    monkeypatch.setattr(system, "connect_or_start_ray", _fail)
    temporary = str(tmp_path / f"{cluster.RAY_TEMP_DIR_PREFIX}head")
    program = "import os, sys; os.fork() or print(os.getpid(), flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", program, temporary]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as head:
        child = int(head.stdout.readline())
        system.write_cluster_file(tmp_path, ClusterFile("nowhere", "", (head.pid,), temporary))
        yield head, child


@pytest.mark.slow
@pytest.mark.parametrize(
    "start",
    [
        lambda path: raylite.init(data_dir=path),
        lambda path: cluster.start_raylite_system(path, "", "", 0.0, 0.0, wan=False),
        lambda path: cluster.start_system_from_cold_storage(path, "", "", "", wan=False),
        lifecycle.join_running_system,
    ],
)
def test_record_of_live_processes_is_kept(tmp_path, unreachable_head, start):
    recorded = system.read_cluster_file(tmp_path)
    with pytest.raises(Unreachable, match="Stop them with `raylite down`"):
        start(tmp_path)
    assert system.read_cluster_file(tmp_path) == recorded
    assert len(recorded.live_processes()) == 2


@pytest.mark.slow
def test_orphans_of_a_killed_head_are_stopped(tmp_path, unreachable_head):
    head, child = unreachable_head
    head.kill()
    head.wait()
    assert cluster.stop_ray_head_node(system.read_cluster_file(tmp_path)) == [child]


@pytest.mark.slow
def test_down_stops_an_unreachable_cluster_and_reports_the_missing_upload(
    tmp_path, unreachable_head, monkeypatch
):
    monkeypatch.setattr(cluster, "PROCESS_STOP_TIMEOUT_SECONDS", 2.0)  # the child ends only by SIGKILL
    recorded = system.read_cluster_file(tmp_path)
    with pytest.raises(
        raylite.Error, match=r"was stopped.*missing from cold storage.*still in the followers"
    ):
        cluster.stop_raylite_system(tmp_path)
    assert not recorded.live_processes()
    assert system.read_cluster_file(tmp_path) is None
