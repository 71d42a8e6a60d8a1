"""`raylite.query_all`: one read-only query over many databases."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, Final

from raylite.client import lifecycle
from raylite.client.catalogue import uses_gateway
from raylite.client.execution.conversion import Bindable
from raylite.client.execution.parameters import (
    build_validated_statement,
    resolve_timeout_seconds,
    to_sqlite_values,
)
from raylite.client.matching import check_pattern
from raylite.integrations.ray_data import fan_out_result
from raylite.integrations.ray_data.fan_out import (
    CONCURRENT_QUERIES_PER_TASK,
    FanOutQuery,
    split_among_tasks,
)
from raylite.protocol.errors import Error, NotAllowed, ParameterError
from raylite.protocol.errors.extras import require_extra
from raylite.protocol.query import Mode
from raylite.router.background import background
from raylite.runtime.platform.machine import boottime

MAX_READ_TASKS: Final = 64
"""The maximum number of read tasks of one `query_all`.

Together with `CONCURRENT_QUERIES_PER_TASK`, this keeps the number of databases in use well below the default capacity
of a host.
"""
_MAX_FAILURES_IN_WARNING: Final = 5


def query_all(
    pattern: str,
    sql: str,
    params: Sequence[Bindable] = (),
    *,
    parallelism: int = 8,
    database_column: str = "database",
    skip_failed: bool = False,
    timeout: float | None = None,
    token: str | None = None,
    **options: Any,
) -> Any:
    """Run a read-only query on every database that matches a pattern, and return all rows.

    The query runs during the call, on each database's primary, and wakes hibernating databases.

    For a pattern of names, the result is a Ray Dataset, which needs raylite's `data` extra. Its rows are kept in Ray's
    object store, in no particular order. For a URL, the result is a `Result` in the order of the databases' names. It
    needs no Ray, and can have the default `result_rows` and `result_bytes` in all.

    Each database is read in one snapshot, which includes every write acknowledged before the call. There is no common
    snapshot across databases. A database that is created or deleted during the call may be left out. One that is
    renamed is read, and keeps its earlier name in the result.

    Columns are matched by name, and a column that a database does not return is NULL in that database's rows. In a
    Dataset, each column must have one type in all databases, but NULL fits any type, and integers and reals may mix.

    Args:
        pattern: A case-sensitive GLOB pattern for the databases' names, with the wildcards `*`, `?` and `[...]`.
            It can be the end of a URL, as in `http://HOST:8787/db/tenant-*`.
        sql: One statement. A statement that would write is rejected.
        params: The values for the statement's parameters.
        parallelism: The maximum number of read tasks, from 1 to 64. Each task queries four databases at a time.
        database_column: The name of the dataset's first column, which holds the name of each row's database.
        skip_failed: Whether to leave out databases on which the query fails, with a `RuntimeWarning`. The warning's
            `errors` attribute maps the name of each such database to its error. If the query fails on every database,
            the call still raises an error.
        timeout: The time limit for one attempt on one database, in seconds. The default is 30. Transient errors are
            retried for up to a minute.
        token: For a URL, an API token for a pattern or for all databases. Only its databases match. The default is the
            environment variable `RAYLITE_TOKEN`.
        **options: Keyword arguments for `ray.data.read_datasource`, such as `num_cpus`.

    Raises:
        ParameterError: No database matches, an argument is invalid, a column has values of mixed types, or two
            columns have the same name.
        NotAllowed: This process uses `raylite.local`, which Ray tasks cannot reach.
        Error: The query failed on a database, which the message names. See `Statement.all`.

    Example:
        ```python
        orders = raylite.query_all("tenant-*", "SELECT count(*) AS n FROM orders WHERE qty > ?", [4])
        print(orders.sort("n", descending=True).take(10))
        ```
    """
    if not isinstance(pattern, str):
        raise ParameterError(f"the pattern must be a str, not {pattern!r}")
    if not isinstance(parallelism, int) or not 1 <= parallelism <= MAX_READ_TASKS:
        raise ParameterError(f"parallelism must be between 1 and {MAX_READ_TASKS}, not {parallelism!r}")
    if not isinstance(database_column, str) or not database_column:
        raise ParameterError(f"database_column must be a column name, not {database_column!r}")
    statement = build_validated_statement(Mode.RUN, sql, to_sqlite_values(params))
    if uses_gateway(pattern, token):
        check_pattern(pattern, token)
        if options:
            raise ParameterError(f"Ray Data's options do not apply to a URL: {', '.join(options)}")
        began = boottime()
        found, errors = background.run(
            fan_out_result.collect(
                FanOutQuery(pattern, statement, timeout, skip_failed),
                parallelism * CONCURRENT_QUERIES_PER_TASK,
                token,
            )
        )
        _raise_or_warn_about_failures(errors, skip=skip_failed and bool(found))
        return fan_out_result.merge(found, database_column, 1000 * (boottime() - began))
    require_extra("`raylite.query_all`", "data", "pyarrow", "pandas")
    config = lifecycle.settings().config
    fan_out = FanOutQuery(
        pattern, statement, resolve_timeout_seconds(timeout, config.query_seconds, config), skip_failed
    )
    if lifecycle.uses_in_process_system():
        raise NotAllowed(
            "calling `raylite.query_all` with `raylite.local()`",
            "Ray tasks cannot reach a local system. Use `raylite.init()` instead.",
        )
    shares = background.run(split_among_tasks(pattern, parallelism))

    from raylite.integrations.ray_data import fan_out_dataset  # noqa: PLC0415 - Ray Data is an extra, and slow to import

    chunks, summary = fan_out_dataset.execute(fan_out, shares, options)
    _raise_or_warn_about_failures(
        summary.decode_errors_by_database(), skip=skip_failed and bool(summary.columns)
    )
    return fan_out_dataset.result_chunks_to_row_dataset(
        chunks, summary.infer_dataset_columns(database_column), summary.rows, options
    )


class _SkippedDatabasesWarning(RuntimeWarning):
    errors: Mapping[str, Error]


def _raise_or_warn_about_failures(errors: Mapping[str, Error], *, skip: bool) -> None:
    """Raise the error of the first database that failed, or with `skip`, warn about all failed databases."""
    if not errors:
        return
    if not skip:
        database, error = next(iter(errors.items()))
        error.advice = f"The query failed on database {database!r}. {error.advice}".rstrip()
        raise error
    causes = [
        f"{database}: {error.summary}" for database, error in islice(errors.items(), _MAX_FAILURES_IN_WARNING)
    ]
    if len(errors) > len(causes):
        causes.append(f"and {len(errors) - len(causes):,} more")
    warning = _SkippedDatabasesWarning(
        f"query_all skipped the databases on which the query failed ({'; '.join(causes)})"
    )
    warning.errors = errors
    warnings.warn(warning, stacklevel=3)
