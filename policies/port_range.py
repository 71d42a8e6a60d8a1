"""The value of the setting `actor_ports`."""

from __future__ import annotations

import re
from typing import Final

from raylite.policies.errors import ParameterError

ANY_PORT: Final = "any"
PORTS_TO_START: Final = 8
"""The minimum size of a port range: enough for five followers, the registry, a primary and a replica on one node."""
_VALID: Final = range(1024, 65_536)
_RANGE: Final = re.compile(r"([0-9]{1,5})-([0-9]{1,5})")


def parse_port_range(value: object) -> range | None:
    """Return the ports of `FIRST-LAST`, or None for `any`. Raise `ParameterError` for every other value."""
    if value == ANY_PORT:
        return None
    if isinstance(value, str) and (match := _RANGE.fullmatch(value)):
        first, last = int(match[1]), int(match[2])
        if first in _VALID and last in _VALID and last - first + 1 >= PORTS_TO_START:
            return range(first, last + 1)
    raise ParameterError(
        f"{value!r} is not a valid value for actor_ports",
        f"Use `{ANY_PORT}`, or a range of at least {PORTS_TO_START} ports from {_VALID[0]} to {_VALID[-1]}, "
        "such as 9000-9099.",
    )
