"""A command fails before it calls `ray.init` if no head responds."""

import socket
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from click.testing import CliRunner

from raylite.actors.cluster import head_probe, nodes, ray_private, system
from raylite.cli.main import main
from raylite.protocol.errors import Unreachable


@pytest.fixture
def head(monkeypatch):
    """A bound socket and its address. It refuses connections until it listens."""
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(nodes, "connect", lambda *_: pytest.fail("Ray would wait for minutes"))
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{bound.getsockname()[1]}"
        monkeypatch.setattr(ray_private, "resolve_address", lambda _: address)
        yield bound, address


@pytest.mark.slow
@pytest.mark.parametrize("command", ["status", "list", "serve"])
@pytest.mark.parametrize("source", ["variable", "auto", "file"])
@pytest.mark.parametrize("is_silent", [False, True])
def test_command_fails_without_a_head(head, tmp_path, monkeypatch, command, source, is_silent):
    bound, address = head
    monkeypatch.setattr(head_probe, "PROBE_SECONDS", 0.05)
    if is_silent:
        bound.listen()
    if source == "file":
        system.write_cluster_file(tmp_path, system.ClusterFile(address, "", ()))
    else:
        monkeypatch.setenv("RAY_ADDRESS", "auto" if source == "auto" else address)
    result = CliRunner().invoke(main, [command, "--data", str(tmp_path)])
    assert result.exit_code == 1
    assert f"{address}: {'no response' if is_silent else 'could not connect'}" in " ".join(
        result.stderr.split()
    )


def test_grpc_server_passes_until_it_stops():
    server = grpc.server(ThreadPoolExecutor(1))
    address = f"127.0.0.01:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    try:
        head_probe.check_head_responds(address)
    finally:
        server.stop(0).wait()
    with pytest.raises(Unreachable, match="could not connect"):
        head_probe.check_head_responds(address)


@pytest.mark.parametrize(
    ("reply", "tls", "passes"), [(b"-ERR\r\n", "0", False), (b"", "0", False), (b"", "1", True)]
)
def test_rejected_greeting_passes_only_with_tls(head, monkeypatch, reply, tls, passes):
    bound, _ = head
    bound.listen()
    monkeypatch.setenv("RAY_USE_TLS", tls)
    with ThreadPoolExecutor(1) as pool:
        check = pool.submit(head_probe.check_head_responds, f"127.0.0.01:{bound.getsockname()[1]}")
        with bound.accept()[0] as connection:
            connection.recv(100)
            connection.sendall(reply)
    assert check.exception() is None if passes else "does not respond as Ray does" in str(check.exception())


@pytest.mark.slow
@pytest.mark.parametrize("command", ["up", "down"])
def test_up_and_down_fail_without_a_head(head, tmp_path, monkeypatch, command):
    address = head[1].replace("127.0.0.1", "127.0.0.01")
    monkeypatch.setenv("RAY_ADDRESS", address)
    result = CliRunner().invoke(main, [command, "--data", str(tmp_path)])
    assert result.exit_code == 1
    assert f"head node at {address}: could not connect" in " ".join(result.stderr.split())
