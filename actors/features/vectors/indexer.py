"""Create, update and drop vector indexes in short transactions (docs/internals/vector-indexes.md)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, cast

import apsw
import msgspec

from raylite.actors.features.vectors import catalog, vec1
from raylite.actors.features.vectors import schema as vector_schema
from raylite.actors.features.vectors.catalog import (
    CREATE_CATALOG_SQL,
    INDEX_BUILDS_TABLE,
    TRAINED_MODELS_TABLE,
    VectorIndexBuild,
    case_folded_column_key,
)
from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.protocol import limits
from raylite.protocol.features.vectors import (
    INDEX_DDL_REQUESTS_TABLE,
    MIN_RERANK_CANDIDATES_PER_RESULT,
    VECTOR_ELEMENT_BYTES,
    VectorIndexRequest,
    is_vector_index_object,
    valid_vector_condition_sql,
)
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import quote_identifier

_MIN_ROWID: Final = -(1 << 63)
_MAX_ROWID: Final = (1 << 63) - 1
_INDEXABLE_COLUMN_SQL: Final = """SELECT t.name, c.name
    FROM temp.pragma_table_list(?1) AS t, temp.pragma_table_xinfo(?1) AS c
    WHERE t.type = 'table' AND NOT t.wr AND c.name = ?2 COLLATE NOCASE
    AND NOT EXISTS (SELECT 1 FROM temp.pragma_table_xinfo(?1) WHERE name = '_rowid_' COLLATE NOCASE)"""
_IN_JSON_ARRAY_SQL: Final = "IN (SELECT value FROM temp.json_each(?))"
_COLUMNS_AWAITING_INDEX_SQL: Final = f"""SELECT r.rowid, t.rowid, c.cid,
    (SELECT count(*) FROM temp.pragma_table_xinfo(t.name))
    FROM {INDEX_DDL_REQUESTS_TABLE} AS r CROSS JOIN sqlite_schema AS t CROSS JOIN temp.pragma_table_xinfo(t.name) AS c
    WHERE t.type = 'table' AND r.table_name = t.name AND r.column_name = c.name"""
_UPDATE_INDEX_REQUEST_NAMES_SQL: Final = f"""UPDATE OR REPLACE {INDEX_DDL_REQUESTS_TABLE} AS r
    SET table_name = t.name, column_name = c.name
    FROM sqlite_schema AS t CROSS JOIN temp.pragma_table_xinfo(t.name) AS c
    WHERE r.rowid = ?1 AND t.rowid = ?2 AND c.cid = ?3 AND (SELECT count(*) FROM temp.pragma_table_xinfo(t.name)) = ?4
    AND NOT (r.table_name = t.name AND r.column_name = c.name)"""

RenameProofColumnId = Row
"""Identifies a column even after a rename.

It holds the table's rowid in `sqlite_schema`, the column's number, and the table's column count.
"""


class VectorIndexer:
    """Builds, updates and drops vector indexes. The caller provides the transaction and bypasses the authorizer."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._checked_build_ids: set[int] = set()
        self._read_errors_by_build_id: dict[int, str] = {}
        self._columns_with_rebuilt_index: set[tuple[bytes, bytes]] = set()
        self._round_robin_counter = 0
        self._are_triggers_up_to_date = False

    def has_catalog_tables(self) -> bool:
        """Return whether the database has a vector index, or a queued request to create or drop one."""
        return any(
            catalog.has_table(self._connection, one) for one in (INDEX_BUILDS_TABLE, INDEX_DDL_REQUESTS_TABLE)
        )

    def run_maintenance_step(self) -> bool:
        """Do one bounded step of building, updating or dropping a vector index. Return False if there was none.

        The caller must not write between this call and the commit. The vec1 extension writes its buffered
        entries at the next savepoint or commit. If that fails at a savepoint, vec1 frees the buffer twice and
        the process crashes.
        """
        builds = catalog.read_index_builds(self._connection)
        if (obsolete := next((one for one in builds if _is_build_obsolete(one, builds)), None)) is not None:
            self._drop_index_build(obsolete)
        elif (outdated := self._find_build_with_outdated_triggers(builds)) is not None:
            self._recreate_outdated_triggers(outdated, builds)
        elif waiting := catalog.read_index_requests(self._connection, limit=1):
            self._execute_sql(
                f"DELETE FROM {INDEX_DDL_REQUESTS_TABLE} "
                f"WHERE rowid = (SELECT rowid FROM {INDEX_DDL_REQUESTS_TABLE} {catalog.INDEX_REQUEST_ORDER_SQL})"
            )
            if waiting[0] is not None:
                self._columns_with_rebuilt_index.discard(case_folded_column_key(waiting[0]))
                self._apply_index_request(waiting[0], builds)
        elif (
            unreadable := next((one for one in builds if not self._can_vec1_read_index(one)), None)
        ) is not None:
            self._rebuild_unreadable_index(unreadable)
        elif behind := [one for one in builds if self._has_indexing_backlog(one)]:
            self._round_robin_counter += 1
            self._index_pending_rows(behind[self._round_robin_counter % len(behind)])
        else:
            for table in (
                (INDEX_DDL_REQUESTS_TABLE,)
                if builds
                else (INDEX_DDL_REQUESTS_TABLE, INDEX_BUILDS_TABLE, TRAINED_MODELS_TABLE)
            ):
                self._execute_sql(f"DROP TABLE IF EXISTS {table}")
            return False
        return True

    def is_indexable(self, table: str, column: str) -> bool:
        """Return whether the column belongs to an ordinary table whose rowids can be selected."""
        return bool(self._execute_sql(_INDEXABLE_COLUMN_SQL, table, column))

    def apply_untrained_request(self, request: VectorIndexRequest) -> None:
        """Replace or drop a column's index at once, and discard a queued request for it.

        Without a model, this gives vec1 nothing to write, so it is safe inside a client's transaction.
        """
        if catalog.has_table(self._connection, INDEX_DDL_REQUESTS_TABLE):
            delete = f"DELETE FROM {INDEX_DDL_REQUESTS_TABLE} WHERE table_name = ? AND column_name = ?"
            self._execute_sql(delete, request.table, request.column)
        drop = VectorIndexRequest(request.table, request.column)
        self._apply_index_request(drop, catalog.read_index_builds(self._connection))
        if request.dimensions:
            self._create_index_build(request.as_untrained_request())

    def read_columns_awaiting_index(self) -> dict[int, RenameProofColumnId]:
        """Return the column that each queued index request refers to, keyed by the request's rowid.

        See `adapt_to_schema_change`.
        """
        if not catalog.has_table(self._connection, INDEX_DDL_REQUESTS_TABLE):
            return {}
        return {cast("int", row[0]): row[1:] for row in self._execute_sql(_COLUMNS_AWAITING_INDEX_SQL)}

    def adapt_to_schema_change(self, requested: dict[int, RenameProofColumnId]) -> None:
        """Adapt the indexes to a user's statement that has renamed something or created a trigger.

        Args:
            requested: The result of `read_columns_awaiting_index` before the statement.
        """
        for rowid, column in requested.items():
            self._execute_sql(_UPDATE_INDEX_REQUEST_NAMES_SQL, rowid, *column)
        for build in catalog.read_index_builds(self._connection):
            if build.table:
                self._execute_statements(vector_schema.trigger_recreation_statements(self._connection, build))

    def _find_build_with_outdated_triggers(self, builds: list[VectorIndexBuild]) -> VectorIndexBuild | None:
        """Return an index version whose triggers were already outdated when the database was opened, if any.

        Later schema changes keep the triggers up to date.
        """
        if not self._are_triggers_up_to_date:
            for build in builds:
                if vector_schema.trigger_recreation_statements(self._connection, build):
                    return build
            self._are_triggers_up_to_date = True
        return None

    def _recreate_outdated_triggers(self, build: VectorIndexBuild, builds: list[VectorIndexBuild]) -> None:
        """Recreate a vector index's triggers, which raylite 0.2.0 did not update after schema changes.

        If the old triggers can have missed row changes, also build the index again.
        """
        is_newest = not any(
            one.id > build.id and case_folded_column_key(one) == case_folded_column_key(build)
            for one in builds
        )
        may_lack_rows = build.training_row_count and vector_schema.has_user_trigger_firing_first(
            self._connection, build
        )
        self._execute_statements(vector_schema.trigger_recreation_statements(self._connection, build))
        if may_lack_rows and is_newest:
            self._create_index_build(catalog.index_request_from_build(self._connection, build))

    def _apply_index_request(self, request: VectorIndexRequest, builds: list[VectorIndexBuild]) -> None:
        if not request.dimensions:
            for build in builds:
                if case_folded_column_key(build) == case_folded_column_key(request):
                    self._drop_index_build(build)
        elif not (is_vector_index_object(request.table) or request.table.lower().startswith("sqlite_")):
            for table, column in self._execute_sql(_INDEXABLE_COLUMN_SQL, request.table, request.column):
                self._execute_sql("SAVEPOINT request")
                try:
                    self._create_index_build(msgspec.structs.replace(request, table=table, column=column))
                except (apsw.SQLError, UnicodeDecodeError):
                    # A retry would fail too, and block later requests.
                    self._execute_sql("ROLLBACK TO request")

    def _create_index_build(self, request: VectorIndexRequest, problem: str = "") -> None:
        if request.trained_index_model is not None:
            problem = vec1.describe_invalid_trained_model(
                request.trained_index_model, request.metric, request.dimensions
            )
        if problem or request.trained_index_model is None:
            request = request.as_untrained_request()
        else:
            request = msgspec.structs.replace(
                request,
                trained_rows=max(1, request.trained_rows),
                buckets_per_search=min(max(1, request.buckets_per_search), limits.MAX_VECTOR_INDEX_BUCKETS),
                rerank_candidates_per_result=min(
                    max(MIN_RERANK_CANDIDATES_PER_RESULT, request.rerank_candidates_per_result),
                    limits.VECTOR_CANDIDATES,
                ),
            )
        fields = (
            request.metric, request.dimensions, request.trained_rows, request.buckets_per_search,
            request.rerank_candidates_per_result,
            request.measured_recall, None if request.trained_index_model is None else _MIN_ROWID, problem,
        )  # fmt: skip
        self._execute_sql(CREATE_CATALOG_SQL)
        self._execute_sql(f"INSERT INTO {INDEX_BUILDS_TABLE} VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?)", *fields)
        build = VectorIndexBuild(self._connection.last_insert_rowid(), *fields, request.table, request.column)
        self._execute_statements(vector_schema.index_creation_statements(build))
        self._execute_statements(vector_schema.trigger_recreation_statements(self._connection, build))
        if request.trained_index_model is not None:
            self._execute_sql(
                f"INSERT INTO {TRAINED_MODELS_TABLE} VALUES (?, ?)", build.id, request.trained_index_model
            )
            self._execute_sql(vec1.create_table_sql(build.vec1_table_name), request.trained_index_model)

    def _drop_index_build(self, build: VectorIndexBuild) -> None:
        self._execute_statements(vector_schema.index_removal_statements(build))
        for table in (INDEX_BUILDS_TABLE, TRAINED_MODELS_TABLE):
            self._execute_sql(f"DELETE FROM {table} WHERE id = ?", build.id)
        self._checked_build_ids.discard(build.id)  # the next build can get the same id
        self._read_errors_by_build_id.pop(build.id, None)

    def _can_vec1_read_index(self, build: VectorIndexBuild) -> bool:
        """Return whether the vec1 extension can read this index version.

        Each is tested once, because another release of vec1 may have written it.
        """
        if build.training_row_count and build.id not in self._checked_build_ids:
            try:
                self._execute_sql(
                    f"SELECT rowid FROM {build.vec1_table_name}(zeroblob({VECTOR_ELEMENT_BYTES * build.dimensions}), 1)"
                )
            except apsw.Error as error:
                self._mark_build_unreadable(build, error)
            self._checked_build_ids.add(build.id)
        return build.id not in self._read_errors_by_build_id

    def _mark_build_unreadable(self, build: VectorIndexBuild, error: apsw.Error) -> None:
        if not vec1.is_unreadable_index_error(error):
            raise error
        self._read_errors_by_build_id[build.id] = f"vec1 cannot use the index: {error}"

    def _rebuild_unreadable_index(self, build: VectorIndexBuild) -> None:
        """Rebuild a vector index that the vec1 extension cannot read, from its trained model and the table.

        If it has been rebuilt before, drop the model instead, so that searches scan every row.
        """
        request = catalog.index_request_from_build(self._connection, build)
        problem = self._read_errors_by_build_id[build.id]
        if case_folded_column_key(build) in self._columns_with_rebuilt_index:
            request = request.as_untrained_request()
        self._drop_index_build(build)
        self._create_index_build(request, problem)
        self._columns_with_rebuilt_index.add(case_folded_column_key(build))

    def _has_indexing_backlog(self, build: VectorIndexBuild) -> bool:
        if not build.training_row_count:
            return False
        backlog = (
            f"SELECT 1 FROM {build.unindexed_rowids_table} LIMIT 1 OFFSET "
            f"{limits.VECTOR_INDEX_UPDATE_THRESHOLD_ROWS - 1}"
        )
        return build.first_unindexed_rowid is not None or bool(self._execute_sql(backlog))

    def _index_pending_rows(self, build: VectorIndexBuild) -> None:
        """Add a bounded batch of rows to a vector index: rows that changed, and rows that were never indexed."""
        size = min(
            limits.VECTOR_BUILD_STEP_ROWS,
            limits.VECTOR_BUILD_STEP_BYTES // (VECTOR_ELEMENT_BYTES * build.dimensions),
        )
        taken = self._execute_sql(
            f"SELECT id FROM {build.unindexed_rowids_table} ORDER BY id LIMIT ?", size // 2
        )
        changed = [cast("int", rowid) for (rowid,) in taken]
        reached = [
            one for one in changed if build.first_unindexed_rowid is None or one < build.first_unindexed_rowid
        ]
        listed = msgspec.json.encode(reached).decode()
        rows = self._read_vectors(build, _IN_JSON_ARRAY_SQL, listed)
        if build.first_unindexed_rowid is not None:
            count = size - len(reached)
            later = self._read_vectors(
                build, ">= ? ORDER BY t._rowid_ LIMIT ?", build.first_unindexed_rowid, count
            )
            last = cast("int", later[-1][0]) if len(later) == count else _MAX_ROWID
            next_rowid = None if last == _MAX_ROWID else last + 1
            self._execute_sql(
                f"UPDATE {INDEX_BUILDS_TABLE} SET next_rowid = ? WHERE id = ?", next_rowid, build.id
            )
            rows += later
        if changed:
            self._execute_sql(f"DELETE FROM {build.unindexed_rowids_table} WHERE id <= ?", changed[-1])
        try:
            self._execute_sql(f"DELETE FROM {build.vec1_table_name} WHERE rowid {_IN_JSON_ARRAY_SQL}", listed)
            # A statement that inserts several rows would open a savepoint.
            insert = f"INSERT INTO {build.vec1_table_name} (rowid, vector) VALUES (?, ?)"
            self._connection.cursor().executemany(insert, [one for one in rows if one[1] is not None])
        except apsw.Error as error:
            self._mark_build_unreadable(build, error)
            raise

    def _read_vectors(self, build: VectorIndexBuild, condition: str, *params: Value) -> list[Row]:
        """Return the rowid and vector of each row that meets `condition`.

        The vector is None if the value is invalid, as one that was stored before the index existed can be.
        """
        column = f"t.{quote_identifier(build.column)}"
        vector = f"CASE WHEN {valid_vector_condition_sql(column, build.dimensions)} THEN {column} END"
        return self._execute_sql(
            f"SELECT t._rowid_, {vector} FROM {quote_identifier(build.table)} AS t WHERE t._rowid_ {condition}",
            *params,
        )

    def _execute_statements(self, statements: Iterable[str]) -> None:
        for sql in statements:
            self._execute_sql(sql)

    def _execute_sql(self, sql: str, *params: Value) -> list[Row]:
        return list(self._connection.execute(sql, params, can_cache=False))


def _is_build_obsolete(build: VectorIndexBuild, builds: list[VectorIndexBuild]) -> bool:
    """Return whether the indexed table has been dropped, or a newer version of the index replaces this one."""
    newer = [
        one
        for one in builds
        if one.id > build.id and case_folded_column_key(one) == case_folded_column_key(build)
    ]
    is_complete = build.first_unindexed_rowid is None
    return not build.table or any(one.first_unindexed_rowid is None or not is_complete for one in newer)
