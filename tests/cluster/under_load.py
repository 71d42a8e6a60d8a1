"""Runs a case on real Ray while clients write, and compares the copies."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from tests.support.writers import Writers

import raylite
from raylite.actors.cluster import ray_calls
from raylite.protocol.status import DatabaseFileCheck
from raylite.router.background import background

Case = Callable[[raylite.AsyncDatabase, Writers], Awaitable[None]]


def under_load(database: raylite.Database, case: Case) -> Writers:
    """Runs a case while clients write, then checks what is there and that all copies agree; returns the clients."""

    async def main() -> Writers:
        here = await raylite.connect_async(database.name)
        writers = Writers(here)
        try:
            await writers.acknowledges_after(time.monotonic(), 20)
            await case(here, writers)
            await writers.acknowledges_after(time.monotonic(), 20)
        finally:
            await writers.stop()
        await writers.check()
        await copies_agree(here)
        return writers

    return background.run(main())


async def copies_agree(database: raylite.AsyncDatabase) -> None:
    """Every copy is whole, at one bookmark and of the same pages, within half a minute."""
    async with asyncio.timeout(30):
        while True:
            actors = [one.actor for one in (await database.info()).actors]
            asked = [ray_calls.call(actor, "check", seconds=10) for actor in actors]
            found = await asyncio.gather(*asked, return_exceptions=True)
            copies = [one for one in found if isinstance(one, DatabaseFileCheck) and not one.problems]
            if len(copies) == 4 and len({(one.bookmark, one.digest) for one in copies}) == 1:
                return
            await asyncio.sleep(0.2)
