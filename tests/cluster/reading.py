"""What sessions read on a real Ray node, however their queries travel."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from itertools import count, islice

import raylite
from raylite.router.background import background

REGIONS = ("enam", "weur", "apac")


def reads_its_own_writes(connect: Callable[[str], Awaitable[raylite.AsyncDatabase]]) -> None:
    """Each region's replica must soon answer most reads, and every read shows all writes. connect: from a region."""

    async def ask() -> None:
        numbers = count()
        for region in REGIONS:
            session = (await connect(region)).with_session()
            async with asyncio.timeout(60):  # one that starts, or hangs for a moment, is passed over
                while await _served_near(session, region, numbers) <= 5:
                    pass

    background.run(ask())


async def _served_near(session: raylite.AsyncSession, region: str, numbers: Iterator[int]) -> int:
    """Writes ten times, and reads each write; how many of the reads this region's replica served."""
    near = 0
    for n in islice(numbers, 10):
        await session.prepare("INSERT INTO t VALUES (1, ?)").bind(n).run()
        found = await session.prepare("SELECT max(n) AS n FROM t WHERE client = 1").all()
        assert found.results == [{"n": n}]
        near += (found.meta.served_by_region, found.meta.served_by_primary) == (region, False)
    return near
