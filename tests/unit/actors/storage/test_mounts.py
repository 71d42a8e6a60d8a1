"""Warnings about data directories on network file systems."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from raylite.actors.cluster import nodes, preflight
from raylite.actors.storage.mounts import network_file_system_type
from raylite.cli.lifecycle import cluster
from raylite.protocol.regions import Regions
from raylite.protocol.system import Node, Settings

MOUNTS = [
    ("none", "/", "ext4", "rw"),
    ("none", "/shared", "autofs", "rw"),
    ("none", "/shared", "nfs4", "rw"),
    ("none", "/shared/scratch", "xfs", "rw"),
    ("none", "/bucket", "fuse.s3fs", "rw"),
    ("mountpoint-s3", "/s3", "fuse", "rw"),
    ("blobfuse2", "/azure", "fuse", "rw"),
    ("sshfs#host:", "/remote", "fuse", "rw"),
    ("encfs", "/encrypted", "fuse", "rw"),
    ("nfs", "/pool", "zfs", "rw"),
    ("none", "/mnt/c", "9p", "rw,aname=drvfs;path=C:\\"),
    ("none", "/sandbox", "9p", "rw"),
]


@pytest.fixture(autouse=True)
def mounts(monkeypatch):
    found = [
        SimpleNamespace(device=device, mountpoint=path, fstype=kind, opts=options)
        for device, path, kind, options in MOUNTS
    ]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: found if all else found[:1])


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/data", ""),
        ("/shared", "nfs4"),
        ("/shared/ada/.raylite", "nfs4"),
        ("/shared2", ""),
        ("/shared/scratch/data", ""),
        ("/bucket/data", "s3fs"),
        ("/s3/data", "mountpoint-s3"),
        ("/azure/data", "blobfuse2"),
        ("/remote/data", "sshfs"),
        ("/encrypted/data", ""),
        ("/pool/data", ""),
        ("/mnt/c/Users", "drvfs"),
        ("/sandbox/data", ""),
    ],
)
def test_innermost_and_latest_mount_decides(path, kind):
    assert network_file_system_type(Path(path)) == kind


def test_symbolic_link_is_followed(tmp_path):
    (tmp_path / "data").symlink_to("/shared/ada")
    assert network_file_system_type(tmp_path / "data") == "nfs4"


@pytest.mark.filterwarnings("default::RuntimeWarning")
def test_up_names_the_affected_nodes(monkeypatch, capsys):
    directories = {"node-a": "/shared/data", "node-b": "/data", "node-c": "/shared/data"}

    def on_nodes(storage, work):
        found = {}
        for node in storage:
            monkeypatch.setenv("RAYLITE_DATA", directories[node.id])
            found[node.id] = work()
        return found

    monkeypatch.setattr(nodes, "run_on_nodes", on_nodes)
    monkeypatch.setattr(preflight.ray.util, "get_node_ip_address", lambda: "127.0.0.1")
    settings = Settings("system", "/data", b"key", Regions(), False, ())
    with cluster.defer_python_warnings():
        preflight.check_node_ports_and_disks([Node(name, "local") for name in directories], settings)
    printed = " ".join(capsys.readouterr().err.split())
    assert printed.count("Warning:") == 1
    assert "/shared/data of nodes node-a, node-c is on a network file system (nfs4)" in printed
