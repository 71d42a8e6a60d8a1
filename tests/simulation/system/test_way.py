"""Which processes take part in a read."""

from __future__ import annotations

import pytest
from tests.simulation.system.way import measured


@pytest.mark.slow
def test_read_of_a_replica_on_the_same_node_runs_only_in_the_caller() -> None:
    ways = measured()
    assert set(ways["read without a call"]) == {"driver"}
    assert "replica" in ways["read"]
