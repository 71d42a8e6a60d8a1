"""Requests to Ray's head node while it is down."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace
from unittest import mock

import pytest
from tests.support.virtual_loop import now, run

from raylite.actors.cluster import handle_cache, head, ray_calls
from raylite.actors.cluster.actor_environment import make_ray_peer_client
from raylite.actors.registry.supervision import registry_failure
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable


@pytest.fixture
def outage(monkeypatch):
    """A watch whose probe waits until `returned` is set, on a clock that the test moves."""
    state = SimpleNamespace(now=0.0, probes=[], returned=threading.Event(), probed=threading.Event())

    def probe():
        state.probes.append(threading.current_thread())
        state.probed.set()
        state.returned.wait()

    monkeypatch.setattr(head, "head_monitor", head.HeadNodeMonitor(probe, lambda: state.now))
    yield state
    state.returned.set()


def test_requests_fail_at_once_while_the_head_is_down(outage, monkeypatch):
    monkeypatch.setattr(limits, "RAY_HEAD_SLOW_THRESHOLD_SECONDS", 0.0)

    async def main():
        blocked = [asyncio.create_task(head.run_head_request(outage.returned.wait)) for _ in range(3)]
        await asyncio.to_thread(outage.probed.wait, 60)
        head.head_monitor.start_probe()
        outage.now += limits.RAY_HEAD_DOWN_THRESHOLD_SECONDS
        with pytest.raises(Unreachable, match="the head node has not responded for 10 s"):
            await head.run_head_request(pytest.fail, "the request was sent")
        (probe,) = outage.probes
        outage.returned.set()
        await asyncio.gather(*blocked, asyncio.to_thread(probe.join))
        assert await head.run_head_request(int, "7") == 7

    asyncio.run(main())


def test_first_connection_gets_the_endpoint_from_the_routing_actor(outage, monkeypatch):
    async def call(actor, method, *arguments, seconds=0.0):
        return actor, method, *arguments

    monkeypatch.setattr(handle_cache, "actor_handle_cache", {"routing": object(), "primary:known": object()})
    assert asyncio.run(make_ray_peer_client(call).endpoint("primary:shop")) == ("primary:shop", "endpoint")
    head.head_monitor.start_probe()
    outage.now += limits.RAY_HEAD_SLOW_THRESHOLD_SECONDS
    assert asyncio.run(make_ray_peer_client(call).endpoint("primary:shop")) == (
        "routing",
        "look_up_actor_endpoint",
        "primary:shop",
    )
    assert asyncio.run(make_ray_peer_client(call).endpoint("primary:known")) == ("primary:known", "endpoint")


def test_registry_that_responds_late_is_checked_less_often(monkeypatch):
    class Registry:
        def __init__(self):
            self.status, self.checks = self, 0

        async def remote(self, protocol):
            self.checks += 1
            await asyncio.sleep(0.5)

    async def at_once(*_):
        return mock.Mock(sites=())

    async def detect(_detector, responds, *_):
        await responds()

    monkeypatch.setattr(ray_calls, "run_head_request", at_once)
    monkeypatch.setattr(ray_calls, "run_in_daemon_thread", at_once)
    monkeypatch.setattr(ray_calls, "boottime", now)
    monkeypatch.setattr(ray_calls, "launch", mock.Mock())
    monkeypatch.setattr(registry_failure, "detect_registry_failure", detect)
    registry = Registry()
    run(ray_calls._await_registry_reply(registry, asyncio.sleep(30)))
    assert 5 <= registry.checks <= 9


def test_late_reply_of_the_registry_does_not_wait_for_the_head(monkeypatch):
    async def main():
        reply = asyncio.get_running_loop().create_future()

        async def check_that_needs_the_head(_):
            reply.set_result("the reply")
            await asyncio.Event().wait()

        monkeypatch.setattr(ray_calls, "_try_replace_hung_registry", check_that_needs_the_head)
        assert await asyncio.wait_for(ray_calls._await_registry_reply(None, reply), 30) == "the reply"

    monkeypatch.setattr(limits, "REGISTRY_RESPONSE_WAIT_SECONDS", 0.0)
    asyncio.run(main())
