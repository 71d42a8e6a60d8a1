"""Runs one read-only query on a range of databases, and packs the rows into chunks of bounded size. Needs no Ray."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import Final

import msgspec

from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import DatabaseNotFound, Error
from raylite.policies.query import Mode, Query, Rows, Statement, Value
from raylite.policies.session import ALWAYS_PRIMARY
from raylite.router.admin.matching import (
    blocking,
    count_matches,
    map_databases,
    matching_databases,
    with_retries,
)
from raylite.router.client import api
from raylite.router.execution.results import answer_or_raise
from raylite.router.execution.session_order import SessionAsker
from raylite.router.ray_data.schema import FanOutSummary, check_distinct_column_names

CHUNK_BYTES: Final = 4 << 20
"""The maximum size of the encoded rows in one `Chunk`, unless a single row is larger.

Decoded rows take several times as much memory.
"""
TASK_CONCURRENCY: Final = 4
"""The number of databases that one task queries at a time. The task holds the whole result of each."""
TASK_DATABASES: Final = 16
"""The minimum number of databases for each task, because a task may have to start a worker process."""


class FanOut(msgspec.Struct, frozen=True):
    """A query to run on every database whose name matches a pattern. `seconds` is the timeout on one database."""

    pattern: str
    statement: Statement
    seconds: float
    skip_failed: bool = False


class NameRange(msgspec.Struct, frozen=True):
    """The database names that sort after `after`, up to and including `last`. None means no upper bound."""

    after: str
    last: str | None


class DatabaseRows(msgspec.Struct, frozen=True, array_like=True):
    """A consecutive slice of the rows that one database returned."""

    database: str
    columns: tuple[str, ...]
    rows: list[tuple[Value, ...]]


class Chunk(msgspec.Struct, frozen=True):
    """One output of a read task: an encoded `FanOutSummary`, and an encoded list of `DatabaseRows`."""

    summary: bytes
    pieces: bytes


async def split(pattern: str, parallelism: int) -> list[NameRange]:
    """Split the database names into at most `parallelism` ranges, each with about equally many that match.

    Raises:
        ParameterError: No database matches.
    """
    total = await count_matches(pattern)
    tasks = max(1, min(parallelism, total // TASK_DATABASES))
    found: set[str] = set()
    for index in range(1, tasks):
        page = await api.database_page(pattern, "", 1, total * index // tasks - 1)
        found.update(entry.name for entry in page.entries)
    bounds = sorted(found)
    return [NameRange(after, last) for after, last in zip(["", *bounds], [*bounds, None], strict=True)]


def read(fan_out: FanOut, names: NameRange) -> Generator[Chunk]:
    """Query the databases in a range of names, and yield their rows as chunks. The last chunk may have no rows.

    A failure is recorded in the summary. It ends the range, unless `fan_out.skip_failed` is set.
    """
    summary, pieces, size = FanOutSummary(), list[msgspec.Raw](), 0
    entries = matching_databases(fan_out.pattern, names.after, names.last)
    with closing(
        blocking(map_databases(entries, partial(_query_database, fan_out), TASK_CONCURRENCY))
    ) as results:
        for database, result in results:
            if isinstance(result, DatabaseNotFound):
                continue
            if isinstance(result, Error):
                summary.add_failure(database, result)
                if fan_out.skip_failed:
                    continue
                break
            summary.add_rows(database, result.columns, result.rows)
            for piece in _encode_rows(database, result.columns, result.rows):
                if pieces and size + len(piece) > CHUNK_BYTES:
                    yield _build_chunk(summary, pieces)
                    summary, pieces, size = FanOutSummary(), [], 0
                pieces.append(msgspec.Raw(piece))
                size += len(piece)
    yield _build_chunk(summary, pieces)


def decode_rows(encoded: bytes) -> list[DatabaseRows]:
    """Decode the rows of a chunk, grouped by database."""
    return msgspec.msgpack.decode(encoded, type=list[DatabaseRows])


async def _query_database(fan_out: FanOut, entry: DatabaseEntry) -> tuple[str, Rows | Error]:
    # The server enforces `only_reads`. A read at the primary is current, and starts no on-demand replica.
    query = Query(
        entry.database_id, Mode.RUN, (fan_out.statement,), "", fan_out.seconds, primary=True, only_reads=True
    )
    session = (await api.open_entry(entry)).with_session(ALWAYS_PRIMARY).asker
    assert isinstance(session, SessionAsker)

    async def attempt() -> Rows:
        rows = answer_or_raise(await session.router.ask(query)).answer.results[0]
        check_distinct_column_names(rows.columns)
        return rows

    try:
        return entry.name, await with_retries(attempt)
    except Error as error:
        return entry.name, error


def _encode_rows(database: str, columns: tuple[str, ...], rows: list[tuple[Value, ...]]) -> Iterator[bytes]:
    """Yield a database's rows as encoded `DatabaseRows`, each of which fits in a chunk or has only one row."""
    if not rows:
        return
    encoded = msgspec.msgpack.encode(DatabaseRows(database, columns, rows))
    if len(encoded) <= CHUNK_BYTES or len(rows) == 1:
        yield encoded
        return
    step = max(1, len(rows) // (len(encoded) // CHUNK_BYTES + 1))
    del encoded
    for start in range(0, len(rows), step):
        yield from _encode_rows(database, columns, rows[start : start + step])


def _build_chunk(summary: FanOutSummary, pieces: Sequence[msgspec.Raw]) -> Chunk:
    return Chunk(msgspec.msgpack.encode(summary), msgspec.msgpack.encode(pieces))
