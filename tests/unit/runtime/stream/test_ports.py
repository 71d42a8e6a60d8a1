"""Servers that listen within the range of `actor_ports`."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress

import pytest
from tests.support.free_ports import free_range
from tests.support.waiting import until
from tests.unit.stream_world import DIALLER, LISTENER, LOOPS, run_on

from raylite.cli.lifecycle.settings import parse_setting_overrides
from raylite.protocol.config import check_setting
from raylite.protocol.errors import ParameterError, Unreachable
from raylite.protocol.port_range import parse_port_range
from raylite.runtime.stream import ports
from raylite.runtime.stream.server import Server, connect

HOST = "127.0.0.1"


def ignore(*_):
    return None


def test_range_is_inclusive():
    assert parse_port_range("any") is None
    assert parse_port_range("1024-65535") == range(1024, 65536)
    assert parse_setting_overrides(["actor_ports=9000-9007"]) == {"actor_ports": "9000-9007"}


@pytest.mark.parametrize(
    "value",
    ["", "9000", 9000, None, "9099-9000", "9000-9006", "1023-2000", "65000-65536", "9000-9099\n", "a-b"],
)
def test_invalid_range_is_rejected(value):
    with pytest.raises(ParameterError, match=r"actor_ports.* at least 8 ports from 1024 to 65535"):
        check_setting("actor_ports", value)


def test_every_port_is_used_before_the_range_is_exhausted():
    allowed = free_range(4)
    with ExitStack() as stack:
        ports.check_free_ports(HOST, allowed, 4)
        taken = [stack.enter_context(ports.listen(HOST, allowed)) for _ in allowed]
        assert sorted(one.getsockname()[1] for one in taken) == list(allowed)
        with pytest.raises(
            Unreachable, match=f"no port is free in actor_ports={allowed[0]}-{allowed[-1]}.*--set actor_ports"
        ):
            ports.listen(HOST, allowed)
        taken[0].close()
        with pytest.raises(Unreachable, match="needs 4 free ports to start, and found 1"):
            ports.check_free_ports(HOST, allowed, 4)


def test_port_in_time_wait_is_reused():
    allowed = free_range(1)
    with ports.listen(HOST, allowed) as listener, socket.create_connection((HOST, allowed[0])) as client:
        listener.accept()[0].close()  # the side that closes first enters TIME_WAIT
        assert client.recv(1) == b""
    with socket.socket() as plain, pytest.raises(OSError, match="in use"):
        plain.bind((HOST, allowed[0]))
    ports.listen(HOST, allowed).close()


@pytest.mark.parametrize("loop", LOOPS)
def test_server_waits_for_a_free_port(loop):
    allowed = free_range(1)

    def is_listening(server):
        with suppress(Unreachable):
            return server.endpoint.port == allowed[0]
        return False

    async def body():
        first, second, third = [await Server.start(LISTENER, ignore, HOST, ports=allowed) for _ in range(3)]
        assert is_listening(first)
        with pytest.raises(Unreachable, match="no port is free"):
            _ = second.endpoint
        await third.stop()
        await first.stop()
        await until(lambda: is_listening(second))
        connection = await connect(DIALLER, second.endpoint, ignore)
        assert connection.is_open
        connection.close()
        await second.stop()

    run_on(loop, body)
