"""The registry reports why it has replaced an actor."""

from __future__ import annotations

import json

import pytest
from tests.unit.actors.registry.supervised import LOST, PRIMARY, in_world

from raylite.actors.registry.supervision import restarts
from raylite.protocol.restarts import RestartCause


@pytest.mark.parametrize(
    ("node_answers", "cause"), [(True, RestartCause.HUNG), (False, RestartCause.NODE_LOST)]
)
def test_replacement_reaches_the_log_and_the_history(node_answers, cause, caplog, monkeypatch):
    history = []
    monkeypatch.setattr(restarts, "actor_restart_listeners", [history.append])

    async def case(world):
        world.cluster.unresponsive.add(PRIMARY)
        if not node_answers:
            world.cluster.silent_followers = {"follower:1"}
            world.judge_node("1", LOST)
        await world.done_within(20)

    in_world(case)
    assert [(one.actor, one.cause) for one in history] == [("primary:shop", cause)]
    assert [json.loads(line) for line in caplog.messages] == [
        {"event": "restart", "text": f"primary:shop: {cause}", "role": "primary", "database": "shop"}
    ]
