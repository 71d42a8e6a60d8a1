"""Gives a vote to the followers that were absent when a database was created (docs/internals/failover.md).

Such a member has a reserved incarnation, which no disk has ever held. The follower may therefore take it without a
membership change, like a member that has been slow from the start. That is safe only once, because a second disk would
forget the promises of the first. The reservation is therefore deleted before it is handed out.
"""

from __future__ import annotations

from collections.abc import Sequence

from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.query import Statement
from raylite.protocol.quorum import Member

_CREATE_TABLE = """CREATE TABLE IF NOT EXISTS vacancies (
  follower TEXT, incarnation TEXT, name TEXT NOT NULL, PRIMARY KEY (follower, incarnation)
) STRICT, WITHOUT ROWID"""


class Vacancies:
    """The reserved incarnations. Their table needs no migration, because earlier releases can ignore it.

    Attributes:
        followers: The followers that may have a reservation.
    """

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self.followers: set[str] = set()

    async def load(self) -> None:
        if await self._catalogue.run_statement("SELECT 1 FROM sqlite_schema WHERE name = 'vacancies'"):
            rows = await self._catalogue.run_statement("SELECT DISTINCT follower FROM vacancies")
            self.followers.update(str(name) for (name,) in rows)

    async def reserve(self, entry: DatabaseEntry, members: Sequence[Member]) -> None:
        insert = "INSERT INTO vacancies VALUES (?, ?, ?)"
        rows = (Statement(insert, (one.follower, one.incarnation, entry.name)) for one in members)
        await self._catalogue.run_statements(Statement(_CREATE_TABLE, ()), *rows)
        self.followers.update(one.follower for one in members)

    async def first(self, follower: str) -> tuple[str, Member] | None:
        """Return the name of a database that has a reservation for the follower, and that member."""
        select = "SELECT name, incarnation FROM vacancies WHERE follower = ? LIMIT 1"
        rows = await self._catalogue.run_statement(select, follower)
        return (str(rows[0][0]), Member(follower, str(rows[0][1]))) if rows else None

    async def take(self, member: Member) -> bool:
        """Delete a reservation. Return True to one caller at most."""
        delete = "DELETE FROM vacancies WHERE follower = ? AND incarnation = ? RETURNING 1"
        return bool(await self._catalogue.run_statement(delete, member.follower, member.incarnation))
