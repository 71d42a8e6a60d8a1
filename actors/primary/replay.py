"""Brings a primary's file to a confirmed entry, from what followers hold, and before that what cold storage holds."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

from raylite.actors import threads
from raylite.actors.cold.boot import advance, advance_to, open_archive
from raylite.actors.core import messages as m
from raylite.actors.storage.directory import Directory
from raylite.actors.storage.generation import Generation, Replay
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt, Unreachable
from raylite.policies.system import Settings

Read = Callable[[Bookmark], Awaitable[m.Pieces | m.Missing]]
Advance = Callable[[Generation, Bookmark | None], Generation]
"""Brings a file to what cold storage holds, or to exactly that entry, see `cold.boot`; blocks."""


def advance_by(settings: Settings, database_id: str, until: Bookmark) -> Advance:
    """By the system's cold storage, if it has one; never beyond `until`."""

    def advanced(generation: Generation, goal: Bookmark | None) -> Generation:
        if not settings.cold:
            return generation
        archive = open_archive(settings.cold, settings.system_id, database_id)
        return advance_to(archive, generation, goal) if goal else advance(archive, generation, until)

    return advanced


async def bring_up(
    read: Read, advance: Advance, directory: Directory, database_id: str, place: Bookmark
) -> Generation:
    """A generation whose file holds everything up to `place`, which is confirmed, and nothing more.

    What the directory has is used if its record stands in the log by digest and nothing else is in doubt; else the
    file is made anew, from the log's beginning or cold storage. Raises what `read` and `advance` raise.
    """
    generation = await threads.run(Generation.begin, directory, database_id)
    try:
        return await _reach(read, advance, generation, place)
    except Corrupt as error:
        fresh = await threads.run(Generation.anew, directory, database_id, str(error))
        return await _reach(read, advance, fresh, place)


async def _reach(read: Read, advance: Advance, generation: Generation, place: Bookmark) -> Generation:
    if generation.certain.digest != place.digest:
        found = await read(generation.certain)
        if isinstance(found, m.Missing) and found.base.sequence > generation.certain.sequence:
            generation = await _from_cold(read, advance, generation, found.base)
    generation = await _replay(read, generation, place)
    if generation.goal is not None:
        raise Corrupt(
            "the database file",
            f"entry {generation.goal}",
            f"the file may contain changes that are newer than the last entry of the log, {place}",
        )
    return generation


async def _from_cold(read: Read, advance: Advance, generation: Generation, base: Bookmark) -> Generation:
    """At the newest entry that cold storage holds or, where the log has no such entry, for an older state of the
    followers was put back, at that behind which their logs begin.
    """
    behind = generation.certain
    with suppress(Unreachable):
        generation = await threads.run(advance, generation, None)
        if isinstance(await read(generation.certain), m.Pieces):
            return generation
    generation = await threads.run(advance, generation, base)
    if generation.certain == behind:
        raise Unreachable(
            "cannot rebuild the database file",
            f"the log entries after {behind} are not in cold storage, and the followers have already discarded them. "
            "If cold storage was moved or switched off, restart raylite with the original cold storage",
        )
    return generation


async def _replay(read: Read, generation: Generation, place: Bookmark) -> Generation:
    with Replay(generation, place) as replay:
        while replay.reached.digest != place.digest:
            found = await read(replay.reached)
            if isinstance(found, m.Missing) or not found.pieces:
                raise Corrupt(
                    "the database file",
                    f"entry {replay.reached}",
                    "the followers' logs do not continue from the file's last entry",
                )
            await threads.run(_write, replay, found.pieces, place)
    return generation


def _write(replay: Replay, pieces: list[bytes], place: Bookmark) -> None:
    for piece in pieces:
        if replay.write(piece).digest == place.digest:
            return
