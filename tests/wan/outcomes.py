"""Checks what the clients in each region report."""

from __future__ import annotations

import subprocess
from typing import Any

from tests.support.ray_processes import printed_object
from tests.wan.nodes import Nodes


def ended(nodes: Nodes, users: dict[str, subprocess.Popen[str]]) -> dict[str, Any]:
    """What they say, which must be in the database, and in order."""
    said: dict[str, Any] = {
        one: printed_object(user.communicate(timeout=120)[0]) for one, user in users.items()
    }
    rows = nodes.raylite("execute", "shop", "--command", "SELECT region, n FROM t")[0]["results"]
    for region, one in said.items():
        held = [row["n"] for row in rows if row["region"] == region]
        assert one["backwards"] == 0
        assert set(one["acknowledged"]) <= set(held)
        assert len(set(held)) == len(held), "nothing is applied twice"
    return said
