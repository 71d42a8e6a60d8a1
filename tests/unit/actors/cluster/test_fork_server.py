"""What the fork server may import, and when its client runs Ray's own command instead."""

import os
import socket
import subprocess
import sys

import pytest

from raylite.actors.cluster import fork_client, ray_private

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the fork server")

PRELOAD = """
import os, random, ray

def refuse(size):
    raise AssertionError("a preloaded module draws a random value, which all workers would share")

urandom, os.urandom, random._urandom = os.urandom, refuse, refuse
from raylite.actors.cluster import fork_server, ray_private
fork_server.preload()
ray_private.load_worker_entry_point()
os.urandom = random._urandom = urandom
assert len(os.listdir("/proc/self/task")) == 1
"""


@pytest.mark.slow
@pytest.mark.skipif(not ray_private.has_worker_entry_point(), reason="the fork server needs Ray 2.61")
def test_preloaded_modules_draw_no_secret_and_start_no_thread():
    subprocess.run([sys.executable, "-P", "-c", PRELOAD], check=True, timeout=100)


def test_client_runs_the_wrapped_command_without_a_server(tmp_path):
    wrapped = ["/bin/echo", "setup_worker.py", "default_worker.py"]
    command = [sys.executable, "-S", "-P", fork_client.__file__, "worker", tmp_path / "absent", *wrapped]
    assert subprocess.check_output(command, text=True, timeout=100).split() == wrapped[1:]


@pytest.mark.parametrize("option", ['--serialized-runtime-env-context={"a":1}', "--worker-type=SPILL_WORKER"])
def test_special_workers_are_not_forked(option):
    command = ["python", "setup_worker.py", "default_worker.py", "--port=1", "--language=PYTHON"]
    assert fork_client.plain_worker_arguments(command) == ["default_worker.py", "--port=1"]
    assert fork_client.plain_worker_arguments([*command, option]) is None


def test_client_sends_nothing_to_the_socket_of_another_user(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.create_server("fork", family=socket.AF_UNIX) as listener:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
        assert not fork_client.request_worker("fork", [])
        with listener.accept()[0] as connection:
            assert connection.recv(1) == b""
