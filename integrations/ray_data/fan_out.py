"""Runs one read-only query on a range of databases, and packs the rows into chunks of bounded size. Needs no Ray."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import Final

import msgspec

from raylite.client import api
from raylite.client.execution.executors import PrimaryExecutor
from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.execution.results import response_or_raise
from raylite.client.matching import (
    count_matching_databases,
    iterate_async_generator_blocking,
    iterate_databases_matching_glob,
    map_databases_concurrently,
    open_match,
    with_retries,
)
from raylite.integrations.ray_data.schema import FanOutSummary, check_distinct_column_names
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error
from raylite.protocol.query import Mode, Query, Rows, Statement, Value
from raylite.router.remote.address import DatabaseUrl

MAX_RESULT_CHUNK_BYTES: Final = 4 << 20
"""The maximum size of the encoded rows in one `EncodedResultChunk`, unless a single row is larger.

Decoded rows take several times as much memory.
"""
CONCURRENT_QUERIES_PER_TASK: Final = 4
"""The number of databases that one task queries at a time. The task holds the whole result of each."""
MIN_DATABASES_PER_TASK: Final = 16
"""The minimum number of databases for each task, because a task may have to start a worker process."""


class FanOutQuery(msgspec.Struct, frozen=True):
    """A query to run on every database whose name matches a pattern.

    `per_database_timeout_seconds` is the timeout on one database, or None for the default.
    """

    database_name_pattern: str
    statement: Statement
    per_database_timeout_seconds: float | None
    skip_failed_databases: bool = False


class DatabaseNameRange(msgspec.Struct, frozen=True):
    """The database names that sort after `start_exclusive`, up to and including `end_inclusive`.

    If `end_inclusive` is None, the range has no upper bound.
    """

    start_exclusive: str
    end_inclusive: str | None


class RowsFromOneDatabase(msgspec.Struct, frozen=True, array_like=True):
    """A consecutive slice of the rows that one database returned."""

    database_name: str
    columns: tuple[str, ...]
    rows: list[tuple[Value, ...]]


class EncodedResultChunk(msgspec.Struct, frozen=True):
    """One part of the output of a Ray task that queries many databases, encoded as MessagePack.

    Attributes:
        encoded_summary: A `FanOutSummary` with column types, a row count and errors.
        encoded_rows: A list of `RowsFromOneDatabase`.
    """

    encoded_summary: bytes
    encoded_rows: bytes


async def split_into_name_ranges(pattern: str, parallelism: int) -> list[DatabaseNameRange]:
    """Split the names of the matching databases into at most `parallelism` ranges of about equal size.

    Raises:
        ParameterError: No database name matches the pattern.
    """
    total = await count_matching_databases(pattern)
    tasks = max(1, min(parallelism, total // MIN_DATABASES_PER_TASK))
    found: set[str] = set()
    for index in range(1, tasks):
        page = await api.fetch_database_list_page(pattern, "", 1, total * index // tasks - 1)
        found.update(entry.name for entry in page.entries)
    bounds = sorted(found)
    return [
        DatabaseNameRange(after, last) for after, last in zip(["", *bounds], [*bounds, None], strict=True)
    ]


def query_databases_in_name_range(
    fan_out: FanOutQuery, names: DatabaseNameRange
) -> Generator[EncodedResultChunk]:
    """Query the databases in a range of names, and yield their rows as chunks. The last one may have no rows.

    A database's error is recorded in a chunk's summary instead of being raised. The remaining databases
    are then left out, unless `fan_out.skip_failed_databases` is set.
    """
    summary = FanOutSummary()
    pieces = list[msgspec.Raw]()
    size = 0
    entries = iterate_databases_matching_glob(
        fan_out.database_name_pattern, names.start_exclusive, names.end_inclusive
    )
    with closing(
        iterate_async_generator_blocking(
            map_databases_concurrently(entries, partial(query_database, fan_out), CONCURRENT_QUERIES_PER_TASK)
        )
    ) as results:
        for database, result in results:
            if isinstance(result, DatabaseNotFound):
                continue
            if isinstance(result, Error):
                summary.add_failure(database, result)
                if fan_out.skip_failed_databases:
                    continue
                break
            summary.record_row_count_and_types(database, result.columns, result.rows)
            for piece in _encode_rows(database, result.columns, result.rows):
                if pieces and size + len(piece) > MAX_RESULT_CHUNK_BYTES:
                    yield _encode_result_chunk(summary, pieces)
                    summary = FanOutSummary()
                    pieces = []
                    size = 0
                pieces.append(msgspec.Raw(piece))
                size += len(piece)
    yield _encode_result_chunk(summary, pieces)


def decode_rows(encoded: bytes) -> list[RowsFromOneDatabase]:
    """Decode `EncodedResultChunk.encoded_rows` into slices of rows, each from one database."""
    return msgspec.msgpack.decode(encoded, type=list[RowsFromOneDatabase])


async def query_database(
    fan_out: FanOutQuery, match: DatabaseEntry | DatabaseUrl, token: str | None = None
) -> tuple[str, Rows | Error]:
    """Return a database's name, and its rows or its error."""

    async def attempt(executor: PrimaryExecutor) -> Rows:
        seconds = resolve_timeout_seconds(
            fan_out.per_database_timeout_seconds, executor.seconds, executor.config
        )
        # The server enforces `only_reads`. A read at the primary is current, and starts no on-demand replica.
        query = Query(
            executor.database_id, Mode.RUN, (fan_out.statement,), "", seconds, primary=True, only_reads=True
        )
        rows = response_or_raise(await executor.router.run_query(query)).answer.results[0]
        check_distinct_column_names(rows.columns)
        return rows

    try:
        return match.name, await with_retries(partial(attempt, (await open_match(match, token)).executor))
    except Error as error:
        return match.name, error


def _encode_rows(database: str, columns: tuple[str, ...], rows: list[tuple[Value, ...]]) -> Iterator[bytes]:
    """Yield a database's rows as encoded `RowsFromOneDatabase`, each of which fits in a chunk or has only one row."""
    if not rows:
        return
    encoded = msgspec.msgpack.encode(RowsFromOneDatabase(database, columns, rows))
    if len(encoded) <= MAX_RESULT_CHUNK_BYTES or len(rows) == 1:
        yield encoded
        return
    step = max(1, len(rows) // (len(encoded) // MAX_RESULT_CHUNK_BYTES + 1))
    del encoded
    for start in range(0, len(rows), step):
        yield from _encode_rows(database, columns, rows[start : start + step])


def _encode_result_chunk(summary: FanOutSummary, pieces: Sequence[msgspec.Raw]) -> EncodedResultChunk:
    return EncodedResultChunk(msgspec.msgpack.encode(summary), msgspec.msgpack.encode(pieces))
