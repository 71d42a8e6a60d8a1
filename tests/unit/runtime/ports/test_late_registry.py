"""A registry that is late, or an actor that is far away, gets no more calls than a prompt and near one."""

import asyncio
from collections import Counter

import pytest
from tests.support.virtual_loop import now, run

from raylite.protocol.errors import Unreachable
from raylite.runtime.ports import peers
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.rpc import ACTOR_NOT_RUNNING_REASON
from raylite.runtime.ports.standby import StandbyNotice

PRIMARY, HOST = "primary:shop", "host:enam:0"


@pytest.fixture(autouse=True)
def virtual_clock(monkeypatch):
    monkeypatch.setattr(peers, "boottime", now)


class Cluster:
    """Actors that respond after the given number of seconds. No other actor exists."""

    def __init__(self, delays):
        self.delays, self.calls = delays, Counter()
        self.peers = PeerActorClient(self.call)

    async def call(self, actor, method, *arguments, seconds):
        if actor != "standby":
            self.calls[actor] += 1
        if actor not in self.delays:
            raise Unreachable(actor, ACTOR_NOT_RUNNING_REASON)
        delay = self.delays[actor]
        await asyncio.sleep(min(delay, seconds))
        if delay > seconds:
            raise Unreachable(actor, "no response")
        return [HOST] if method == "perform" else actor

    async def dial(self):
        return await self.peers.endpoint(await self.peers.locate_actor_process(PRIMARY, refresh=False))


def test_unknown_location_fails_the_dial_and_a_late_response_serves_the_next():
    async def case():
        cluster = Cluster({"registry": 5.0, HOST: 0.0})
        with pytest.raises(Unreachable, match="where the actor runs"):
            await cluster.dial()
        await asyncio.sleep(4)
        assert await cluster.dial() == HOST
        assert cluster.calls == {"registry": 1, HOST: 1}

    run(case())


def test_dedicated_primary_is_found_without_the_registry():
    async def case():
        cluster = Cluster({"registry": 60.0, PRIMARY: 0.0})
        assert await cluster.peers.endpoint(PRIMARY) == PRIMARY
        assert not cluster.calls["registry"]
        cluster.peers.standby.notice = StandbyNotice(endpoints={PRIMARY: "stale"})
        assert await cluster.dial() == PRIMARY
        await asyncio.sleep(10)  # for the request that outlasts the dial

    run(case())


def test_one_lookup_of_an_endpoint_asks_a_late_registry_once():
    async def case():
        cluster = Cluster({"registry": 1.5, HOST: 0.0})
        assert await cluster.peers.endpoint(PRIMARY) == HOST
        assert cluster.calls["registry"] == 1
        await cluster.peers.endpoint("registry")
        assert cluster.calls["registry"] == 2

    run(case())


@pytest.mark.parametrize(("round_trip", "calls_while_silent"), [(0.001, 10), (0.2, 4)])
def test_hedging_follows_the_measured_round_trip(round_trip, calls_while_silent):
    async def case():
        cluster = Cluster({HOST: round_trip})
        for count in (1, 2):
            await cluster.peers.endpoint(HOST)
            assert cluster.calls[HOST] == count
        cluster.delays[HOST] = 0.95
        for _ in range(2):  # a response that has waited for a start is no round trip
            cluster.calls.clear()
            await cluster.peers.endpoint(HOST)
            assert cluster.calls[HOST] == calls_while_silent
        await asyncio.sleep(1)  # for the cancelled calls

    run(case())
