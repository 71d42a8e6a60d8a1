"""The SQL that creates and drops the tables and triggers of one version of a vector index."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raylite.actors.features.vectors.catalog import VectorIndexBuild
from raylite.actors.features.vectors.functions import ROW_CHANGED_FUNCTION_NAME, VALIDATE_VECTOR_FUNCTION_NAME
from raylite.actors.sqlite.apsw_types import Connection
from raylite.protocol.features.vectors import EXCLUDE_VECTOR_OBJECTS_SQL, squared_norm_sql
from raylite.protocol.sql.tokens import quote_identifier

_TRIGGER_NAME_SUFFIXES: Final = ("insert", "update", "delete", "before_insert", "before_update")
_UNIQUE_CONSTRAINTS_SQL: Final = """SELECT i.name, c.name, c.coll FROM temp.pragma_index_list(?) AS i,
    temp.pragma_index_xinfo(i.name) AS c
    WHERE i.origin != 'c' AND c.key"""
_VECTOR_INDEX_TRIGGERS_SQL: Final = (
    "SELECT sql FROM sqlite_schema WHERE type = 'trigger' AND name GLOB ? ORDER BY rowid"
)
_USER_TRIGGER_FIRES_FIRST_SQL: Final = f"""SELECT 1 FROM sqlite_schema
    WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE AND {EXCLUDE_VECTOR_OBJECTS_SQL}
    AND rowid > (SELECT min(rowid) FROM sqlite_schema WHERE type = 'trigger' AND name GLOB ?2) LIMIT 1"""


def index_creation_statements(build: VectorIndexBuild) -> Iterator[str]:
    """Yield the SQL that creates the schema objects of an index version, except its triggers and its vec1 table."""
    # Besides tracking the names, this index makes VACUUM keep the rowids of a table without an INTEGER PRIMARY KEY.
    table = quote_identifier(build.table)
    column = quote_identifier(build.column)
    yield f"CREATE INDEX {build.vec1_table_name}_anchor ON {table} ({column}) WHERE 0"
    if build.training_row_count:
        yield f"CREATE TABLE {build.unindexed_rowids_table} (id INTEGER PRIMARY KEY)"


def index_removal_statements(build: VectorIndexBuild) -> Iterator[str]:
    """Yield the SQL that drops all remaining schema objects of one version of a vector index."""
    yield from _drop_trigger_statements(build)
    yield f"DROP INDEX IF EXISTS {build.vec1_table_name}_anchor"
    yield f"DROP TABLE IF EXISTS {build.unindexed_rowids_table}"
    yield f"DROP TABLE IF EXISTS {build.vec1_table_name}"


def has_user_trigger_firing_first(connection: Connection, build: VectorIndexBuild) -> bool:
    """Return whether a user's trigger fires before the vector index's. SQLite fires the newest first.

    With `RAISE(IGNORE)` or a failure, such a trigger can skip the index's triggers for a row that stays.
    """
    return bool(
        list(
            connection.execute(
                _USER_TRIGGER_FIRES_FIRST_SQL, (build.table, f"{build.vec1_table_name}_*"), can_cache=False
            )
        )
    )


def trigger_recreation_statements(connection: Connection, build: VectorIndexBuild) -> list[str]:
    """Return the SQL that recreates a vector index's triggers, so that they match the table and run first.

    The list is empty if they already do.
    """
    wanted = list(_create_trigger_statements(connection, build))
    stored = [
        sql
        for (sql,) in connection.execute(
            _VECTOR_INDEX_TRIGGERS_SQL, (f"{build.vec1_table_name}_*",), can_cache=False
        )
    ]
    if stored == wanted and not has_user_trigger_firing_first(connection, build):
        return []
    return [*_drop_trigger_statements(build), *wanted]


def _drop_trigger_statements(build: VectorIndexBuild) -> Iterator[str]:
    return (f"DROP TRIGGER IF EXISTS {build.vec1_table_name}_{one}" for one in _TRIGGER_NAME_SUFFIXES)


def _create_trigger_statements(connection: Connection, build: VectorIndexBuild) -> Iterator[str]:
    vec1_table_name = build.vec1_table_name
    table = quote_identifier(build.table)
    column = quote_identifier(build.column)
    new = f"new.{column}"
    is_changed = f"old.{column} IS NOT new.{column} OR old._rowid_ != new._rowid_"
    check = (
        f"SELECT {VALIDATE_VECTOR_FUNCTION_NAME}({build.id}, typeof({new}), length({new}), "
        f"{squared_norm_sql(new, build.dimensions)});"
    )
    mark_new = mark_old = ""
    if build.training_row_count:
        mark_new = _mark_rows_for_reindexing_sql(build, "SELECT new._rowid_ AS id")
        mark_old = _mark_rows_for_reindexing_sql(build, "SELECT old._rowid_ AS id")
        yield f"CREATE TRIGGER {vec1_table_name}_delete AFTER DELETE ON {table} BEGIN {mark_old} END"
        yield from _unique_conflict_triggers_sql(connection, build)
    yield f"CREATE TRIGGER {vec1_table_name}_insert AFTER INSERT ON {table} BEGIN {check} {mark_new} END"
    body = f"{check} {mark_old} {mark_new}"
    yield f"CREATE TRIGGER {vec1_table_name}_update AFTER UPDATE ON {table} WHEN {is_changed} BEGIN {body} END"


def _mark_rows_for_reindexing_sql(build: VectorIndexBuild, select: str) -> str:
    """Return SQL that adds rowids to the table of rows that must be indexed again.

    It avoids OR IGNORE, which the conflict clause of an outer statement overrides.
    """
    pending = build.unindexed_rowids_table
    return (
        f"INSERT INTO {pending} SELECT id FROM ({select}) WHERE id NOT IN {pending} "
        f"AND {ROW_CHANGED_FUNCTION_NAME}() IS NULL;"
    )


def _unique_conflict_triggers_sql(connection: Connection, build: VectorIndexBuild) -> Iterator[str]:
    """Yield SQL for the triggers that mark a row for reindexing when a new row has the same unique key.

    They are needed because REPLACE fires no delete trigger.

    Keys from CREATE UNIQUE INDEX are left out: if that index were dropped, each write would scan the table.
    """
    constraints: dict[object, list[str]] = {}
    columns: dict[str, None] = {}
    table = quote_identifier(build.table)
    for index, name, collation in connection.execute(
        _UNIQUE_CONSTRAINTS_SQL, (build.table,), can_cache=False
    ):
        column = quote_identifier(str(name))
        constraints.setdefault(index, []).append(
            f"t.{column} = new.{column} COLLATE {quote_identifier(str(collation))}"
        )
        columns[column] = None
    marks = " ".join(
        _mark_rows_for_reindexing_sql(
            build, f"SELECT t._rowid_ AS id FROM {table} AS t WHERE {' AND '.join(terms)}"
        )
        for terms in constraints.values()
    )
    if marks:
        yield f"CREATE TRIGGER {build.vec1_table_name}_before_insert BEFORE INSERT ON {table} BEGIN {marks} END"
        event = f"UPDATE OF {', '.join(columns)}"
        yield f"CREATE TRIGGER {build.vec1_table_name}_before_update BEFORE {event} ON {table} BEGIN {marks} END"
