"""The registry's tables, read and written through its own database."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

import msgspec

from raylite.actors.registry import schema
from raylite.actors.stream.codec import from_failure
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, Fork
from raylite.policies.config import DEFAULT_CONFIG
from raylite.policies.errors import (
    ConstraintError,
    Corrupt,
    DatabaseExists,
    DatabaseNotFound,
    NotAllowed,
)
from raylite.policies.query import Answer, Failure, Mode, Query, Statement, Value
from raylite.policies.quorum import Members
from raylite.policies.rebuilt import Rebuilt

COLUMNS = "id, name, members, region, replicas, replication, created_us"
_ENTRIES = (
    f"SELECT {COLUMNS}, parent, bookmark, time_us, since_us, rebuilt FROM databases"
    " LEFT JOIN forks USING (id) LEFT JOIN asleep USING (id) LEFT JOIN rebuilt USING (id)"
)

Ask = Callable[[Query], Awaitable[Answer | Failure]]


class Deleted(msgspec.Struct, frozen=True):
    """A deleted database. members: its first ones, None if it never had any; deleted_us: wall clock."""

    database_id: str
    members: Members | None
    deleted_us: int


class Former(msgspec.Struct, frozen=True):
    """What a deleted database was."""

    name: str
    region: str
    replication: str
    deleted: Deleted


class Catalogue:
    """Durable once a method returns: its answer waited for a quorum like any other."""

    def __init__(self, database_id: str, ask: Ask) -> None:
        self._database_id, self._ask = database_id, ask

    async def prepare(self) -> None:
        """See `schema.migrate`."""
        await schema.migrate(self._run_all)

    async def insert(self, entry: DatabaseEntry, former: str = "") -> None:
        """A new database, asleep; raises `DatabaseExists`, or `NotAllowed` for a fork that was given up meanwhile.

        former: id of a deleted database: whoever asks for that, or for what it was before, gets this one from here on.
        """
        values = (
            entry.database_id, entry.name, None, entry.region, ",".join(entry.replicas), entry.replication,
            entry.created_us,
        )  # fmt: skip
        new = [
            Statement(f"INSERT INTO databases ({COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?)", values),
            _asleep(entry.database_id, entry.created_us),
        ]
        if former:
            became = "UPDATE former SET became = ?1 WHERE ?2 IN (id, became)"
            new.append(Statement(became, (entry.database_id, former)))
        if entry.fork:
            fork = (entry.database_id, entry.fork.parent, entry.fork.bookmark, entry.fork.time_us)
            new += [
                Statement("INSERT INTO forks (id, parent, bookmark, time_us) VALUES (?, ?, ?, ?)", fork),
                Statement("INSERT INTO deleted (id, deleted_us) VALUES (?, 0)", (entry.database_id,)),
                Statement("DELETE FROM deleted WHERE id = ?", (entry.database_id,)),
            ]
        try:
            await self._run_all(*new)
        except ConstraintError:
            if await self.run("SELECT 1 FROM deleted WHERE id = ?", entry.database_id):
                raise NotAllowed(
                    f"creating the fork {entry.name!r} after its deadline",
                    "The fork took so long that raylite treated it as abandoned. Create the fork again.",
                ) from None
            raise DatabaseExists(entry.name) from None

    async def set_members(self, entry: DatabaseEntry, members: Members) -> DatabaseEntry:
        """Writes the first members, once; returns the entry with those that are written; raises `DatabaseNotFound`."""
        encoded = msgspec.msgpack.encode(members)
        await self.run(
            "UPDATE databases SET members = ? WHERE id = ? AND members IS NULL", encoded, entry.database_id
        )
        found = await self.find(entry.database_id)
        if found is None:
            raise DatabaseNotFound(entry.name)
        return found

    async def note_members(self, database_id: str, members: Members) -> None:
        """Writes who the members are by now; nothing if there is no such database, or if it is asleep.

        Then a former primary says so, that was paused meanwhile: the last one said it when the database fell asleep.
        """
        await self._run_all(_noted(database_id, members, "id NOT IN (SELECT id FROM asleep)"))

    async def find(self, database_id: str) -> DatabaseEntry | None:
        """The database of this id."""
        rows = await self.run(f"{_ENTRIES} WHERE id = ?", database_id)
        return _entry(rows[0]) if rows else None

    async def successor(self, database_id: str) -> DatabaseEntry | None:
        """The database that a deleted one of this id was brought back as."""
        rows = await self.run("SELECT became FROM former WHERE id = ?", database_id)
        return await self.find(str(rows[0][0])) if rows else None

    async def get(self, name: str) -> DatabaseEntry:
        """The database of this name; raises `DatabaseNotFound`."""
        found = await self.named(name)
        if not found:
            raise DatabaseNotFound(name)
        return found[0]

    async def named(self, name: str) -> list[DatabaseEntry]:
        """The database of this name, if there is one."""
        return [_entry(row) for row in await self.run(f"{_ENTRIES} WHERE name = ?", name)]

    async def among(self, database_ids: Sequence[str]) -> list[DatabaseEntry]:
        """Those of these ids that there are."""
        ids = msgspec.json.encode(database_ids).decode()
        return [
            _entry(row)
            for row in await self.run(f"{_ENTRIES} WHERE id IN (SELECT value FROM json_each(?))", ids)
        ]

    async def all(self) -> list[DatabaseEntry]:
        """All databases, by name."""
        return await self._all("TRUE")

    async def set_replication(self, database_id: str, replication: str, replicas: Sequence[str]) -> None:
        """Where this database is to have replicas from here on; see `DatabaseEntry`."""
        update = "UPDATE databases SET replication = ?, replicas = ? WHERE id = ?"
        await self.run(update, replication, ",".join(replicas), database_id)

    async def awake(self) -> list[DatabaseEntry]:
        """Those that have actors, by name."""
        return await self._all("since_us IS NULL")

    async def asleep(self, after: str) -> list[DatabaseEntry]:
        """The next that have no actors, by name, behind this one; none at the end."""
        return await self._part("since_us IS NOT NULL", after)

    async def _all(self, which: str) -> list[DatabaseEntry]:
        found: list[DatabaseEntry] = []
        while part := await self._part(which, found[-1].name if found else ""):
            found += part
        return found

    async def _part(self, which: str, after: str) -> list[DatabaseEntry]:
        """No answer can hold a million of them, and others wait while one is made."""
        sql = f"{_ENTRIES} WHERE {which} AND name > ? ORDER BY name LIMIT {limits.CATALOGUE_PART}"
        return [_entry(row) for row in await self.run(sql, after)]

    async def fall_asleep(self, database_id: str, members: Members, since_us: int) -> None:
        """This database has no actors from here on, and these members; nothing if it had no actors."""
        await self._run_all(_noted(database_id, members), _asleep(database_id, since_us))

    async def wake(self, database_id: str) -> None:
        """This database is to have actors from here on."""
        await self.run("DELETE FROM asleep WHERE id = ?", database_id)

    async def delete(self, entry: DatabaseEntry, deleted_us: int) -> None:
        """Removes a database, for good: its name is free, and its id is noted among those that are deleted."""
        members = msgspec.msgpack.encode(entry.members)
        note = "INSERT OR IGNORE INTO deleted (id, members, deleted_us) VALUES (?, ?, ?)"
        await self._run_all(
            Statement(note, (entry.database_id, members, deleted_us)),
            Statement(
                "INSERT OR IGNORE INTO former (id, name, region, replication, became) VALUES (?, ?, ?, ?, '')",
                (entry.database_id, entry.name, entry.region, entry.replication),
            ),
            Statement("DELETE FROM databases WHERE id = ?", (entry.database_id,)),
            Statement("DELETE FROM forks WHERE id = ?", (entry.database_id,)),
            Statement("DELETE FROM asleep WHERE id = ?", (entry.database_id,)),
            Statement("DELETE FROM rebuilt WHERE id = ?", (entry.database_id,)),
        )

    async def deleted(self, until_us: int = (1 << 63) - 1) -> list[str]:
        """The ids of databases that were deleted by then and of which something may be left, the first first."""
        rows = await self.run("SELECT id FROM deleted WHERE deleted_us <= ? ORDER BY deleted_us", until_us)
        return [str(row[0]) for row in rows]

    async def untold(self) -> list[Deleted]:
        """Of these the first that followers may not know of, not too many at once."""
        rows = await self.run(
            "SELECT id, members, deleted_us FROM deleted WHERE id NOT IN (SELECT id FROM told) "
            "ORDER BY deleted_us LIMIT ?",
            limits.CATALOGUE_PART,
        )
        return [_deleted(row) for row in rows]

    async def note_told(self, database_id: str) -> None:
        """All followers know that this database is deleted."""
        await self.run("INSERT OR IGNORE INTO told (id) VALUES (?)", database_id)

    async def last_deleted(self, name: str) -> Former | None:
        """The database of this id, or the last one of this name, that was deleted and not brought back."""
        rows = await self.run(
            "SELECT name, region, replication, id, members, deleted_us FROM former JOIN deleted USING (id) "
            "WHERE (?1 IN (id, name) OR id = (SELECT became FROM former WHERE id = ?1)) AND became = '' "
            "ORDER BY former.rowid DESC LIMIT 1",  # a clock may have been wrong
            name,
        )
        if not rows:
            return None
        known, region, replication, *deleted = rows[0]
        return Former(str(known), str(region), str(replication), _deleted(deleted))

    async def note_stray(self, database_id: str, deleted_us: int) -> None:
        """Notes a fork as deleted that was never made, unless there is such a database; from here on none can be."""
        await self.run(
            "INSERT OR IGNORE INTO deleted (id, members, deleted_us) "
            "SELECT ?1, NULL, ?2 WHERE NOT EXISTS (SELECT 1 FROM databases WHERE id = ?1)",
            database_id,
            deleted_us,
        )

    async def forget(self, database_id: str) -> None:
        """Cold storage has nothing of this deleted database; if followers have not either, only the id stays of one
        that was brought back.
        """
        of_told = "DELETE FROM {} WHERE id = ? AND id IN (SELECT id FROM told)"
        await self._run_all(
            Statement(of_told.format("deleted"), (database_id,)),
            Statement(f"{of_told.format('former')} AND became = ''", (database_id,)),
            Statement("DELETE FROM told WHERE id = ?", (database_id,)),
        )

    async def was_rebuilt_for(self, system_id: str) -> bool:
        """Whether `rebuild` was done for this system."""
        return bool(await self.run("SELECT id FROM systems WHERE id = ?", system_id))

    async def rebuild(self, system_id: str, rebuilt: Mapping[str, Rebuilt]) -> None:
        """Takes note, in one transaction, of how far each database was rebuilt, by id; none of them has members now.

        Nor are members known of those that are deleted. This system's catalogue is another one than its
        predecessor's from here on.
        """
        insert = "INSERT OR REPLACE INTO rebuilt (id, rebuilt) SELECT key, value FROM json_each(?)"
        await self._run_all(
            Statement("INSERT INTO systems (id) VALUES (?)", (system_id,)),
            Statement("UPDATE databases SET members = NULL", ()),
            Statement("UPDATE deleted SET members = NULL", ()),
            Statement(insert, (msgspec.json.encode(rebuilt).decode(),)),
        )

    async def rebuild_one(self, database_id: str, rebuilt: Rebuilt) -> None:
        """As `rebuild`, of this database alone."""
        insert = "INSERT OR REPLACE INTO rebuilt (id, rebuilt) VALUES (?, ?)"
        await self._run_all(
            Statement("UPDATE databases SET members = NULL WHERE id = ?", (database_id,)),
            Statement(insert, (database_id, msgspec.json.encode(rebuilt).decode())),
        )

    async def run(self, sql: str, *params: Value) -> Sequence[tuple[Value, ...]]:
        """Runs one statement; its rows. Raises its error."""
        return await self._run_all(Statement(sql, params))

    async def _run_all(self, *statements: Statement) -> Sequence[tuple[Value, ...]]:
        """Runs these in one transaction; the rows of the last."""
        mode = Mode.RUN if len(statements) == 1 else Mode.BATCH
        seconds = DEFAULT_CONFIG.query_seconds
        answer = await self._ask(Query(self._database_id, mode, statements, "", seconds, True))
        if isinstance(answer, Failure):
            raise from_failure(answer)
        return answer.results[-1].rows


def _noted(database_id: str, members: Members, only_if: str = "TRUE") -> Statement:
    """Writes its members, unless it is one that waits for its first ones."""
    update = f"UPDATE databases SET members = ?1 WHERE id = ?2 AND members != ?1 AND {only_if}"
    return Statement(update, (msgspec.msgpack.encode(members), database_id))


def _asleep(database_id: str, since_us: int) -> Statement:
    return Statement("INSERT OR IGNORE INTO asleep (id, since_us) VALUES (?, ?)", (database_id, since_us))


def _deleted(row: Sequence[Value]) -> Deleted:
    database_id, members, deleted_us = row
    assert isinstance(deleted_us, int), "the table is STRICT"
    return Deleted(str(database_id), _members(members), deleted_us)


def _members(encoded: Value) -> Members | None:
    if not isinstance(encoded, bytes):
        return None
    try:
        return msgspec.msgpack.decode(encoded, type=Members | None)
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            "the catalogue of databases", "a database's list of followers", "the list cannot be decoded"
        ) from error


def _rebuilt(encoded: Value) -> Rebuilt | None:
    if encoded is None:
        return None
    try:
        return msgspec.json.decode(str(encoded), type=Rebuilt)
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            "the catalogue of databases", "a database's recovery record", "the record cannot be decoded"
        ) from error


def _fork(parent: Value, bookmark: Value, time_us: Value) -> Fork | None:
    return Fork(str(parent), str(bookmark), time_us) if isinstance(time_us, int) else None


def _entry(row: tuple[Value, ...]) -> DatabaseEntry:
    database_id, name, members, region, replicas, replication, created_us, *fork, asleep_us, rebuilt = row
    assert isinstance(created_us, int), "the table is STRICT"
    return DatabaseEntry(
        str(database_id),
        str(name),
        _members(members),
        str(region),
        tuple(one for one in str(replicas).split(",") if one),
        str(replication),
        created_us,
        _fork(*fork),
        asleep_us is not None,
        _rebuilt(rebuilt),
    )
