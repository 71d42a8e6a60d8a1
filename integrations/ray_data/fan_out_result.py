"""Runs one read-only query on many databases, and collects the rows in this process."""

from __future__ import annotations

from contextlib import aclosing
from functools import partial

from raylite.actors.sqlite.result_limits import estimate_row_bytes
from raylite.client.execution.results import Result, results_from_response
from raylite.client.matching import map_databases_concurrently, matching_databases, no_match_error
from raylite.integrations.ray_data.fan_out import FanOutQuery, query_database
from raylite.integrations.ray_data.schema import check_database_column_is_free
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import DatabaseNotFound, Error, LimitExceeded
from raylite.protocol.query import Answer, Rows, StatementMeta, Value

_TOO_LARGE_ADVICE = (
    "Aggregate in SQL, or use a narrower pattern. In the cluster, `raylite.query_all` has no such limit."
)


async def collect(
    fan_out: FanOutQuery, concurrency: int, token: str | None
) -> tuple[dict[str, Rows], dict[str, Error]]:
    """Return the rows and the errors by database. All rows together have the default limits of one result."""
    found: dict[str, Rows] = {}
    errors: dict[str, Error] = {}
    count = size = 0
    results = map_databases_concurrently(
        await matching_databases(fan_out.database_name_pattern, token),
        partial(query_database, fan_out, token=token),
        min(concurrency, limits.URL_CLIENT_QUERIES),
    )
    async with aclosing(results):
        async for name, result in results:
            if isinstance(result, Rows):
                found[name] = result
                if (count := count + len(result.rows)) > DEFAULT_CONFIG.result_rows:
                    raise LimitExceeded(
                        "the result", count, DEFAULT_CONFIG.result_rows, "rows", _TOO_LARGE_ADVICE
                    )
                if (size := size + sum(map(estimate_row_bytes, result.rows))) > DEFAULT_CONFIG.result_bytes:
                    raise LimitExceeded(
                        "the result", size, DEFAULT_CONFIG.result_bytes, "bytes", _TOO_LARGE_ADVICE
                    )
            elif not isinstance(result, DatabaseNotFound):
                errors[name] = result
                if not fan_out.skip_failed_databases:
                    break
    if not (found or errors):
        raise no_match_error(fan_out.database_name_pattern)
    return dict(sorted(found.items())), dict(sorted(errors.items()))


def merge(found: dict[str, Rows], database_column: str, elapsed_ms: float) -> Result:
    """Match the columns by name, and put each row's database in the first one."""
    columns = [*dict.fromkeys(name for one in found.values() for name in one.columns)]
    check_database_column_is_free(database_column, columns)
    rows: list[tuple[Value, ...]] = []
    for database, one in found.items():
        places = [one.columns.index(name) if name in one.columns else None for name in columns]
        rows += [(database, *(None if at is None else row[at] for at in places)) for row in one.rows]
    metas = [one.meta for one in found.values()]
    total = StatementMeta(
        sum(one.duration_ms for one in metas), 0, 0, False, sum(one.size_after for one in metas),
        sum(one.rows_read or 0 for one in metas), 0,
    )  # fmt: skip
    answer = Answer([Rows((database_column, *columns), rows, total)], "", "", "", primary=True, wrote=False)
    return results_from_response(answer, elapsed_ms, len(found))[0]
