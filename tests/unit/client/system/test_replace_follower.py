"""`replace-follower` and `rebalance` send one request to the registry, and wait for it."""

from __future__ import annotations

from itertools import count
from unittest import mock

import pytest

from raylite.client.system import followers
from raylite.protocol.errors import InvalidName, Unreachable
from raylite.protocol.status import FollowerRepairProgress
from raylite.runtime.ports.registry import ExpandFollowers, RepairFollowers

FINISHED = FollowerRepairProgress(2, 2, {"_registry": "follower:5", "shop": "follower:5"})


@pytest.fixture
def registry(monkeypatch):
    registry, runtime = mock.AsyncMock(), mock.Mock()
    runtime.settings.config.query_seconds = 30.0
    runtime.actor_client.registry = registry
    monkeypatch.setattr(followers, "joined_runtime", mock.AsyncMock(return_value=runtime))
    monkeypatch.setattr(followers, "process", mock.Mock(peers=runtime.actor_client))
    return registry


@pytest.mark.slow
def test_request_is_repeated_until_it_ends_even_if_the_registry_restarts(registry):
    away, steps = Unreachable("registry", "it restarts"), []
    registry.perform.side_effect = [FollowerRepairProgress(1, 2), away, FINISHED]
    found = followers.replace_follower("follower:0", "follower:5", lambda *step: steps.append(step))
    assert (found, steps) == (FINISHED.new_followers, [(1, 2), (2, 2)])
    (request,) = {call.args[0] for call in registry.perform.call_args_list}
    assert (request.follower, request.other) == ("follower:0", "follower:5")


def test_failure_of_a_database_is_raised(registry):
    registry.perform.return_value = FollowerRepairProgress(0, 0, {}, Unreachable("shop", "no spare"))
    with pytest.raises(Unreachable, match="no spare"):
        followers.replace_follower("follower:0")


def test_request_that_does_not_advance_times_out(registry, monkeypatch):
    monkeypatch.setattr(followers, "boottime", count(step=100).__next__)
    registry.perform.return_value = FollowerRepairProgress(1, 2)
    with pytest.raises(Unreachable, match="may still complete"):
        followers.replace_follower("follower:0")


def test_rebalance_takes_nodes_first(registry):
    registry.perform.return_value = FINISHED
    assert followers.rebalance_followers_over_nodes() == FINISHED.new_followers
    assert [type(call.args[0]) for call in registry.mock_calls] == [ExpandFollowers, RepairFollowers]


def test_malformed_name_is_refused_without_a_request(registry):
    for name, other in (("primary:a", ""), ("follower:x", ""), ("follower:0", "registry"), ("", "")):
        with pytest.raises(InvalidName, match="follower:0, follower:1 and so on"):
            followers.replace_follower(name, other)
    assert registry.mock_calls == []
