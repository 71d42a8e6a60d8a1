"""Runs one read-only query on some databases, and packs the rows into chunks of bounded size. Needs no Ray."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import Final

import msgspec

from raylite.client.execution.executors import PrimaryExecutor
from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.execution.results import response_or_raise
from raylite.client.matching import (
    DatabaseMatch,
    following_renames,
    iterate_async_generator_blocking,
    map_databases_concurrently,
    matching_databases,
    no_match_error,
    open_match,
    with_retries,
)
from raylite.integrations.ray_data.schema import FanOutSummary, check_distinct_column_names
from raylite.protocol.errors import DatabaseNotFound, Error
from raylite.protocol.query import Mode, Query, Rows, Statement, Value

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


async def split_among_tasks(pattern: str, parallelism: int) -> list[list[DatabaseMatch]]:
    """Split the matching databases into at most `parallelism` shares of about equal size.

    Raises:
        ParameterError: No database name matches the pattern.
    """
    if not (matches := await matching_databases(pattern, None)):
        raise no_match_error(pattern)
    tasks = max(1, min(parallelism, len(matches) // MIN_DATABASES_PER_TASK))
    return [matches[index::tasks] for index in range(tasks)]


def query_databases(fan_out: FanOutQuery, matches: Sequence[DatabaseMatch]) -> Generator[EncodedResultChunk]:
    """Query one task's share of the databases, and yield their rows as chunks. The last one may have no rows.

    A database's error is recorded in a chunk's summary instead of being raised. The remaining databases
    are then left out, unless `fan_out.skip_failed_databases` is set.
    """
    summary = FanOutSummary()
    pieces = list[msgspec.Raw]()
    size = 0
    with closing(
        iterate_async_generator_blocking(
            map_databases_concurrently(matches, partial(query_database, fan_out), CONCURRENT_QUERIES_PER_TASK)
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
    fan_out: FanOutQuery, match: DatabaseMatch, token: str | None = None
) -> tuple[str, Rows | Error]:
    """Return the name under which a database was selected, and its rows or its error."""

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

    async def run(current: DatabaseMatch) -> Rows:
        return await with_retries(partial(attempt, (await open_match(current, token))._executor))

    try:
        return match.name, await following_renames(run, match, token)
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
