"""Finds free ports on loopback."""

import random
import socket


def free_range(count):
    """Return free loopback ports, below those that the system assigns to outgoing connections."""
    for _ in range(100):
        first = random.SystemRandom().randrange(20_000, 32_000)
        try:
            for port in range(first, first + count):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue
        return range(first, first + count)
    raise AssertionError(f"there are no {count} consecutive free ports")


def free_port() -> int:
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return int(found.getsockname()[1])
