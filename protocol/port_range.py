"""Parses the setting `actor_ports`, the range of TCP ports on which actors listen."""

from __future__ import annotations

import re
from typing import Final

from raylite.protocol.errors import ParameterError

ANY_PORT: Final = "any"
MIN_PORTS_IN_RANGE: Final = 8
"""The minimum size of a port range: enough for five followers, the registry, a primary and a replica on one node."""
_VALID_PORTS: Final = range(1024, 65_536)
_PORT_RANGE_PATTERN: Final = re.compile(r"([0-9]{1,5})-([0-9]{1,5})")


def parse_port_range(value: object) -> range | None:
    """Parse an inclusive port range such as "9000-9099". Return None for "any", which allows every port.

    Raises `ParameterError` unless the range has at least `MIN_PORTS_IN_RANGE` ports from 1024 to 65535.
    """
    if value == ANY_PORT:
        return None
    if isinstance(value, str) and (match := _PORT_RANGE_PATTERN.fullmatch(value)):
        first = int(match[1])
        last = int(match[2])
        if first in _VALID_PORTS and last in _VALID_PORTS and last - first + 1 >= MIN_PORTS_IN_RANGE:
            return range(first, last + 1)
    raise ParameterError(
        f"{value!r} is not a valid value for actor_ports",
        f"Use `{ANY_PORT}`, or a range of at least {MIN_PORTS_IN_RANGE} ports "
        f"from {_VALID_PORTS[0]} to {_VALID_PORTS[-1]}, "
        "such as 9000-9099.",
    )
