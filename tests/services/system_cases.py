"""Runs a case with the services of a system in one process."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Coroutine
from pathlib import Path

import uvloop
from tests.support.local_system import LocalSystem
from tests.support.waiting import until

from raylite.actors.primary.primary import Primary
from raylite.actors.replica.replica import Replica
from raylite.protocol.status import DatabaseFileCheck

PRIMARY = "primary:shop"
Case = Callable[[LocalSystem], Coroutine[object, object, None]]


@contextlib.asynccontextmanager
async def running(directory: Path) -> AsyncGenerator[LocalSystem]:
    system = LocalSystem(directory)
    await system.start()
    system.start_primary()
    await system.query(PRIMARY, "CREATE TABLE t (a INTEGER PRIMARY KEY, b)")
    try:
        yield system
    finally:
        await system.stop()


def run(directory: Path, case: Case) -> None:
    async def main() -> None:
        async with running(directory) as system:
            await case(system)

    uvloop.run(main())


async def copies_agree(*services: Primary | Replica) -> None:
    async def same() -> bool:
        checks = await asyncio.gather(*(one.check() for one in services), return_exceptions=True)
        answers = [one for one in checks if isinstance(one, DatabaseFileCheck)]
        bookmarks = {one.bookmark for one in answers}
        assert not any(one.problems for one in answers)
        assert len({(one.bookmark, one.digest) for one in answers}) == len(bookmarks)
        return len(answers) == len(services) and len(bookmarks) == 1

    await until(same)
