"""The registry's tables, read and written through its own database."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence

import msgspec

from raylite.actors.migrations.catalogue import migrate
from raylite.policies.placement.location import only_allowed
from raylite.policies.placement.replication import ReplicationSetting
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState, Fork
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.database_limits import NO_LIMITS, VersionedLimits
from raylite.protocol.errors import ConstraintError, Corrupt, DatabaseExists, DatabaseNotFound, NotAllowed
from raylite.protocol.patterns import glob_sql_condition
from raylite.protocol.query import (
    RESEND_AS_WRITE_RESPONSE,
    Answer,
    Failure,
    Mode,
    Query,
    Statement,
    Value,
    error_from_failure,
)
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import UNREAD_RECOVERY_POINT, RecoveryPoint

DATABASE_COLUMNS = "id, name, members, region, replicas, replication, created_us, state, placement, hosts"
_SELECT_DATABASES_SQL = (
    f"SELECT {DATABASE_COLUMNS}, durability, allowed_regions, moving_to, limits, parent, bookmark, time_us, rebuilt"
    " FROM databases LEFT JOIN forks USING (id) LEFT JOIN rebuilt USING (id)"
)
_IS_AWAKE_SQL_CONDITION = "state IN ('active', 'recovering')"
"""The SQL condition that selects awake databases. It matches the partial index `awake`."""
_CLEAR_MEMBERS_SQL = (
    f"members = NULL, hosts = '{{}}', state = iif({_IS_AWAKE_SQL_CONDITION}, 'recovering', 'creating')"
)

CatalogueQueryRunner = Callable[[Query], Awaitable[Answer | Failure]]
SqlStatementRunner = Callable[..., Awaitable[Sequence[tuple[Value, ...]]]]
"""Runs one statement with its parameters in the catalogue, and returns its rows. A write is durable on return."""


class Tombstone(msgspec.Struct, frozen=True):
    """The record of a deleted database, which is kept until its data has been removed.

    Attributes:
        members: The followers that held its log, or None if they are unknown.
        deleted_us: The Unix time of the deletion, in microseconds.
    """

    database_id: str
    members: Members | None
    deleted_us: int


class DeletedDatabase(msgspec.Struct, frozen=True):
    """The properties of a deleted database that undelete needs to restore it.

    Each field but the last is a column of the tables `databases` and `former`.
    """

    name: str
    region: str
    replication: str
    placement: str
    durability: str
    allowed_regions: str
    limits: VersionedLimits
    tombstone: Tombstone


_COLUMNS_KEPT_FOR_UNDELETE = ", ".join(DeletedDatabase.__struct_fields__[:-1])
"""The columns of a database's catalogue entry that are kept after its deletion, so that undelete can restore them."""


class Catalogue:
    """Reads and writes the registry's SQL tables of existing and deleted databases.

    A write is durable when its method returns.
    """

    def __init__(self, database_id: str, run_query: CatalogueQueryRunner) -> None:
        self.database_id = database_id
        self._run_query = run_query

    async def migrate(self) -> None:
        await migrate(self.run_statements)

    async def check_lease(self) -> None:
        """Raise an `Error` unless this registry holds the lease on the catalogue's database.

        The lease proves that no newer registry has changed the catalogue.
        """
        await self.run_statement("SELECT 1")

    async def insert(self, entry: DatabaseEntry, former: str = "") -> None:
        """Add a database in the state CREATING. `former` is the id of the deleted database that it restores, or "".

        Raises:
            DatabaseExists: The name is taken.
            NotAllowed: The database is a fork that was given up as abandoned.
        """
        values = (
            entry.database_id, entry.name, _encode_members(entry.members), entry.region,
            ",".join(entry.replica_regions),
            entry.replication, entry.created_at_unix_us, DatabaseState.CREATING.value, entry.placement_mode,
            entry.durability, ",".join(entry.allowed_regions), _encode_limits(entry.limits),
        )  # fmt: skip
        new = [
            Statement(
                f"INSERT INTO databases ({DATABASE_COLUMNS}, durability, allowed_regions, limits)"
                " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, '{}', ?, ?, ?)",
                values,
            )
        ]
        if former:
            became = "UPDATE former SET became = ?1 WHERE ?2 IN (id, became)"
            new.append(Statement(became, (entry.database_id, former)))
        if entry.fork_origin:
            fork = (
                entry.database_id,
                entry.fork_origin.parent,
                entry.fork_origin.bookmark,
                entry.fork_origin.time_us,
            )
            new += [
                Statement("INSERT INTO forks (id, parent, bookmark, time_us) VALUES (?, ?, ?, ?)", fork),
                Statement("INSERT INTO deleted (id, deleted_us) VALUES (?, 0)", (entry.database_id,)),
                Statement("DELETE FROM deleted WHERE id = ?", (entry.database_id,)),
            ]
        try:
            await self.run_statements(*new)
        except ConstraintError:
            if await self.run_statement("SELECT 1 FROM deleted WHERE id = ?", entry.database_id):
                raise NotAllowed(
                    f"creating the fork {entry.name!r} after its deadline",
                    "The fork took so long that raylite treated it as abandoned. Create the fork again.",
                ) from None
            raise DatabaseExists(entry.name) from None

    async def update_database(self, entry: DatabaseEntry, members: Members | None = None) -> None:
        """Store a database's state, replication and placement, and its members if they are given."""
        await self.run_statement(
            "UPDATE databases SET state = ?, replication = ?, replicas = ?, placement = ?, hosts = ?,"
            " region = ?, durability = ?, moving_to = ?, limits = ?, members = coalesce(?, members) WHERE id = ?",
            entry.state.value,
            entry.replication,
            ",".join(entry.replica_regions),
            entry.placement_mode,
            msgspec.json.encode(entry.hosts_by_actor).decode(),
            entry.region,
            entry.durability,
            entry.moving_to,
            _encode_limits(entry.limits),
            _encode_members(members),
            entry.database_id,
        )

    async def update_hosts(self, entries: Sequence[DatabaseEntry]) -> None:
        """Store the hosts of many databases' actors in one transaction."""
        hosts = msgspec.json.encode({one.database_id: one.hosts_by_actor for one in entries}).decode()
        await self.run_statement(
            "UPDATE databases SET hosts = moved.value FROM json_each(?) AS moved WHERE databases.id = moved.key",
            hosts,
        )

    async def rename(self, entry: DatabaseEntry) -> None:
        """Store a database's name and the hosts of its actors. Raises `DatabaseExists` if the name is taken."""
        hosts = msgspec.json.encode(entry.hosts_by_actor).decode()
        try:
            await self.run_statement(
                "UPDATE databases SET name = ?, hosts = ? WHERE id = ?", entry.name, hosts, entry.database_id
            )
        except ConstraintError:
            raise DatabaseExists(entry.name) from None

    async def record_raft_membership(self, database_id: str, members: Members) -> None:
        """Store which followers hold an active database's log.

        Do nothing if the database is not active, because the update then comes from a deposed primary.
        """
        update = "UPDATE databases SET members = ?1 WHERE id = ?2 AND members != ?1 AND state = 'active'"
        await self.run_statement(update, _encode_members(members), database_id)

    async def find_by_id(self, database_id: str) -> DatabaseEntry | None:
        rows = await self.run_statement(f"{_SELECT_DATABASES_SQL} WHERE id = ?", database_id)
        return _decode_database_entry(rows[0]) if rows else None

    async def get_by_id_or_name(self, key: str) -> DatabaseEntry:
        """Return the catalogue entry that matches `key`, or raise `DatabaseNotFound`.

        `key` is tried as an id, then as the id that an undeleted database had before, and then as a name.
        """
        database_id = (
            "coalesce((SELECT id FROM databases WHERE id = ?1),"
            " (SELECT became FROM former JOIN databases ON databases.id = became WHERE former.id = ?1),"
            " (SELECT id FROM databases WHERE name = ?1))"
        )
        rows = await self.run_statement(f"{_SELECT_DATABASES_SQL} WHERE id = {database_id}", key)
        if not rows:
            raise DatabaseNotFound(key)
        return _decode_database_entry(rows[0])

    async def get_by_name(self, name: str) -> DatabaseEntry:
        """Return the database with this name, or raise `DatabaseNotFound`."""
        found = await self.find_by_name(name)
        if found is None:
            raise DatabaseNotFound(name)
        return found

    async def find_by_name(self, name: str, *, after_writes: bool = False) -> DatabaseEntry | None:
        """Return the database with this name, or None. With `after_writes`, the read waits for the queued writes."""
        select = Statement(f"{_SELECT_DATABASES_SQL} WHERE name = ?", (name,))
        rows = await self.run_statements(select, expect_read=not after_writes)
        return _decode_database_entry(rows[0]) if rows else None

    async def filter_existing_database_ids(self, database_ids: Sequence[str]) -> set[str]:
        ids = msgspec.json.encode(database_ids).decode()
        rows = await self.run_statement(
            "SELECT id FROM databases WHERE id IN (SELECT value FROM json_each(?))", ids
        )
        return {str(row[0]) for row in rows}

    async def database_ids(self) -> list[str]:
        found: list[str] = []
        select = f"SELECT id FROM databases WHERE id > ? ORDER BY id LIMIT {limits.CATALOGUE_ROWS_PER_QUERY}"
        while rows := await self.run_statement(select, found[-1] if found else ""):
            found += (str(row[0]) for row in rows)
        return found

    async def list_databases(self) -> list[DatabaseEntry]:
        """Return all databases, sorted by name."""
        found: list[DatabaseEntry] = []
        while part := await self.list_page(found[-1].name if found else "", limits.CATALOGUE_ROWS_PER_QUERY):
            found += part
        return found

    async def list_page_by_id(self, after: str, limit: int) -> list[DatabaseEntry]:
        """Return the databases whose ids follow `after`. Unlike pages by name, these skip no renamed database."""
        rows = await self.run_statement(
            f"{_SELECT_DATABASES_SQL} WHERE id > ? ORDER BY id LIMIT ?", after, limit
        )
        return [*map(_decode_database_entry, rows)]

    async def list_page(
        self, after: str, limit: int, *, pattern: str = "", offset: int = 0, awake: bool = False
    ) -> list[DatabaseEntry]:
        """Return one page of databases, sorted by name. See `ListDatabases`."""
        condition, values = _name_filter_sql_condition(pattern, awake)
        select = f"{_SELECT_DATABASES_SQL} WHERE name > ? AND {condition} ORDER BY name LIMIT ? OFFSET ?"
        return [
            _decode_database_entry(row)
            for row in await self.run_statement(select, after, *values, limit, offset)
        ]

    async def count_databases(self, pattern: str = "", *, awake: bool = False) -> int:
        """Return the number of databases that match a GLOB pattern. Counting all databases needs no table scan."""
        condition, values = _name_filter_sql_condition(pattern, awake)
        select = f"SELECT count(*) FROM databases WHERE {condition}"
        ((count,),) = await self.run_statement(
            select if values or awake else "SELECT databases FROM totals", *values
        )
        assert isinstance(count, int), "the table is STRICT"
        return count

    async def list_databases_using_followers(
        self, followers: Collection[str], after: str, limit: int
    ) -> list[DatabaseEntry]:
        """Return one page of the databases in which one of the followers is a member, sorted by name."""
        condition, values = _has_follower_sql_condition(followers)
        select = f"{_SELECT_DATABASES_SQL} WHERE name > ? AND ({condition}) ORDER BY name LIMIT ?"
        return [
            _decode_database_entry(row) for row in await self.run_statement(select, after, *values, limit)
        ]

    async def count_databases_using_followers(self, followers: Collection[str]) -> int:
        """Return the number of databases in which one of the followers is a member."""
        condition, values = _has_follower_sql_condition(followers)
        ((count,),) = await self.run_statement(f"SELECT count(*) FROM databases WHERE {condition}", *values)
        assert isinstance(count, int), "a count is an integer"
        return count

    async def has_regional_database_using(self, region: str, followers: Collection[str]) -> bool:
        """Return whether one of the followers is a member of a database whose followers belong in `region`."""
        condition, values = _has_follower_sql_condition(followers)
        select = (
            f"SELECT 1 FROM databases WHERE durability = 'region' AND region = ? AND ({condition}) LIMIT 1"
        )
        return bool(await self.run_statement(select, region, *values))

    async def moving_database_names(self) -> list[str]:
        """Return the databases that have an unfinished move."""
        return [
            str(name)
            for (name,) in await self.run_statement("SELECT name FROM databases WHERE moving_to != ''")
        ]

    async def follower_region_sets(self) -> list[tuple[str, ...]]:
        """Return each set of regions to which some database's followers are confined."""
        rows = await self.run_statement(
            "SELECT DISTINCT iif(durability = 'region', region, allowed_regions) FROM databases"
            " WHERE durability = 'region' OR allowed_regions != ''"
        )
        return [_decode_regions(regions) for (regions,) in rows]

    async def residency_rules(self) -> list[tuple[str, ...]]:
        """Return each set of allowed regions that some database has."""
        rows = await self.run_statement(
            "SELECT DISTINCT allowed_regions FROM databases WHERE allowed_regions != ''"
        )
        return [_decode_regions(regions) for (regions,) in rows]

    async def add_replica_regions(self, regions: Sequence[str]) -> None:
        """Add `regions` to the replica regions of the databases that are not awake.

        Each database gets only the regions that its replication setting asks for.
        """
        for replication, replicas, allowed in await self.run_statement(
            "SELECT DISTINCT replication, replicas, allowed_regions FROM databases"
        ):
            before = _decode_regions(replicas)
            wanted = ReplicationSetting.parse(str(replication)).wanted_replica_regions(
                only_allowed({*regions, *before}, _decode_regions(allowed))
            )
            if not {*wanted} <= {*before}:
                update = (
                    "UPDATE databases SET replicas = ? WHERE replication = ? AND "
                    f"replicas = ? AND allowed_regions = ? AND NOT {_IS_AWAKE_SQL_CONDITION}"
                )
                await self.run_statement(update, ",".join(wanted), replication, replicas, allowed)

    async def delete(self, entry: DatabaseEntry, deleted_us: int, then: Sequence[Statement] = ()) -> None:
        """Replace a database with its tombstone, which frees its name. `then` joins the transaction."""
        members = msgspec.msgpack.encode(entry.members)
        insert = "INSERT OR IGNORE INTO deleted (id, members, deleted_us) VALUES (?, ?, ?)"
        await self.run_statements(
            Statement(insert, (entry.database_id, members, deleted_us)),
            Statement(
                f"INSERT OR IGNORE INTO former (id, became, {_COLUMNS_KEPT_FOR_UNDELETE})"
                f" SELECT id, '', {_COLUMNS_KEPT_FOR_UNDELETE} FROM databases WHERE id = ?",
                (entry.database_id,),
            ),
            Statement("DELETE FROM databases WHERE id = ?", (entry.database_id,)),
            Statement("DELETE FROM rebuilt WHERE id = ?", (entry.database_id,)),
            *then,
        )

    async def tombstone_ids(self, until_us: int = (1 << 63) - 1) -> list[str]:
        """Return the ids of the databases that were deleted at or before `until_us`, oldest first."""
        rows = await self.run_statement(
            "SELECT id FROM deleted WHERE deleted_us <= ? ORDER BY deleted_us", until_us
        )
        return [str(row[0]) for row in rows]

    async def find_tombstones(self, database_ids: Collection[str]) -> list[Tombstone]:
        rows = await self.run_statement(
            "SELECT id, members, deleted_us FROM deleted WHERE id IN (SELECT value FROM json_each(?))",
            msgspec.json.encode([*database_ids]).decode(),
        )
        return [*map(_decode_tombstone, rows)]

    async def tombstones_awaiting_follower_drop(self) -> list[Tombstone]:
        """Return one page of tombstones, oldest first, of deleted databases whose data the followers may still hold."""
        rows = await self.run_statement(
            "SELECT id, members, deleted_us FROM deleted WHERE NOT told ORDER BY deleted_us LIMIT ?",
            limits.CATALOGUE_ROWS_PER_QUERY,
        )
        return [_decode_tombstone(row) for row in rows]

    async def forget_follower(self, follower: str) -> None:
        """Record that a follower has no data any more, so that no deletion or erasure waits for it."""
        condition, values = _has_follower_sql_condition([follower])
        select = f"SELECT id, members, deleted_us FROM deleted WHERE {condition} LIMIT ?"
        while rows := await self.run_statement(select, *values, limits.CATALOGUE_ROWS_PER_QUERY):
            updates = []
            for one in map(_decode_tombstone, rows):
                sets = one.members.voting_sets if one.members else ()
                rest = Members(*(tuple(it for it in some if it.follower != follower) for some in sets))
                update = "UPDATE deleted SET members = ? WHERE id = ?"
                updates.append(Statement(update, (_encode_members(rest), one.database_id)))
            await self.run_statements(*updates)
        await self.run_statement("DELETE FROM erasure_steps WHERE place = ?", follower)

    async def mark_dropped_by_followers(self, database_id: str) -> None:
        """Record that all followers have dropped a deleted database."""
        await self.run_statement("UPDATE deleted SET told = 1 WHERE id = ?", database_id)

    async def find_last_deleted_database(self, name: str) -> DeletedDatabase | None:
        """Return the most recently deleted database whose name or id is `name`, or None.

        Databases that have been undeleted since are skipped.
        """
        rows = await self.run_statement(
            f"SELECT {_COLUMNS_KEPT_FOR_UNDELETE}, id, members, deleted_us FROM former JOIN deleted USING (id) "
            "WHERE (?1 IN (id, name) OR id = (SELECT became FROM former WHERE id = ?1)) AND became = '' "
            "ORDER BY former.rowid DESC LIMIT 1",  # a clock may have been wrong
            name,
        )
        if not rows:
            return None
        name, region, replication, placement, durability, allowed, stored_limits = map(str, rows[0][:-3])
        return DeletedDatabase(
            name,
            region,
            replication,
            placement,
            durability,
            allowed,
            _decode_limits(stored_limits),
            _decode_tombstone(rows[0][-3:]),
        )

    async def add_abandoned_fork_tombstone(self, database_id: str, deleted_us: int) -> None:
        """Add a tombstone for a fork whose creation was abandoned, so that the creation can no longer finish.

        Do nothing if the fork is in the catalogue.
        """
        await self.run_statement(
            "INSERT OR IGNORE INTO deleted (id, members, deleted_us) "
            "SELECT ?1, NULL, ?2 WHERE NOT EXISTS (SELECT 1 FROM databases WHERE id = ?1)",
            database_id,
            deleted_us,
        )

    async def remove_tombstone(self, database_id: str) -> None:
        """Remove a deleted database's tombstone, unless followers may still hold the database's data.

        Call this once its objects are gone from cold storage. An undeleted database can still be found by its
        former id afterwards.
        """
        await self.run_statements(
            Statement("DELETE FROM deleted WHERE id = ? AND told", (database_id,)),
            Statement(
                "DELETE FROM former WHERE id = ?1 AND became = '' AND NOT EXISTS (SELECT 1 FROM deleted WHERE id = ?1)",
                (database_id,),
            ),
            Statement(
                "DELETE FROM forks WHERE id = ?1 AND NOT EXISTS"
                " (SELECT 1 FROM deleted WHERE id = ?1 UNION ALL SELECT 1 FROM former WHERE id = ?1)",
                (database_id,),
            ),
        )

    async def has_recorded_system_rebuild(self, system_id: str) -> bool:
        """Return whether the catalogue has already recorded that this system was rebuilt from cold storage."""
        return bool(await self.run_statement("SELECT id FROM systems WHERE id = ?", system_id))

    async def record_system_rebuild(self, system_id: str) -> None:
        """Record that the whole system was rebuilt from cold storage.

        One transaction marks each database's recovery point as unread, lets it hibernate, and clears the follower
        memberships of all databases and tombstones. The catalogue's history then diverges from the lost system's.
        """
        insert = "INSERT OR REPLACE INTO rebuilt (id, rebuilt) SELECT id, ? FROM databases"
        await self.run_statements(
            Statement("INSERT INTO systems (id) VALUES (?)", (system_id,)),
            Statement("UPDATE databases SET members = NULL, hosts = '{}', state = 'creating'", ()),
            Statement("UPDATE deleted SET members = NULL", ()),
            Statement("DELETE FROM gateways", ()),  # nobody has asked to open ports on these machines
            Statement("DELETE FROM backups", ()),
            Statement("DELETE FROM erasure_steps WHERE place GLOB 'follower:*'", ()),  # the followers are new
            Statement(insert, (msgspec.json.encode(UNREAD_RECOVERY_POINT).decode(),)),
        )

    async def record_database_rebuild(self, database_id: str, rebuilt: RecoveryPoint) -> None:
        """Record a database's rebuild from cold storage: store its recovery point and clear its members, atomically."""
        insert = "INSERT OR REPLACE INTO rebuilt (id, rebuilt) VALUES (?, ?)"
        await self.run_statements(
            Statement(f"UPDATE databases SET {_CLEAR_MEMBERS_SQL} WHERE id = ?", (database_id,)),
            Statement(insert, (database_id, msgspec.json.encode(rebuilt).decode())),
        )

    async def run_statement(self, sql: str, *params: Value) -> Sequence[tuple[Value, ...]]:
        """Run one statement and return its rows. A SELECT runs on a read connection."""
        return await self.run_statements(Statement(sql, params), expect_read=sql.startswith("SELECT"))

    async def run_statements(
        self, *statements: Statement, expect_read: bool = False
    ) -> Sequence[tuple[Value, ...]]:
        """Run statements in one transaction, and return the rows of the last."""
        mode = Mode.RUN if len(statements) == 1 else Mode.BATCH
        seconds = DEFAULT_CONFIG.query_seconds
        query = Query(self.database_id, mode, statements, "", seconds, True, expect_read=expect_read)
        answer = await self._run_query(query)
        if expect_read and answer == RESEND_AS_WRITE_RESPONSE:
            return await self.run_statements(*statements)
        if isinstance(answer, Failure):
            raise error_from_failure(answer)
        return answer.results[-1].rows


def _name_filter_sql_condition(pattern: str, awake: bool) -> tuple[str, tuple[Value, ...]]:
    condition = _IS_AWAKE_SQL_CONDITION if awake else "TRUE"
    matches, globs = glob_sql_condition(pattern)
    return f"{condition} AND {matches}", globs


def _has_follower_sql_condition(followers: Collection[str]) -> tuple[str, list[bytes]]:
    """Return an SQL condition and its parameters for the databases that have one of the followers as a member.

    An encoded name begins with its length, so `follower:1` does not match `follower:10`.
    """
    names = [msgspec.msgpack.encode(one) for one in followers]
    return " OR ".join(["instr(members, ?)"] * len(names)) or "FALSE", names


def _encode_members(members: Members | None) -> bytes | None:
    return None if members is None else msgspec.msgpack.encode(members)


def _encode_limits(current: VersionedLimits) -> str:
    return msgspec.json.encode(current).decode() if current.version else "{}"


def _decode_limits(text: Value) -> VersionedLimits:
    try:
        return NO_LIMITS if text == "{}" else msgspec.json.decode(str(text), type=VersionedLimits)
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            "the catalogue of databases", "a database's limits", "the limits cannot be decoded"
        ) from error


def _decode_regions(text: Value) -> tuple[str, ...]:
    return tuple(one for one in str(text).split(",") if one)


def _decode_tombstone(row: Sequence[Value]) -> Tombstone:
    database_id, members, deleted_us = row
    assert isinstance(deleted_us, int), "the table is STRICT"
    return Tombstone(str(database_id), _decode_members(members), deleted_us)


def _decode_members(encoded: Value) -> Members | None:
    if not isinstance(encoded, bytes):
        return None
    try:
        return msgspec.msgpack.decode(encoded, type=Members | None)
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            "the catalogue of databases", "a database's list of followers", "the list cannot be decoded"
        ) from error


def _decode_recovery_point(encoded: Value) -> RecoveryPoint | None:
    if encoded is None:
        return None
    try:
        return msgspec.json.decode(str(encoded), type=RecoveryPoint)
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            "the catalogue of databases", "a database's recovery record", "the record cannot be decoded"
        ) from error


def _decode_fork_origin(parent: Value, bookmark: Value, time_us: Value) -> Fork | None:
    return Fork(str(parent), str(bookmark), time_us) if isinstance(time_us, int) else None


def _decode_database_entry(row: tuple[Value, ...]) -> DatabaseEntry:
    database_id, name, members, region, replicas, replication, created_us = row[:7]
    state_name, placement, hosts, durability, allowed_regions, moving_to, stored_limits, *fork, rebuilt = row[
        7:
    ]
    assert isinstance(created_us, int), "the table is STRICT"
    state = DatabaseState(str(state_name))
    entry = DatabaseEntry(
        str(database_id),
        str(name),
        _decode_members(members),
        str(region),
        _decode_regions(replicas),
        str(replication),
        created_us,
        _decode_fork_origin(*fork),
        not state.is_awake,
        _decode_recovery_point(rebuilt),
        str(placement),
        state=state,
        durability=str(durability),
        allowed_regions=_decode_regions(allowed_regions),
        moving_to=str(moving_to),
        limits=_decode_limits(stored_limits),
    )
    return (
        entry
        if hosts == "{}"
        else entry.with_host_actor_assignments(msgspec.json.decode(str(hosts), type=dict[str, str]))
    )
