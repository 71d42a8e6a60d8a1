"""The SQL functions of a connection that exports or imports a database file."""

from __future__ import annotations

import apsw

from raylite.actors.features.vectors import vec1
from raylite.actors.features.vectors.libsql.functions import register_libsql_functions
from raylite.actors.sqlite.apsw_types import cast_to_typed_connection
from raylite.actors.sqlite.connection import load_regexp_extension
from raylite.actors.sqlite.functions import register_sql_functions


def register_functions_used_in_schemas(connection: apsw.Connection) -> None:
    """Register the SQL functions that a schema's constraints and indexes may call.

    This is for a connection to a file that is being imported or exported. The virtual tables of the vec1
    extension stay unavailable.
    """
    register_sql_functions(cast_to_typed_connection(connection))
    load_regexp_extension(connection)
    vec1.add_scalar_functions(connection)
    register_libsql_functions(cast_to_typed_connection(connection))
