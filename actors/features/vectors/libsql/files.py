"""Convert the vector indexes in a file that libSQL wrote."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raylite.actors.features.vectors.files import store_index_request
from raylite.actors.features.vectors.libsql.extension import build_index_request
from raylite.actors.features.vectors.libsql.names import parse_stored_form, translate_create_index
from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.schema import read_definitions
from raylite.protocol.errors import Invalid, ParameterError
from raylite.protocol.sql.tokens import find_statement_end_offset, quote_identifier

_GRAPHS_TABLE: Final = "libsql_vector_meta_shadow"


def translate_libsql_indexes(connection: Connection) -> None:
    """Replace each index of a SQLite file with raylite's form of it. Raise `ParameterError` if it has none."""
    for name, sql in read_definitions(connection, "index").items():
        try:
            # SQLite ignores any further statement in a schema's row.
            translated = translate_create_index(sql[: find_statement_end_offset(sql)])
            if translated and (index := parse_stored_form(translated)):
                connection.execute(f"DROP INDEX {quote_identifier(index.name)}")
                connection.execute(translated)
                store_index_request(connection, build_index_request(connection, index))
        except Invalid as error:
            raise ParameterError(
                f"cannot import the vector index {name!r}: {error.summary}",
                "Drop the index with libSQL first.",
            ) from error


def has_libsql_graphs(connection: Connection) -> bool:
    """Return whether the database has the tables in which libSQL stores its indexes."""
    select = """SELECT 1 FROM sqlite_schema AS t CROSS JOIN temp.pragma_table_info(t.name) AS c
        WHERE t.type = 'table' AND t.name = ? AND c.name = 'name'"""
    return bool(list(connection.execute(select, (_GRAPHS_TABLE,), can_cache=False)))


def statements_that_drop_libsql_graphs(connection: Connection) -> Iterator[str]:
    """Yield a DROP TABLE for each of those tables, which are large and of no use to raylite."""
    if has_libsql_graphs(connection):
        select = f"""SELECT name FROM sqlite_schema
            WHERE type = 'table' AND name IN (SELECT name || '_shadow' FROM {_GRAPHS_TABLE})"""
        for (name,) in [*connection.execute(select, can_cache=False), (_GRAPHS_TABLE,)]:
            yield f"DROP TABLE IF EXISTS {quote_identifier(str(name))}"
