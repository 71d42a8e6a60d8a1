"""Bounds that must fit each other."""

from __future__ import annotations

import ast
from pathlib import Path

from raylite.policies.placement.followers import tolerated_failure_domain_losses
from raylite.protocol import limits
from raylite.protocol.system import FollowerLocation


def test_every_bound_has_a_name_of_its_own() -> None:
    tree = ast.parse(Path(limits.__file__).read_text())
    targets = [one for node in tree.body if isinstance(node, ast.Assign) for one in node.targets]
    names = [one.id for one in targets if isinstance(one, ast.Name)]
    assert len(names) > 50
    assert len(set(names)) == len(names)


def test_a_follower_notices_silence_only_after_several_heartbeats() -> None:
    assert limits.PEER_UNRESPONSIVE_SECONDS > 3 * limits.LEADER_HEARTBEAT_INTERVAL_SECONDS


def test_a_frame_holds_the_largest_value_statement_and_result() -> None:
    assert limits.MAX_FRAME_BYTES > limits.MAX_RESULT_BYTES_SETTING + limits.SQL_BYTES
    assert limits.MAX_FRAME_BYTES > limits.VALUE_BYTES


def test_five_followers_survive_two() -> None:
    assert (
        tolerated_failure_domain_losses(
            [FollowerLocation(str(n), str(n), "enam") for n in range(limits.FOLLOWERS)]
        )
        == 2
    )
