"""The registry reports why it has replaced an actor."""

from __future__ import annotations

import json

import pytest
from tests.unit.actors.registry.test_supervision import World

from raylite.actors.registry.supervision import restarts
from raylite.protocol.restarts import RestartCause


@pytest.mark.parametrize(
    ("node_answers", "cause"), [(True, RestartCause.HUNG), (False, RestartCause.NODE_LOST)]
)
def test_replacement_reaches_the_log_and_the_history(node_answers, cause, caplog, monkeypatch):
    history, world = [], World()
    monkeypatch.setattr(restarts, "actor_restart_listeners", [history.append])
    world.cluster.silent_followers = set() if node_answers else {"follower:1"}
    world.miss(3)
    assert [(one.actor, one.cause) for one in history] == [("primary:shop", cause)]
    assert [json.loads(line) for line in caplog.messages] == [
        {"event": "restart", "text": f"primary:shop: {cause}", "role": "primary", "database": "shop"}
    ]
