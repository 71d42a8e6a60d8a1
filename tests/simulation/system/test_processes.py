"""A dedicated process and a host answer the same calls about their guests."""

from __future__ import annotations

import asyncio

import pytest
from tests.simulation.system.helpers import insert, until, used
from tests.simulation.system.placement import ask, created

from raylite.protocol.hosting import ActorNotHostedReply
from raylite.runtime.ports.registry import LookUp


@pytest.mark.slow
@pytest.mark.parametrize(
    ("placement", "processes"),
    [
        ("dedicated", {"primary:shop": "Primary", "replica:shop:weur": "Replica"}),
        ("shared", {"host:enam:0": "Host", "host:weur:0": "Host"}),
    ],
)
def test_catalogue_names_a_process_that_answers_for_each_guest(placement, processes):
    async def use(system, driver):
        call = driver.peers.call_top_level_actor
        await insert(await created(driver, "shop", "weur", placement), 1)
        await until(lambda: (replica := system.service("replica:shop:weur")) and replica.position)
        await asyncio.sleep(1)
        placed = (await ask(driver, LookUp("shop"))).processes_by_actor
        assert {one: type(system.service(one)).__name__ for one in placed.values()} == processes
        for actor, process in placed.items():
            status = await call(process, "call_guest", actor, "status")
            assert status.actor == actor
            assert await call(process, "call_guest", "primary:other", "status") == ActorNotHostedReply()
            positions = await call(process, "poll_changed_log_positions", "", 0)
            assert positions.changed_bookmarks_by_actor == {actor: status.bookmark}

    used(use)
