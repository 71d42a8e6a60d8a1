"""A system with a port range, on a network file system, and in folders that the Finder has opened."""

from __future__ import annotations

import os
import socket
import time
from contextlib import ExitStack
from types import SimpleNamespace

import psutil
import pytest
from tests.support.free_ports import free_range

import raylite
from raylite.client.process import process
from raylite.router.background import background


def listening_ports():
    sockets = psutil.Process().net_connections("tcp")
    return {one.laddr.port for one in sockets if one.status == psutil.CONN_LISTEN}


@pytest.mark.slow
def test_actors_listen_only_in_their_range_also_after_a_restart(tmp_path):
    allowed, earlier = free_range(8), listening_ports()
    setting = {"actor_ports": f"{allowed[0]}-{allowed[-1]}"}
    refused = pytest.raises(raylite.Unreachable, match="needs 8 free ports to start, and found 7")
    with socket.create_server(("127.0.0.1", allowed[3])), refused:
        raylite.local(tmp_path, settings=setting)
    for rows, settings in enumerate((setting, None), 1):
        with raylite.local(tmp_path, settings=settings):
            db = raylite.connect("shop", create=True)
            db.exec("CREATE TABLE IF NOT EXISTS t (x); INSERT INTO t VALUES (1)")
            assert db.prepare("SELECT count(*) AS n FROM t").first("n") == rows
            used = listening_ports() - earlier
            assert len(used) >= 7
            assert used <= set(allowed)


@pytest.mark.slow
@pytest.mark.parametrize("placement", ["dedicated", "shared"])
def test_actor_without_a_port_says_so_and_resumes_when_one_is_free(tmp_path, placement):
    allowed = free_range(8)
    text = f"{allowed[0]}-{allowed[-1]}"
    with raylite.local(tmp_path, settings={"actor_ports": text}, placement=placement):
        with ExitStack() as others:
            for port in set(allowed) - listening_ports():
                others.enter_context(socket.create_server(("127.0.0.1", port)))
            db = raylite.connect("shop", create=True)
            problem = f"no port is free in actor_ports={text}"
            deadline = time.monotonic() + 60
            while True:  # the first attempts can time out before the actor has started
                with pytest.raises(raylite.Unreachable) as raised:
                    db.exec("CREATE TABLE t (x)", timeout=0.3)
                if problem in str(raised.value):
                    break
                assert time.monotonic() < deadline, raised.value
            actor = process.in_process_backend.local_system.process_names[0]
            assert problem in str(background.run(process.peers.call(actor, "status")).problems)
        db.exec("CREATE TABLE t (x)")


def test_network_file_system_causes_a_warning_and_a_log_line(tmp_path, monkeypatch, caplog):
    mount = SimpleNamespace(mountpoint=os.path.realpath(tmp_path), fstype="nfs", opts="rw")
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: [mount])
    with pytest.warns(RuntimeWarning, match=r"network file system \(nfs\)"), raylite.local(tmp_path):
        assert "network file system (nfs)" in caplog.text


@pytest.mark.slow
def test_finder_files_are_ignored(tmp_path):
    with raylite.local(tmp_path):
        db = raylite.connect("shop", create=True)
        db.exec("CREATE TABLE t (x); INSERT INTO t VALUES (1)")
        bookmark = db.span().newest
    for folder, _, _ in os.walk(tmp_path):
        with open(os.path.join(folder, ".DS_Store"), "wb") as file:
            file.write(b"\0\0\0\1Bud1")
    with raylite.local(tmp_path):
        db = raylite.connect("shop")
        db.exec("INSERT INTO t VALUES (2)")
        assert db.at(bookmark).prepare("SELECT count(*) AS n FROM t").first("n") == 1
        assert not db.verify().problems
