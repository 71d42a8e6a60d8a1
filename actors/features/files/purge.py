"""Removes what indexes and statistics remember of deleted rows, from a private copy of a database."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.schema import can_open_virtual_table, read_definitions, read_virtual_tables
from raylite.protocol.sql.tokens import quote_identifier, tokens, unquote_token

_SAMPLE_TABLES: Final = ("sqlite_stat2", "sqlite_stat3", "sqlite_stat4")
"""ANALYZE copies some keys of each index into these tables."""
_UNUSABLE_TABLE_ERRORS: Final = (apsw.SQLError, apsw.CorruptError)
_RTREE_NODE_HEADER_BYTES: Final = 4
_RTREE_ROWID_BYTES: Final = 8
_RTREE_COORDINATE_BYTES: Final = 4


def purge_deleted_rows(connection: Connection, includes: Callable[[str], bool] = lambda _: True) -> None:
    """Purge the statistics, and the virtual tables that `includes` accepts. Free space is left to VACUUM."""
    list(connection.execute("PRAGMA journal_mode=DELETE"))  # a failed command must roll back
    connection.execute("PRAGMA synchronous=OFF")
    definitions, modules = read_definitions(connection, "table"), read_virtual_tables(connection)
    ordinary = {name.lower() for name in definitions.keys() - modules.keys()}
    for name in sorted(ordinary.intersection(_SAMPLE_TABLES)):
        connection.execute(f"DELETE FROM {name}")
    for name, module in modules.items():
        if includes(name) and can_open_virtual_table(connection, name):
            with suppress(*_UNUSABLE_TABLE_ERRORS):
                if module in ("fts3", "fts4", "fts5"):
                    content = _external_content(definitions[name])
                    # A view can be endless.
                    if not (
                        (content is None or content.lower() in ordinary)
                        and _rebuild(connection, name, module)
                    ):
                        _run_command(connection, name, "optimize")
                elif module in ("rtree", "rtree_i32", "geopoly"):
                    _purge_rtree(connection, name, module)


def _external_content(sql: str) -> str | None:
    """Return a full-text table's `content` option, or None if the table stores its own."""
    words = [unquote_token(token) for token in tokens(sql)]
    triples = zip(words, words[1:], words[2:], strict=False)
    return next((value for key, sign, value in triples if (key.lower(), sign) == ("content", "=")), None)


def _rebuild(connection: Connection, name: str, module: str) -> bool:
    """Rebuild a full-text index if that changes no search result, and return whether it was rebuilt.

    `optimize` is only the second choice, because it skips a lone segment, and can keep the words of delete markers.
    """
    table = quote_identifier(name)
    try:
        if module == "fts5":  # the rank makes it compare external content too
            connection.execute(f"INSERT INTO {table} ({table}, rank) VALUES ('integrity-check', 1)")
        else:
            _run_command(connection, name, "integrity-check")
        _run_command(connection, name, "rebuild")
    except _UNUSABLE_TABLE_ERRORS:  # for example, the index covers only a part of its content
        return False
    return True


def _run_command(connection: Connection, name: str, command: str) -> None:
    table = quote_identifier(name)
    connection.execute(f"INSERT INTO {table} ({table}) VALUES (?)", (command,))


def _purge_rtree(connection: Connection, name: str, module: str) -> None:
    """Zero each node after its last cell, where a deleted entry's coordinates stay."""

    def count_columns(table: str) -> int:
        return len(list(connection.execute(f"PRAGMA table_info({quote_identifier(table)})")))

    auxiliary = count_columns(f"{name}_rowid") - 2
    coordinates = 4 if module == "geopoly" else count_columns(name) - 1 - auxiliary
    cell_bytes = _RTREE_ROWID_BYTES + coordinates * _RTREE_COORDINATE_BYTES
    nodes = quote_identifier(f"{name}_node")
    connection.execute("BEGIN")
    try:
        for number, data in connection.execute(f"SELECT nodeno, data FROM {nodes}"):
            if isinstance(data, bytes):
                used = _RTREE_NODE_HEADER_BYTES + int.from_bytes(data[2:4]) * cell_bytes
                if any(data[used:]):
                    purged = data[:used].ljust(len(data), b"\0")
                    connection.execute(f"UPDATE {nodes} SET data = ? WHERE nodeno = ?", (purged, number))
    finally:
        if connection.in_transaction:
            connection.execute("COMMIT")
