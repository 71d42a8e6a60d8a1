"""Databases that no quorum of followers holds any more go on with what cold storage has.

That is so for all of a system that is no more, or for one of a system that runs. In one transaction its members go, and
it is noted up to where it is held; which is what a recovery says, and where its log goes on (`cold.rebuild`).
See docs/operations/recovery.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

import msgspec

from raylite.actors.cold.archive import Archive, without_prefix
from raylite.actors.cold.boot import open_archive
from raylite.actors.cold.names import folder
from raylite.actors.cold.rebuild import Rescue, begin_again, rebuilt_of
from raylite.actors.cold.snapshot import Run
from raylite.actors.cold.uploader import until_set_back
from raylite.actors.core import messages as m
from raylite.actors.machine import boottime, token_hex
from raylite.actors.registry.catalogue import Catalogue
from raylite.policies import limits
from raylite.policies.bookmark import origin
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Corrupt, Error, NotAllowed
from raylite.policies.quorum import Member, Members, is_quorum
from raylite.policies.rebuilt import Rebuilt, RebuiltDatabase, Recovery
from raylite.policies.system import REGISTRY_DATABASE, Settings

Ask = Callable[[str, m.Inspect | m.Check | m.Read], Awaitable[object]]
"""The answer of the follower of this name; raises an `Error`."""


class Left(msgspec.Struct, frozen=True):
    """What is left of a database's logs, by follower. longest: who has the longest, "" if there is none."""

    members: Members
    logs: dict[str, m.Holding]
    longest: str


_UNKNOWN = Rebuilt("", 0, problem="cold storage has not been read yet")


def _waiting(error: Error) -> str:
    """Return the status problem of a recovery that is retried after this error."""
    return f"recovery from cold storage failed and will be retried: {error.summary}"


class Rebuilding:
    """The registry's part in it. rebuilt: up to where its own database was, None if the whole system never was.

    problem: why it waits, in words, "" if it does not.
    """

    def __init__(
        self, catalogue: Catalogue, settings: Settings, registry_id: str, rebuilt: Rebuilt | None, ask: Ask
    ) -> None:
        self._catalogue, self._settings, self._ask = catalogue, settings, ask
        self._registry_id, self._rebuilt = registry_id, rebuilt
        self.problem = ""
        self._found: dict[str, Rebuilt] = {}

    async def run(self) -> None:
        """Decides about all databases, once for a system; tries again while cold storage fails, until cancelled."""
        system_id = self._settings.system_id
        while self._rebuilt is not None and not await self._catalogue.was_rebuilt_for(system_id):
            try:
                await self._decide(system_id)
            except Error as error:  # also one that refuses access: the registry cannot begin without it
                self.problem = _waiting(error)
                await asyncio.sleep(limits.COLD_RETRY_SECONDS)
        self.problem = ""

    async def _decide(self, system_id: str) -> None:
        """What was found stays for the next attempt: it takes about a second for each database."""
        entries, room = await self._catalogue.all(), asyncio.Semaphore(limits.FINISHED_AT_ONCE)

        async def look(entry: DatabaseEntry) -> None:
            async with room:
                if self._found.get(entry.database_id, _UNKNOWN).problem:
                    try:
                        self._found[entry.database_id] = await asyncio.to_thread(self._look, entry)
                    except Error as error:
                        self.problem = _waiting(error)  # at once: to ask for all may take long
                        raise

        for failed in await asyncio.gather(*map(look, entries), return_exceptions=True):
            if failed is not None:
                raise failed
        await self._catalogue.rebuild(system_id, self._found)

    async def decide(self, entry: DatabaseEntry, present: Collection[str], gone: Collection[str]) -> Rebuilt:
        """Up to where this one can be rebuilt; see `Registry.recover`. present: followers on nodes that live.

        What the longest log that is left has behind cold storage's is rescued: some of it may have been acknowledged.
        """
        if not self._settings.cold:
            raise NotAllowed(
                f"recovering database {entry.name!r} without cold storage",
                "Recovery rebuilds a database from cold storage, which is turned off for this system.",
            )
        left = await self.look(entry, present, gone)
        if left.longest:
            if entry.members is not None:  # else what lies aside is what was decided to go on from
                await self._drop_older(entry.database_id, left.logs[left.longest])
            await self._rescue(entry.database_id, left.longest, left.logs[left.longest].incarnation)
        found = await asyncio.to_thread(self._found_of, entry)
        held = (Member(one, log.incarnation) for one, log in left.logs.items())
        noted = entry.members.everyone if entry.members else ()
        return msgspec.structs.replace(found, former=tuple(sorted({*left.members.everyone, *noted, *held})))

    async def look(self, entry: DatabaseEntry, present: Collection[str], gone: Collection[str]) -> Left:
        """What followers have of a database that has lost its quorum; `NotAllowed` unless that is certain."""
        noted = entry.members.everyone if entry.members else ()
        asked = sorted({*present, *(one.follower for one in noted)}.difference(gone))
        requests = (self._ask(one, m.Inspect(entry.database_id)) for one in asked)
        answers = dict(zip(asked, await asyncio.gather(*requests, return_exceptions=True), strict=True))
        logs = {one: answer for one, answer in answers.items() if isinstance(answer, m.Holding)}
        longest = max(logs, key=lambda one: (logs[one].tail.epoch, logs[one].tail.sequence), default="")
        members = logs[longest].members if longest else entry.members
        if members is None and entry.rebuilt and entry.rebuilt.problem:  # cold storage may be whole by now
            return Left(Members(()), logs, longest)
        if members is None:
            raise NotAllowed(
                f"recovering database {entry.name!r} before it has followers",
                "The database needs no recovery. raylite assigns its followers at the next query.",
            )
        await self._check_lost(entry, members, gone)
        return Left(members, logs, longest)

    async def _check_lost(self, entry: DatabaseEntry, members: Members, gone: Collection[str]) -> None:
        """Raises `NotAllowed` while a quorum of these has its log, or one who is silent may have what was acknowledged.

        One that was just made is held by followers that were not told its members yet. Those that were noted are asked,
        too: the log of these may be that of one who was replaced.
        """
        noted = entry.members.everyone if entry.members else ()
        asked = [one for one in dict.fromkeys((*noted, *members.everyone)) if one.follower not in gone]
        requests = (
            self._ask(one.follower, m.Check("", ((entry.database_id, one.incarnation),))) for one in asked
        )
        answers = dict(zip(asked, await asyncio.gather(*requests, return_exceptions=True), strict=True))
        holding = [one for one in members.everyone if answers.get(one) == m.Lacking("", ())]
        silent = dict.fromkeys(one.follower for one in asked if isinstance(answers[one], BaseException))
        if is_quorum(members, holding):
            raise NotAllowed(
                f"recovering database {entry.name!r} while it has a quorum",
                f"{len(holding)} of its followers hold its log, so the database needs no recovery.",
            )
        if silent:
            names = ",".join(silent)
            raise NotAllowed(
                f"recovering database {entry.name!r} while some of its followers do not respond ({names})",
                "Those followers may hold acknowledged writes, so restart their nodes if you can. "
                f"If they are permanently lost, run `raylite recover {entry.name} --gone {names}`.",
            )

    async def _drop_older(self, database_id: str, log: m.Holding) -> None:
        """What an attempt that failed has rescued goes, if this log reaches farther: the database has gone on since."""

        def drop() -> None:
            aside = Rescue(self._opened(database_id).store, database_id)
            if aside.reach < (log.tail.epoch, log.tail.sequence):
                aside.drop()

        await asyncio.to_thread(drop)

    async def _rescue(self, database_id: str, follower: str, incarnation: str) -> None:
        archive = self._archive(database_id)
        held = await asyncio.to_thread(archive.held)
        if held is None:
            await asyncio.to_thread(archive.found, Run(token_hex(8), boottime))
        after, last_us = (held.newest.bookmark, held.last_us) if held else (origin(database_id), 0)
        while True:
            found = await self._ask(follower, m.Read(database_id, incarnation, after, limits.READ_BYTES))
            if not isinstance(found, m.Pieces) or not found.pieces:
                return
            pieces = until_set_back(found.pieces, last_us)
            segment = await asyncio.to_thread(archive.upload, after, pieces)
            after, last_us = segment.last, segment.last_us

    def _look(self, entry: DatabaseEntry) -> Rebuilt:
        try:
            return self._found_of(entry)
        except Corrupt as error:
            return Rebuilt("", 0, problem=error.summary)

    def _found_of(self, entry: DatabaseEntry) -> Rebuilt:
        """As `rebuilt_of`; raises `Corrupt` for a fork without an archive, too: that comes before its name."""
        found = rebuilt_of(self._archive(entry.database_id))
        if entry.fork is not None and found.bookmark == str(origin(entry.database_id)):
            raise Corrupt(
                "cold storage",
                folder(entry.database_id),
                "the database is a fork, and all of its objects are missing",
            )
        return found

    async def begin(self, entry: DatabaseEntry) -> None:
        """To be called before a database gets members: cold storage holds what its log then begins with.

        Raises `Corrupt` if it cannot be rebuilt.
        """
        if entry.rebuilt is None:
            return
        if entry.rebuilt.problem:
            raise Corrupt(
                "cold storage",
                f"database {entry.name!r}",
                f"the database could not be rebuilt: {without_prefix(entry.rebuilt.problem).removesuffix('.')}",
                f"Restore the missing or corrupt objects, then run `raylite recover {entry.name}`.",
            )
        await asyncio.to_thread(self._begin, entry.database_id, entry.rebuilt)

    def _begin(self, database_id: str, rebuilt: Rebuilt) -> None:
        archive = self._opened(database_id)
        Rescue(archive.store, database_id).keep()
        begin_again(archive, rebuilt, Run(token_hex(8), boottime))

    def _archive(self, database_id: str) -> Archive:
        """With what was rescued."""
        return Archive(Rescue(self._opened(database_id).store, database_id), database_id)

    def _opened(self, database_id: str) -> Archive:
        return open_archive(self._settings.cold, self._settings.system_id, database_id)

    async def report(self) -> Recovery:
        """What was rebuilt, and up to where."""
        entries, deleted = await self._catalogue.all(), await self._catalogue.deleted()
        ids = [self._registry_id, *(one.database_id for one in entries)]
        known = (*ids, *deleted)
        own = self._rebuilt and RebuiltDatabase(REGISTRY_DATABASE, self._registry_id, self._rebuilt)
        found = [RebuiltDatabase(one.name, one.database_id, one.rebuilt) for one in entries if one.rebuilt]
        return Recovery((own, *found) if own else tuple(found), known)
