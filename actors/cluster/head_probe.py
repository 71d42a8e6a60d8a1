"""Checks that Ray's head node responds before a command connects, because `ray.init` would wait for minutes."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import Final

from raylite.actors.cluster import ray_private
from raylite.protocol.errors import Unreachable

PROBE_SECONDS: Final = 4.0
"""Time that the head has to accept a connection, and then to greet it."""
_SETTINGS_FRAME_TYPE: Final = b"\x04"
_HTTP2_GREETING: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + _SETTINGS_FRAME_TYPE + bytes(5)
"""What a gRPC client sends first. The server responds with its own settings, and needs no token for that."""
_ADVICE: Final = (
    "Check the address, and that Ray's head node is running. Commands need the head, but databases on other nodes may "
    "still be serving: ask a gateway for /ready, or run `raylite logs` on a node. See docs/operations/head-node.md."
)


def check_head_responds(address: str) -> None:
    """Raise `Unreachable` within seconds unless a head responds at "HOST:PORT", or where Ray finds "auto". Blocks.

    Any other address passes, and so does "auto" if it names no cluster. Ray handles those without waiting.
    """
    if address == "auto":
        with suppress(ConnectionError, ValueError):
            address = ray_private.resolve_address(address)
    host, _, port = address.rpartition(":")
    if not host or "/" in host or not port.isdecimal() or not (problem := _probe(address)):
        return
    # Ray replaces a loopback address with the machine's external one, and the head may listen only there.
    if host not in ("127.0.0.1", "localhost", "[::1]") or _probe(ray_private.resolve_address(address)):
        raise Unreachable(f"Ray's head node at {address}", problem, _ADVICE)


def _probe(address: str) -> str:
    """Return why no head responds at "HOST:PORT", or "". A stopped process still accepts connections."""
    host, _, port = address.rpartition(":")
    uses_tls = os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true")
    if len(port) > 5 or int(port) > 65535:
        return "the port is not valid"
    try:
        with socket.create_connection((host.strip("[]"), int(port)), PROBE_SECONDS) as connection:
            connection.sendall(_HTTP2_GREETING)
            frame_type = b""
            with suppress(ConnectionResetError), connection.makefile("rb") as reply:
                frame_type = reply.read(4)[3:]
    except TimeoutError:
        return f"no response within {PROBE_SECONDS:g} s"
    except (OSError, UnicodeError) as error:
        return f"could not connect ({getattr(error, 'strerror', None) or error})"
    # With TLS, the head shows that it runs by rejecting the greeting.
    return (
        ""
        if uses_tls or frame_type == _SETTINGS_FRAME_TYPE
        else "the server there does not respond as Ray does"
    )
