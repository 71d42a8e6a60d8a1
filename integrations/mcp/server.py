"""The tools of the MCP server. Their docstrings are the descriptions that an agent reads."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any, Final

from mcp.server.mcpserver import MCPServer
from mcp.server.mcpserver.exceptions import ToolError
from mcp.types import ToolAnnotations

from raylite.client import catalogue, connecting
from raylite.client.execution.results import Result
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.sessions import AsyncSession
from raylite.client.sync import Database, Session
from raylite.policies.session import ALWAYS_PRIMARY_SESSION_STATE
from raylite.protocol.errors import DatabaseNotFound, Error, NotAllowed
from raylite.protocol.features.vectors import EXCLUDE_VECTOR_OBJECTS_SQL
from raylite.protocol.names import checked_database_name
from raylite.protocol.patterns import is_glob_pattern, name_matches_glob
from raylite.protocol.query import Value
from raylite.protocol.sql.splitting import split_sql_statements
from raylite.protocol.versions import RELEASE
from raylite.router.remote.address import beside, database_name

MAX_ROWS: Final = 1000
MAX_RESULT_CHARACTERS: Final = 100_000
MAX_TEXT_CHARACTERS: Final = 10_000
MAX_BLOB_BYTES: Final = 64
"""These limits keep a result within an agent's context."""

_SCHEMA_SQL: Final = (
    "SELECT type, name, sql FROM sqlite_schema WHERE sql NOT NULL AND name NOT LIKE 'sqlite~_%' ESCAPE '~' "
    f"AND {EXCLUDE_VECTOR_OBJECTS_SQL} AND (?1 = '' OR tbl_name = ?1 COLLATE NOCASE) ORDER BY tbl_name, rowid"
)

Parameters = list[str | int | float | None] | None


class Tools:
    """The tools for the databases that match `selection`, which is a name or a pattern, alone or in a URL."""

    def __init__(self, selection: str, *, may_write: bool) -> None:
        self._selection = selection
        self._pattern = database_name(selection)
        self._may_write = may_write
        self._own_forks: dict[str, Database] = {}

    def list_databases(self, pattern: str = "*") -> dict[str, Any]:
        """List the names of the SQLite databases that match a GLOB pattern."""
        # A token for one database may not list.
        found = (
            catalogue.list_databases(self._selection) if is_glob_pattern(self._pattern) else [self._pattern]
        )
        names = sorted(one for one in {*found, *self._own_forks} if name_matches_glob(one, pattern))
        return {"databases": names[:MAX_ROWS], "total": len(names)}

    def get_schema(self, database: str, table: str = "") -> dict[str, Any]:
        """Return the CREATE statements of a database's tables, indexes, views and triggers, or those of one table."""
        return self.query(database, _SCHEMA_SQL, [table])

    def query(self, database: str, sql: str, params: Parameters = None) -> dict[str, Any]:
        """Run one read-only SQLite statement. `params` are bound to `?`. Long results are cut off, so use LIMIT."""
        executor = self._connect(database)._inner._executor
        reader = SessionExecutor(
            executor.router,
            executor.database_id,
            executor.seconds,
            ALWAYS_PRIMARY_SESSION_STATE,
            only_reads=True,
        )
        return _format_result(Session(AsyncSession(reader), executor.seconds).execute(sql, params or ()))

    def execute(self, database: str, sql: str, params: Parameters = None) -> dict[str, Any]:
        """Run SQLite statements that may write, all in one transaction. Do not include BEGIN or COMMIT.

        `params` are bound to the last statement, and the rows of that statement are returned.
        """
        if not (self._may_write or database in self._own_forks):
            raise NotAllowed(
                f"writing to {database!r}", "Create a fork with `fork_database`, and write to the fork."
            )
        handle = self._connect(database)
        *earlier, last = [*split_sql_statements(sql)] or [sql]
        results = handle.batch([*earlier, handle.prepare(last).bind(*params or ())])
        return {**_format_result(results[-1]), "changes": sum(one.meta.changes for one in results)}

    def fork_database(self, database: str, name: str) -> dict[str, Any]:
        """Create the database `name` as an independent copy. Use it to try changes without affecting the original."""
        self._own_forks[name] = self._connect(database).fork(name)
        return {"database": name}

    def _connect(self, name: str) -> Database:
        if name in self._own_forks:
            return self._own_forks[name]
        # The check also keeps an agent from sending the token to a URL of its choice.
        if name_matches_glob(checked_database_name(name), self._pattern):
            return connecting.connect(beside(self._selection, name))
        raise DatabaseNotFound(name)


def build_server(selection: str, *, may_fork: bool, may_write: bool) -> MCPServer:
    """Return a server that has only the permitted tools. See `Tools` for `selection`."""
    server = MCPServer("raylite", version=RELEASE, log_level="WARNING")
    tools = Tools(selection, may_write=may_write)

    def add(tool: Callable[..., object], *, reads_only: bool = False, destroys: bool = False) -> None:
        @functools.wraps(tool)
        def report_errors(**arguments: object) -> object:
            try:
                return tool(**arguments)
            except Error as error:
                raise ToolError(str(error)) from None

        hints = ToolAnnotations(read_only_hint=reads_only, destructive_hint=destroys, open_world_hint=False)
        server.add_tool(report_errors, annotations=hints)

    for tool in (tools.list_databases, tools.get_schema, tools.query):
        add(tool, reads_only=True)
    if may_fork or may_write:
        add(tools.fork_database)
        add(tools.execute, destroys=may_write)
    return server


def _format_result(result: Result) -> dict[str, Any]:
    rows = list[list[object]]()
    size = 0
    for row in result.rows[:MAX_ROWS]:
        cells = [*map(_format_value, row)]
        if (size := size + len(str(cells))) > MAX_RESULT_CHARACTERS:
            break
        rows.append(cells)
    return {"columns": [*result.columns], "rows": rows, "omitted_rows": len(result.rows) - len(rows)}


def _format_value(value: Value) -> object:
    match value:
        case bytes():
            return {"blob_bytes": len(value), "hex_prefix": value[:MAX_BLOB_BYTES].hex()}
        case str() if len(value) > MAX_TEXT_CHARACTERS:
            return {"text_characters": len(value), "prefix": value[:MAX_TEXT_CHARACTERS]}
        case int() | float() if math.isinf(value) or (isinstance(value, int) and abs(value) >= 1 << 53):
            return str(value)  # JavaScript hosts would change the number
        case _:
            return value
