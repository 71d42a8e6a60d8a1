"""Replace the vector indexes in an exported or imported file with requests to build them again.

Exports and imports carry only those requests. An export is then an ordinary SQLite database, and vec1 never reads an
index from a file that a user supplied.
"""

from __future__ import annotations

from typing import Final

import apsw
import msgspec

from raylite.actors.features.vectors import catalog
from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.schema import virtual_table_module
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.vector_guard import creates_index_ddl_requests_table, vector_object_names_in
from raylite.protocol.features.vectors import (
    INDEX_DDL_REQUESTS_SCHEMA_SQL,
    INSERT_INDEX_REQUEST_SQL,
    VECTOR_SCHEMA_OBJECT_PREFIX,
    VectorIndexRequest,
)
from raylite.protocol.sql.tokens import quote_identifier

_IS_VECTOR_SCHEMA_OBJECT_SQL: Final = (
    f"CAST(name AS TEXT) LIKE '{VECTOR_SCHEMA_OBJECT_PREFIX.replace('_', '~_')}%' ESCAPE '~'"
)
_LIST_VECTOR_SCHEMA_OBJECTS_SQL: Final = (
    "SELECT lower(type), CAST(name AS TEXT) FROM sqlite_schema WHERE "
    f"{_IS_VECTOR_SCHEMA_OBJECT_SQL} ORDER BY type = 'table'"
)
_SCHEMA_DEFINITIONS_SQL: Final = (
    "SELECT CAST(name AS BLOB), CAST(sql AS BLOB) FROM sqlite_schema WHERE sql NOT NULL"
)
_CORRUPTION_ERRORS: Final = (apsw.SQLError, msgspec.ValidationError, ValueError)


def remove_vector_indexes(connection: Connection) -> list[VectorIndexRequest] | None:
    """Remove a file's vector indexes, and return the requests that would rebuild them.

    Return None if nothing was removed. The vec1 extension must not be loaded.

    Raises:
        ParameterError: The tables that describe the indexes are corrupt.
    """
    try:
        if not list(connection.execute(_LIST_VECTOR_SCHEMA_OBJECTS_SQL)):
            return None
        builds = [one for one in catalog.read_index_builds(connection) if one.table]
        requests = [catalog.index_request_from_build(connection, one) for one in builds]
        requests += filter(None, catalog.read_index_requests(connection))
        _drop_vector_index_objects(connection)
    except _CORRUPTION_ERRORS as error:
        raise ParameterError(
            f"the tables that describe the vector indexes are damaged: {error}",
            f"Drop the tables whose names begin with {VECTOR_SCHEMA_OBJECT_PREFIX}, and "
            "create the indexes again after the import.",
        ) from error
    newest = {catalog.case_folded_column_key(one): one for one in requests}
    return [one for one in newest.values() if one.dimensions]


def replace_indexes_with_rebuild_requests(connection: Connection) -> bool:
    """Replace vector indexes with requests to rebuild them, and return whether the file changed.

    See `remove_vector_indexes`.
    """
    requests = remove_vector_indexes(connection)
    for request in requests or ():
        store_index_request(connection, request)
    return requests is not None


def store_index_request(connection: Connection, request: VectorIndexRequest) -> None:
    """Ask the primary that imports a file to build an index."""
    connection.execute(INDEX_DDL_REQUESTS_SCHEMA_SQL)
    connection.execute(INSERT_INDEX_REQUEST_SQL, msgspec.structs.astuple(request))


def check_schema_has_no_vector_index(connection: Connection) -> None:
    """Raise `ParameterError` if an untrusted file's schema has a vec1 table, or refers to a vector index's objects.

    Call `replace_indexes_with_rebuild_requests` first.
    """
    for name, sql in connection.execute(_SCHEMA_DEFINITIONS_SQL):
        label, text = (one.decode(errors="replace") if isinstance(one, bytes) else "" for one in (name, sql))
        lowered = text.lower()
        if "vec1" in lowered and virtual_table_module(text) == "vec1":
            raise ParameterError(
                f"cannot import the SQLite file, because {label!r} is a vec1 table",
                "Copy its vectors to an ordinary table and drop it. After the import, call `create_vector_index`.",
            )
        if (
            VECTOR_SCHEMA_OBJECT_PREFIX in lowered
            and not creates_index_ddl_requests_table(text)
            and (reserved := next(vector_object_names_in(text), None))
        ):
            raise ParameterError(
                f"cannot import the SQLite file, because {label!r} uses the reserved name {reserved!r}",
                "Drop or change that object first.",
            )


def _drop_vector_index_objects(connection: Connection) -> None:
    """Drop the tables, indexes and triggers that make up all vector indexes.

    The vec1 extension is not loaded, so its virtual tables, which own no pages, are deleted from `sqlite_schema`.
    """
    defensive = connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, -1)
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 0)
    connection.execute(
        "PRAGMA writable_schema=ON;"
        f"DELETE FROM sqlite_schema WHERE {_IS_VECTOR_SCHEMA_OBJECT_SQL} AND type = 'table' AND rootpage = 0;"
        "PRAGMA writable_schema=RESET"
    )
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, defensive)
    for kind, name in list(connection.execute(_LIST_VECTOR_SCHEMA_OBJECTS_SQL)):
        if kind in ("table", "index", "trigger", "view"):
            connection.execute(f"DROP {kind!s} IF EXISTS {quote_identifier(str(name))}")
