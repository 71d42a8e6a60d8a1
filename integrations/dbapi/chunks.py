"""Splits the parameters of `executemany` into chunks that each fit in one request."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from typing import Final

import msgspec

from raylite.actors.sqlite.result_limits import estimate_row_bytes
from raylite.client.execution.parameters import build_executemany_statement
from raylite.integrations.dbapi import errors
from raylite.integrations.dbapi.parameters import Parameters, to_positional_values
from raylite.protocol import errors as own
from raylite.protocol import limits
from raylite.protocol.query import Statement, Value
from raylite.runtime.platform.machine import boottime, describe_exception

_ERROR_ROW_NUMBER_PATTERN: Final = re.compile(r"\Arow (\d+): ")
_STATEMENT_DECODER: Final = msgspec.msgpack.Decoder(Statement)


def split_executemany_rows(
    sql: str, rows: Iterable[Parameters], is_waited_for: Callable[[], bool]
) -> Iterator[Statement]:
    """Split rows of parameters into chunks that fit in a request, and yield a validated statement for each.

    Args:
        sql: The statement.
        rows: The parameters for each execution of the statement.
        is_waited_for: Returns whether a transaction is open. The rows of a slow iterator are then sent as they come,
            so that the transaction is not rolled back as idle.
    """
    chunk: list[tuple[Value, ...]] = []
    done = 0
    size = 0
    due = boottime() + limits.EXECUTEMANY_FLUSH_SECONDS
    is_slow = not isinstance(rows, list | tuple)
    for parameters in rows:
        try:
            row = to_positional_values(sql, parameters)
        except own.Error as error:
            errors.raise_as_dbapi_error(error)
        chunk.append(row)
        size += _row_size_bytes(row)
        is_full = size >= limits.MANY_CHUNK_BYTES or len(chunk) >= limits.MANY_ROWS
        if is_full or (is_slow and is_waited_for() and boottime() >= due):
            yield _build_executemany_chunk(sql, chunk, done)
            done += len(chunk)
            chunk = []
            size = 0
            due = boottime() + limits.EXECUTEMANY_FLUSH_SECONDS
    if chunk:
        yield _build_executemany_chunk(sql, chunk, done)


@contextmanager
def prefetch_executemany_chunks(
    statements: Iterator[Statement], *, to_end: bool
) -> Generator[tuple[Iterator[Statement], bool]]:
    """Read ahead in `executemany` chunks. Yield an iterator over all chunks, and whether there are several.

    Two chunks are read ahead. With `to_end`, the rest are read too, into a temporary file. The caller's
    iterator, which may be slow, then finishes before the transaction begins. Inside the transaction, it
    would block other writers and could exceed the time limit.
    """
    head = [*islice(statements, 2)]
    if len(head) < 2 or not to_end:
        yield chain(head, statements), len(head) > 1
        return
    with _translating_temp_file_errors():
        file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - closed below
    with file:
        sizes: list[int] = []
        for statement in statements:
            data = memoryview(msgspec.msgpack.encode(statement))
            sizes.append(len(data))
            with _translating_temp_file_errors():
                while data:
                    data = data[file.write(data) :]
        file.seek(0)

        def stored() -> Iterator[Statement]:
            for size in sizes:
                with _translating_temp_file_errors():
                    encoded = file.read(size)
                yield _STATEMENT_DECODER.decode(encoded)

        yield chain(head, stored()), True


@contextmanager
def offset_row_numbers_in_errors(done: int) -> Generator[None]:
    """Add `done`, the number of rows in earlier chunks, to the row number of an error raised in the `with` block."""
    try:
        yield
    except errors.Error as error:
        error.message = _ERROR_ROW_NUMBER_PATTERN.sub(
            lambda found: f"row {done + int(found[1])}: ", error.message
        )
        error.args = (error.message,)
        raise


def add_applied_row_count_to_error(error: errors.Error, done: int) -> None:
    """Add to an `executemany` error that the changes of the first `done` rows remain in the open transaction.

    The error is left unchanged if the transaction was rolled back.
    """
    if isinstance(error.__cause__, own.TransactionLost):
        return
    error.may_have_applied = True
    if not isinstance(error, errors.IntegrityError):  # programs parse that message
        rest = error.message.replace(" Nothing was run.", "").removesuffix(" Nothing was run").rstrip(".")
        error.message = f"{rest}. The changes of the first {done:,} rows remain in the open transaction."
    error.args = (error.message,)


def _build_executemany_chunk(sql: str, chunk: list[tuple[Value, ...]], done: int) -> Statement:
    with offset_row_numbers_in_errors(done), errors.translate_to_dbapi_errors():
        return build_executemany_statement(sql, chunk)


def _row_size_bytes(row: tuple[Value, ...]) -> int:
    try:
        return estimate_row_bytes(row)
    except UnicodeEncodeError:  # validation reports it
        return 0


@contextmanager
def _translating_temp_file_errors() -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise errors.OperationalError(
            f"executemany() cannot keep its parameters in a temporary file: {describe_exception(error)}. "
            "Set TMPDIR to a directory with free space, or pass fewer rows in each call"
        ) from error
