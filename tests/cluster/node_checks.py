"""Conditions of a system on several Ray nodes."""

from __future__ import annotations

import secrets
from functools import partial

from tests.support.waiting import until

import raylite
from raylite.actors.cluster import ray_calls
from raylite.protocol.status import SystemOverview
from raylite.runtime.ports.registry import GetOverview, RegistryClient

REGIONS = ("enam", "weur", "apac")


async def tolerates(losses: int) -> bool:
    try:
        overview: SystemOverview = await RegistryClient(ray_calls.call).perform(GetOverview(), seconds=20)
    except raylite.Error:
        return False
    return overview.tolerated_node_losses == losses


async def sessions_read_near() -> None:
    """Each reads what it has just written, and before long from its own region's replica."""
    for region in REGIONS:
        await until(partial(reads_near, region), 45)


async def reads_near(region: str) -> bool:
    session = (await raylite.connect_async("shop", region=region)).with_session()
    key = secrets.randbits(60)
    await session.prepare("INSERT INTO t VALUES (100, ?)").bind(key).run()
    found = await session.prepare("SELECT count(*) AS rows FROM t WHERE n = ?").bind(key).all()
    assert found.results == [{"rows": 1}]
    return (found.meta.served_by_region, found.meta.served_by_primary) == (region, False)
