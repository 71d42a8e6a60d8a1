"""Create, update and drop vector indexes in short transactions (docs/internals/vector-indexes.md)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, cast

import apsw
import msgspec

from raylite.actors.features.vectors import catalog, vec1
from raylite.actors.features.vectors import schema as vector_schema
from raylite.actors.features.vectors.catalog import BUILDS, CREATE_CATALOG, MODELS, Build, column_key
from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.policies import limits
from raylite.policies.features.vectors import (
    ELEMENT_BYTES,
    MIN_OVERSAMPLING,
    REQUESTS,
    IndexRequest,
    is_internal,
    is_vector_sql,
)
from raylite.policies.query import Value
from raylite.policies.sql.tokens import quoted

_FIRST_ROWID: Final = -(1 << 63)
_LAST_ROWID: Final = (1 << 63) - 1
_COLUMN: Final = """SELECT t.name, c.name FROM pragma_table_list(?1) AS t, pragma_table_xinfo(?1) AS c
    WHERE t.type = 'table' AND NOT t.wr AND c.name = ?2 COLLATE NOCASE
    AND NOT EXISTS (SELECT 1 FROM pragma_table_xinfo(?1) WHERE name = '_rowid_' COLLATE NOCASE)"""
_LISTED: Final = "IN (SELECT value FROM json_each(?))"
_REQUESTED_COLUMNS: Final = f"""SELECT r.rowid, t.rowid, c.cid, (SELECT count(*) FROM pragma_table_xinfo(t.name))
    FROM {REQUESTS} AS r CROSS JOIN sqlite_schema AS t CROSS JOIN pragma_table_xinfo(t.name) AS c
    WHERE t.type = 'table' AND r.table_name = t.name AND r.column_name = c.name"""
_RENAME_REQUEST: Final = f"""UPDATE OR REPLACE {REQUESTS} AS r SET table_name = t.name, column_name = c.name
    FROM sqlite_schema AS t CROSS JOIN pragma_table_xinfo(t.name) AS c
    WHERE r.rowid = ?1 AND t.rowid = ?2 AND c.cid = ?3 AND (SELECT count(*) FROM pragma_table_xinfo(t.name)) = ?4
    AND NOT (r.table_name = t.name AND r.column_name = c.name)"""

RequestedColumn = Row
"""A column's identity across renames: its table's rowid in the schema, its number, and the table's column count."""


class VectorIndexer:
    """Builds, updates and drops vector indexes. The caller provides the transaction and bypasses the authorizer."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._readable: set[int] = set()
        self._unreadable: dict[int, str] = {}
        self._repaired: set[tuple[bytes, bytes]] = set()
        self._turn = 0
        self._has_current_triggers = False

    def has_catalog(self) -> bool:
        """Return whether the database has an index or a request for one."""
        return any(catalog.has_table(self._connection, one) for one in (BUILDS, REQUESTS))

    def step(self) -> bool:
        """Do one bounded unit of index maintenance. Return False if there was nothing to do.

        Only reads may run before the commit. vec1 buffers new entries and writes them at the next savepoint or
        commit. If that write fails at a savepoint, vec1 frees the buffer twice and the process crashes.
        """
        builds = catalog.builds(self._connection)
        if (obsolete := next((one for one in builds if _is_obsolete(one, builds)), None)) is not None:
            self._drop(obsolete)
        elif (outdated := self._find_outdated(builds)) is not None:
            self._recover(outdated, builds)
        elif waiting := catalog.requests(self._connection, limit=1):
            self._run(f"DELETE FROM {REQUESTS} WHERE rowid = (SELECT min(rowid) FROM {REQUESTS})")
            if waiting[0] is not None:
                self._repaired.discard(column_key(waiting[0]))
                self._apply(waiting[0], builds)
        elif (unreadable := next((one for one in builds if not self._is_readable(one)), None)) is not None:
            self._repair(unreadable)
        elif behind := [one for one in builds if self._has_backlog(one)]:
            self._turn += 1
            self._update(behind[self._turn % len(behind)])
        else:
            for table in (REQUESTS,) if builds else (REQUESTS, BUILDS, MODELS):
                self._run(f"DROP TABLE IF EXISTS {table}")
            return False
        return True

    def requested_columns(self) -> dict[int, RequestedColumn]:
        """Return the column of each waiting request by the request's rowid. See `follow_schema`."""
        if not catalog.has_table(self._connection, REQUESTS):
            return {}
        return {cast("int", row[0]): row[1:] for row in self._run(_REQUESTED_COLUMNS)}

    def follow_schema(self, requested: dict[int, RequestedColumn]) -> None:
        """Adapt the indexes to a user's statement that has renamed something or created a trigger.

        Args:
            requested: The result of `requested_columns` before the statement.
        """
        for rowid, column in requested.items():
            self._run(_RENAME_REQUEST, rowid, *column)
        for build in catalog.builds(self._connection):
            if build.table:
                self._run_all(vector_schema.trigger_statements(self._connection, build))

    def _find_outdated(self, builds: list[Build]) -> Build | None:
        """Return a build whose triggers were outdated when the database opened. Later DDL keeps them current."""
        if not self._has_current_triggers:
            for build in builds:
                if vector_schema.trigger_statements(self._connection, build):
                    return build
            self._has_current_triggers = True
        return None

    def _recover(self, build: Build, builds: list[Build]) -> None:
        """Renew triggers that release 0.2.0 left outdated. If they can have missed rows, build the index again."""
        is_newest = not any(one.id > build.id and column_key(one) == column_key(build) for one in builds)
        may_lack_rows = build.trained_rows and vector_schema.is_preceded(self._connection, build)
        self._run_all(vector_schema.trigger_statements(self._connection, build))
        if may_lack_rows and is_newest:
            self._create(catalog.request_of(self._connection, build))

    def _apply(self, request: IndexRequest, builds: list[Build]) -> None:
        if not request.dimensions:
            for build in builds:
                if column_key(build) == column_key(request):
                    self._drop(build)
        elif not (is_internal(request.table) or request.table.lower().startswith("sqlite_")):
            for table, column in self._run(_COLUMN, request.table, request.column):
                self._run("SAVEPOINT request")
                try:
                    self._create(msgspec.structs.replace(request, table=table, column=column))
                except (
                    apsw.SQLError,
                    UnicodeDecodeError,
                ):  # a retry would fail too, and block later requests
                    self._run("ROLLBACK TO request")

    def _create(self, request: IndexRequest, problem: str = "") -> None:
        if request.model is not None:
            problem = vec1.model_problem(request.model, request.metric, request.dimensions)
        if problem or request.model is None:
            request = request.untrained()
        else:
            request = msgspec.structs.replace(
                request,
                trained_rows=max(1, request.trained_rows),
                probes=min(max(1, request.probes), limits.VECTOR_BUCKETS),
                oversampling=min(max(MIN_OVERSAMPLING, request.oversampling), limits.VECTOR_CANDIDATES),
            )
        fields = (
            request.metric, request.dimensions, request.trained_rows, request.probes, request.oversampling,
            request.recall, None if request.model is None else _FIRST_ROWID, problem,
        )  # fmt: skip
        self._run(CREATE_CATALOG)
        self._run(f"INSERT INTO {BUILDS} VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?)", *fields)
        build = Build(self._connection.last_insert_rowid(), *fields, request.table, request.column)
        self._run_all(vector_schema.create_statements(build))
        self._run_all(vector_schema.trigger_statements(self._connection, build))
        if request.model is not None:
            self._run(f"INSERT INTO {MODELS} VALUES (?, ?)", build.id, request.model)
            self._run(vec1.create_table(build.name), request.model)

    def _drop(self, build: Build) -> None:
        self._run_all(vector_schema.drop_statements(build))
        for table in (BUILDS, MODELS):
            self._run(f"DELETE FROM {table} WHERE id = ?", build.id)
        self._readable.discard(build.id)  # the next build can get the same id
        self._unreadable.pop(build.id, None)

    def _is_readable(self, build: Build) -> bool:
        """Return whether vec1 can read a build. Each is tried once, because another version may have written it."""
        if build.trained_rows and build.id not in self._readable:
            try:
                self._run(f"SELECT rowid FROM {build.name}(zeroblob({ELEMENT_BYTES * build.dimensions}), 1)")
            except apsw.Error as error:
                self._note_unreadable(build, error)
            self._readable.add(build.id)
        return build.id not in self._unreadable

    def _note_unreadable(self, build: Build, error: apsw.Error) -> None:
        if not vec1.is_unreadable(error):
            raise error
        self._unreadable[build.id] = f"vec1 cannot use the index: {error}"

    def _repair(self, build: Build) -> None:
        """Build the index again from its model and the table. If that failed before, fall back to exact search."""
        request, problem = catalog.request_of(self._connection, build), self._unreadable[build.id]
        if column_key(build) in self._repaired:
            request = request.untrained()
        self._drop(build)
        self._create(request, problem)
        self._repaired.add(column_key(build))

    def _has_backlog(self, build: Build) -> bool:
        if not build.trained_rows:
            return False
        backlog = f"SELECT 1 FROM {build.pending} LIMIT 1 OFFSET {limits.VECTOR_PENDING_ROWS - 1}"
        return build.next_rowid is not None or bool(self._run(backlog))

    def _update(self, build: Build) -> None:
        """Index a bounded number of changed rows, and of rows that the build has not reached."""
        size = min(limits.VECTOR_STEP_ROWS, limits.VECTOR_STEP_BYTES // (ELEMENT_BYTES * build.dimensions))
        taken = self._run(f"SELECT id FROM {build.pending} ORDER BY id LIMIT ?", size // 2)
        changed = [cast("int", rowid) for (rowid,) in taken]
        reached = [one for one in changed if build.next_rowid is None or one < build.next_rowid]
        listed = msgspec.json.encode(reached).decode()
        rows = self._vectors(build, _LISTED, listed)
        if build.next_rowid is not None:
            count = size - len(reached)
            later = self._vectors(build, ">= ? ORDER BY t._rowid_ LIMIT ?", build.next_rowid, count)
            last = cast("int", later[-1][0]) if len(later) == count else _LAST_ROWID
            next_rowid = None if last == _LAST_ROWID else last + 1
            self._run(f"UPDATE {BUILDS} SET next_rowid = ? WHERE id = ?", next_rowid, build.id)
            rows += later
        if changed:
            self._run(f"DELETE FROM {build.pending} WHERE id <= ?", changed[-1])
        try:
            self._run(f"DELETE FROM {build.name} WHERE rowid {_LISTED}", listed)
            # A statement that inserts several rows would open a savepoint.
            insert = f"INSERT INTO {build.name} (rowid, vector) VALUES (?, ?)"
            self._connection.cursor().executemany(insert, [one for one in rows if one[1] is not None])
        except apsw.Error as error:
            self._note_unreadable(build, error)
            raise

    def _vectors(self, build: Build, condition: str, *params: Value) -> list[Row]:
        """Return rowids and vectors. A value that was stored before the index existed may be no vector."""
        column = f"t.{quoted(build.column)}"
        vector = f"CASE WHEN {is_vector_sql(column, build.dimensions)} THEN {column} END"
        return self._run(
            f"SELECT t._rowid_, {vector} FROM {quoted(build.table)} AS t WHERE t._rowid_ {condition}", *params
        )

    def _run_all(self, statements: Iterable[str]) -> None:
        for sql in statements:
            self._run(sql)

    def _run(self, sql: str, *params: Value) -> list[Row]:
        return list(self._connection.execute(sql, params, can_cache=False))


def _is_obsolete(build: Build, builds: list[Build]) -> bool:
    """Return whether a build's table has been dropped, or a newer build replaces it."""
    newer = [one for one in builds if one.id > build.id and column_key(one) == column_key(build)]
    is_complete = build.next_rowid is None
    return not build.table or any(one.next_rowid is None or not is_complete for one in newer)
