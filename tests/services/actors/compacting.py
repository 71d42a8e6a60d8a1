"""Cases in which followers drop the entries that cold storage holds."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from tests.support.cold_system import ColdSystem, archiving_of
from tests.support.waiting import until

from raylite.actors.primary.primary import Primary
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.replication import messages as m


def run(directory: Path, case: Callable[[ColdSystem], Awaitable[None]]) -> None:
    async def main() -> None:
        system = ColdSystem(directory)
        system.claim()
        await system.start()
        try:
            await case(system)
        finally:
            await system.stop()

    asyncio.run(main())


async def write(system: ColdSystem, *numbers: int) -> Bookmark:
    answers = [await system.query("primary:shop", "INSERT INTO t VALUES (?)", n) for n in numbers]
    return Bookmark.parse(answers[-1].bookmark)


async def begin(system: ColdSystem) -> tuple[Primary, Bookmark]:
    """A primary whose first entries, 0 to 9, only cold storage holds."""
    primary = system.start_primary()
    await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
    place = await write(system, *range(10))
    await archiving_of(primary).upload_log_through(place)
    await trimmed(system, place)
    return primary, place


async def trimmed(system: ColdSystem, place: Bookmark, *without: int) -> None:
    """Returns once followers, but `without`, do not hold that entry any more."""

    async def so() -> bool:
        found = [await missing(system, index) for index in range(5) if index not in without]
        return all(one.log_base_position.sequence >= place.sequence for one in found)

    await until(so)


async def missing(system: ColdSystem, index: int) -> m.PositionNotFound:
    member = next(one for one in system.members.current if one.follower == f"follower:{index}")
    nothing = Bookmark(0, 1 << 60, b"none", b"not a digest")
    answer = await system.ask_follower(
        index, m.ReadChunksRequest(system.database_id, member.incarnation, nothing, 1)
    )
    assert isinstance(answer, m.PositionNotFound)
    return answer


async def restarted(system: ColdSystem, directory: str) -> Primary:
    await system.end("primary:shop")
    system.forget_connections()
    return system.start_primary(directory)
