"""The catalogue's tables of erasures and of their remaining steps.

A step erases one id in one place: a follower's node, cold storage or the query statistics. Its `due_us` is 0 until the
place has first been erased. It is then the time of a repetition, which catches what a stopping process still wrote.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

import msgspec

from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.protocol.query import Statement, Value

COLD_STORAGE: Final = "cold storage"
STATISTICS: Final = "query statistics"

_IN_LIST: Final = "IN (SELECT value FROM json_each(?1))"
_KEEP_FIRST_ROUND: Final = "ON CONFLICT DO UPDATE SET due_us = iif(due_us, excluded.due_us, 0)"


class Step(NamedTuple):
    """What a place has to erase, and when."""

    database_id: str
    due_us: int


class Erased(NamedTuple):
    """The newest id and the last name of a database to erase."""

    head: str
    name: str


class ErasureStore:
    """Reads and writes erasures. An undeleted database has several ids, and the newest is its `head`."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self._run = catalogue.run_statement

    @staticmethod
    def begin(head: str, places: Collection[str], now_us: int) -> list[Statement]:
        """Return the statements that start a deleted database's erasure. It loses its tokens, and cannot return."""
        return [
            Statement(
                "INSERT OR IGNORE INTO erasures SELECT id, ?1, name, ?2 FROM former WHERE id = ?1 OR became = ?1",
                (head, now_us),
            ),
            # The tombstone of an abandoned fork has no name.
            Statement("INSERT OR IGNORE INTO erasures VALUES (?1, ?1, '', ?2)", (head, now_us)),
            Statement(
                "INSERT INTO erasure_steps SELECT place.value, erasures.id, 0 FROM erasures, json_each(?2) AS place"
                " WHERE head = ?1 ON CONFLICT DO UPDATE SET due_us = 0",
                (head, to_json(places)),
            ),
            Statement("DELETE FROM former WHERE id = ?1 OR became = ?1", (head,)),
        ]

    async def find_deleted(self, key: str) -> list[Erased]:
        """Return the deleted and the erased databases that have this id or last name, the latest first."""
        rows = await self._run(
            """SELECT id, coalesce(former.name, erasures.name, '') AS last_name FROM (
              SELECT id FROM deleted UNION SELECT id FROM erasures
            ) LEFT JOIN former USING (id) LEFT JOIN erasures USING (id) LEFT JOIN deleted USING (id)
            WHERE coalesce(became, '') = '' AND coalesce(head, id) = id AND ?1 != '' AND (?1 IN (id, last_name)
              OR id IN (SELECT became FROM former WHERE id = ?1 UNION ALL SELECT head FROM erasures WHERE id = ?1))
            ORDER BY coalesce(deleted_us, erased_us) DESC""",
            key,
        )
        return [Erased(str(head), str(name)) for head, name in rows]

    async def adopt_leftover(self, database_id: str, now_us: int) -> None:
        """Let `find_deleted` find an id that it lacks, unless a database has taken the id meanwhile."""
        await self._catalogue.add_abandoned_fork_tombstone(database_id, now_us)
        # These rows can remain of an id that was undeleted, and point to a head that has expired since.
        await self._catalogue.run_statements(
            Statement("DELETE FROM former WHERE id = ?", (database_id,)),
            Statement("UPDATE erasures SET head = id WHERE id = ?", (database_id,)),
        )

    async def ids_of(self, head: str) -> list[str]:
        return await self._column("SELECT id FROM erasures WHERE head = ?", head)

    async def filter_erased(self, database_ids: Collection[str]) -> list[str]:
        return await self._column(
            f"SELECT id FROM erasures WHERE id {_IN_LIST} ORDER BY id", to_json(database_ids)
        )

    async def unerased_places(self, head: str) -> list[str]:
        return await self._column(
            "SELECT DISTINCT place FROM erasures JOIN erasure_steps USING (id)"
            " WHERE head = ? AND NOT due_us ORDER BY place",
            head,
        )

    async def next_due_times(self, places: Collection[str]) -> dict[str, int] | None:
        """Return when the next step of each of these places is due. Return None if no place at all has a step."""
        if not await self._run("SELECT 1 FROM erasure_steps LIMIT 1"):
            return None
        rows = await self._run(
            f"SELECT place, min(due_us) FROM erasure_steps WHERE place {_IN_LIST} GROUP BY place",
            to_json(places),
        )
        return {str(place): due_us for place, due_us in rows if isinstance(due_us, int)}

    async def due_steps(self, place: str, now_us: int, after: str, limit: int) -> list[Step]:
        rows = await self._run(
            "SELECT id, due_us FROM erasure_steps WHERE place = ? AND due_us <= ? AND id > ? ORDER BY id LIMIT ?",
            place,
            now_us,
            after,
            limit,
        )
        return [Step(str(one), due_us) for one, due_us in rows if isinstance(due_us, int)]

    async def finish(self, place: str, step: Step, repeat_us: int) -> None:
        """Record that a step is done. After its first round, schedule it and the step in cold storage again.

        A node that has just returned may have run a primary that still uploaded.
        """
        if step.due_us:
            delete = "DELETE FROM erasure_steps WHERE place = ? AND id = ? AND due_us = ?"
            await self._run(delete, place, *step)
            return
        await self._catalogue.run_statements(
            Statement(
                "UPDATE erasure_steps SET due_us = ? WHERE place = ? AND id = ?",
                (repeat_us, place, step.database_id),
            ),
            Statement(
                f"INSERT INTO erasure_steps VALUES (?, ?, ?) {_KEEP_FIRST_ROUND}",
                (COLD_STORAGE, step.database_id, repeat_us),
            ),
        )

    async def repeat_in_cold_storage(self) -> None:
        """Make the steps in cold storage due again, for the erasures that still have a tombstone."""
        select = "SELECT ?, id, 1 FROM erasures JOIN deleted USING (id)"
        if await self._run(f"{select} LIMIT 1", COLD_STORAGE):
            await self._run(f"INSERT OR IGNORE INTO erasure_steps {select}", COLD_STORAGE)

    async def _column(self, sql: str, *values: Value) -> list[str]:
        return [str(one) for (one,) in await self._run(sql, *values)]


def to_json(texts: Collection[str]) -> str:
    """Return a sorted JSON array, for `json_each`."""
    return msgspec.json.encode(sorted(texts)).decode()
