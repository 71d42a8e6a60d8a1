"""Listening sockets within the range of the setting `actor_ports`."""

from __future__ import annotations

import errno
import socket
from contextlib import ExitStack

from raylite.protocol.errors import Unreachable
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import describe_exception

_NO_FREE_PORT_ADVICE = (
    "Free some of these ports, or restart raylite with another range: `--set actor_ports=FIRST-LAST`."
)


def listen(host: str, ports: range) -> socket.socket:
    """Return a socket that listens on a free port of the range. Raise `Unreachable` if there is none.

    The search starts at a random port, so that actors that start together rarely collide. A port whose earlier
    connections are in TIME_WAIT counts as free, so a restart needs no spare ports.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    first = int(machine.current_machine.random() * len(ports))
    for index in range(first, first + len(ports)):
        try:
            # This sets SO_REUSEADDR. Two processes can then bind one port, and only `listen` fails.
            return socket.create_server((host, ports[index % len(ports)]), family=family)
        except OSError as error:
            if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                reason = f"cannot listen in {_describe_port_range(ports)}: {describe_exception(error)}"
                raise Unreachable(f"node {host}", reason) from error
    raise Unreachable(
        f"node {host}", f"no port is free in {_describe_port_range(ports)}", _NO_FREE_PORT_ADVICE
    )


def check_free_ports(host: str, ports: range, count: int) -> None:
    """Raise `Unreachable` unless `count` ports of the range are free."""
    with ExitStack() as taken:
        for free in range(count):
            try:
                taken.enter_context(listen(host, ports))
            except Unreachable as error:
                if error.advice != _NO_FREE_PORT_ADVICE:
                    raise
                reason = f"raylite needs {count} free ports to start, and found {free} in {_describe_port_range(ports)}"
                raise Unreachable(f"node {host}", reason, _NO_FREE_PORT_ADVICE) from None


def _describe_port_range(ports: range) -> str:
    return f"actor_ports={ports[0]}-{ports[-1]}"
