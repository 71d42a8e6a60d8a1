"""Creates, lists and drops vector indexes, for `Database.create_vector_index` and the related methods."""

# ruff: noqa: ASYNC109 - the name that users know; `asyncio.timeout` outside would cancel, and so lose the outcome

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any, Final

import msgspec

from raylite.client.execution.executors import PrimaryExecutor, run_internal_select
from raylite.client.execution.parameters import (
    bind_statement,
    build_validated_statement,
    resolve_timeout_seconds,
)
from raylite.client.execution.session_order import new_session_on_same_database
from raylite.client.features.vectors.search import check_distance_metric, check_table_and_column_names
from raylite.files.transfers import run_on_thread
from raylite.policies.backoff import Backoff
from raylite.policies.session import FIRST_PRIMARY, initial_session_state
from raylite.protocol import limits
from raylite.protocol.errors import (
    Interrupted,
    LimitExceeded,
    OutcomeUnknown,
    ParameterError,
    PartlyApplied,
    StatementError,
    Unavailable,
)
from raylite.protocol.errors.extras import require_extra
from raylite.protocol.features.feed import casefold_table_name
from raylite.protocol.features.vector_guard import check_not_vector_table
from raylite.protocol.features.vectors import (
    INDEX_DDL_REQUESTS_SCHEMA_SQL,
    INSERT_INDEX_REQUEST_SQL,
    VECTOR_ELEMENT_BYTES,
    VectorIndex,
    VectorIndexRequest,
    describe_invalid_vector,
    valid_vector_condition_sql,
    vector_index_needs_training,
)
from raylite.protocol.query import Mode, Value
from raylite.protocol.sql.tokens import quote_identifier
from raylite.runtime.platform.retry import back_off
from raylite.runtime.platform.stop import CancellationToken

_INDEX_BUILD_POLL_BACKOFF: Final = Backoff(0.005, 0.25)
_MIN_QUERY_TIMEOUT_SECONDS: Final = 0.001
_TRAINING_SAMPLE_BATCH_BYTES: Final = 1 << 20
_CAN_INDEX_COLUMN_SQL: Final = """SELECT t.name,
t.type = 'table' AND NOT t.wr AND t.name NOT LIKE 'sqlite~_%' ESCAPE '~',
    (SELECT name FROM pragma_table_xinfo(?1) WHERE name = ?2 COLLATE NOCASE),
    (SELECT count(*) FROM pragma_table_xinfo(?1) WHERE name = '_rowid_' COLLATE NOCASE)
    FROM pragma_table_list(?1) AS t"""


async def list_indexes(executor: PrimaryExecutor, timeout: float | None) -> list[VectorIndex]:
    """Return the database's vector indexes. See `Database.vector_indexes`."""
    [(listed,)] = await run_internal_select(executor, "SELECT raylite_vector_indexes()", (), timeout)
    return msgspec.json.decode(str(listed), type=list[VectorIndex])


async def create_index(
    executor: PrimaryExecutor,
    table: str,
    column: str,
    dimensions: int | None,
    metric: str | None,
    rebuild: bool,
    timeout: float | None,
) -> VectorIndex:
    """Create or update a column's index, and wait until it is built. See `Database.create_vector_index`."""
    check_table_and_column_names(table, column)
    check_distance_metric(metric)
    check_not_vector_table(table)
    require_extra("creating a vector index", "vectors", "numpy")
    # Programs without vector indexes import neither NumPy nor SQLite.
    from raylite.client.features.vectors import training  # noqa: PLC0415

    training.check_vec1_available()
    vectors = _ColumnIndexManager(executor, table, column, timeout)
    await vectors.check_column_is_indexable()
    existing = await vectors.wait_until_index_built()
    if dimensions is None:
        dimensions = existing.dimensions if existing else await vectors.first_vector_dimensions()
    _check_dimensions(dimensions)
    metric = metric or (existing.metric if existing else "cosine")
    rows = await vectors.count_vectors()
    if existing and not (rebuild or existing.problem or existing.stalled):
        is_same = (existing.metric, existing.dimensions) == (metric, dimensions)
        if is_same and not vector_index_needs_training(existing.trained_rows, rows, dimensions):
            return existing
    await vectors.validate_stored_vectors(dimensions)
    request = VectorIndexRequest(table, column, metric, dimensions)
    if vector_index_needs_training(0, rows, dimensions):
        request = await vectors.train_index_model(request, rows)
    created = await vectors.build_or_drop_index(request)
    if created is None or created.problem:
        reason = created.problem if created else "the table or the index was dropped meanwhile"
        raise ParameterError(f"the vector index on {table}.{column} could not be built: {reason}")
    return created


async def drop_index(executor: PrimaryExecutor, table: str, column: str, timeout: float | None) -> bool:
    """Drop a column's index, and return whether it had one. See `Database.drop_vector_index`."""
    check_table_and_column_names(table, column)
    vectors = _ColumnIndexManager(executor, table, column, timeout)
    if await vectors.find_index() is None:
        return False
    await vectors.build_or_drop_index(VectorIndexRequest(table, column))
    return True


def _check_dimensions(dimensions: object) -> None:
    if type(dimensions) is not int or dimensions < 1:
        raise ParameterError(f"`dimensions` must be a positive integer, not {dimensions!r}")
    if dimensions > limits.VECTOR_DIMENSIONS:
        advice = "Use a model with fewer dimensions, or search without an index."
        raise LimitExceeded(
            "the size of a vector", dimensions, limits.VECTOR_DIMENSIONS, "dimensions", advice
        )


class _ColumnIndexManager:
    """Runs the queries that manage one column's vector index, under one deadline. Scans use the nearest replica."""

    def __init__(self, executor: PrimaryExecutor, table: str, column: str, timeout: float | None) -> None:
        config = executor.config
        self._timeout_seconds = resolve_timeout_seconds(timeout, config.max_query_seconds, config)
        self._stop = CancellationToken(self._timeout_seconds)
        self._primary = executor
        self._session = new_session_on_same_database(executor, initial_session_state(FIRST_PRIMARY))
        self._table = table
        self._column = column
        self._quoted_column = f"t.{quote_identifier(column)}"
        self._from_sql = f"FROM {quote_identifier(table)} AS t WHERE {self._quoted_column} IS NOT NULL"

    async def check_column_is_indexable(self) -> None:
        """Raise `ParameterError` unless the column exists and can have a vector index."""
        match await self._run_select(_CAN_INDEX_COLUMN_SQL, self._table, self._column):
            case []:
                raise ParameterError(f"there is no table {self._table!r}")
            case [(_, _, None, _)]:
                raise ParameterError(f"table {self._table!r} has no column {self._column!r}")
            case [(_, is_ordinary, _, hides_rowid)] if hides_rowid or not is_ordinary:
                raise ParameterError(
                    f"{self._table!r} cannot have a vector index",
                    "Use an ordinary table that is not WITHOUT ROWID and has no column named _rowid_.",
                )

    async def first_vector_dimensions(self) -> int:
        first = (
            f"SELECT length({self._quoted_column}) {self._from_sql} AND "
            f"typeof({self._quoted_column}) = 'blob' LIMIT 1"
        )
        for (size,) in await self._run_select(first):
            return max(1, int(size) // VECTOR_ELEMENT_BYTES)
        raise ParameterError(
            f"{self._table}.{self._column} holds no blob from which to tell the size of its vectors",
            "Store the vectors as float32 arrays first, or pass `dimensions`.",
        )

    async def count_vectors(self) -> int:
        """Return the number of rows that have a vector."""
        return int((await self._run_select(f"SELECT count(*) {self._from_sql}"))[0][0])

    async def validate_stored_vectors(self, dimensions: int) -> None:
        """Raise `ParameterError` if a non-NULL value of the column is not a valid vector of `dimensions`."""
        described = f"t._rowid_, typeof({self._quoted_column}), length({self._quoted_column})"
        invalid = (
            f"SELECT {described} {self._from_sql} AND NOT "
            f"{valid_vector_condition_sql(self._quoted_column, dimensions)} LIMIT 1"
        )
        for rowid, kind, size in await self._run_select(invalid):
            problem = describe_invalid_vector(kind, size, dimensions)
            raise ParameterError(
                f"the vector at rowid {rowid} of {self._table}.{self._column} {problem}",
                "Correct the value or set it to NULL.",
            )

    async def train_index_model(self, request: VectorIndexRequest, rows: int) -> VectorIndexRequest:
        """Train an index model on a random sample of the column's vectors, and return `request` with that model."""
        import numpy as np  # noqa: PLC0415 - programs without vectors do not pay for these imports

        from raylite.client.features.vectors.training import train_vec1_model  # noqa: PLC0415

        vector_bytes = VECTOR_ELEMENT_BYTES * request.dimensions
        size = min(limits.VECTOR_TRAINING_SAMPLE_ROWS, limits.VECTOR_TRAINING_SAMPLE_BYTES // vector_bytes)
        chosen = await self._run_select(f"SELECT t._rowid_ {self._from_sql} ORDER BY random() LIMIT ?", size)
        rowids = [rowid for (rowid,) in chosen]
        step = _TRAINING_SAMPLE_BATCH_BYTES // vector_bytes
        fetch = (
            f"SELECT {self._quoted_column} FROM json_each(?) AS j CROSS JOIN {quote_identifier(self._table)} AS t "
            f"ON t._rowid_ = j.value WHERE {valid_vector_condition_sql(self._quoted_column, request.dimensions)}"
        )
        packed = bytearray()
        for start in range(0, len(rowids), step):
            listed = msgspec.json.encode(rowids[start : start + step]).decode()
            packed += b"".join(vector for (vector,) in await self._run_select(fetch, listed))
        sample = np.frombuffer(packed, np.float32).reshape(-1, request.dimensions)
        if len(sample) < min(size, rows) // 2:  # most rows were deleted meanwhile
            return request
        return await run_on_thread(
            partial(train_vec1_model, request, sample, rows, self._check_deadline), self._stop
        )

    async def build_or_drop_index(self, request: VectorIndexRequest) -> VectorIndex | None:
        """Insert a request to build or drop the vector index, and wait until the primary has carried it out.

        Return the resulting index, or None if the column no longer has one.
        """
        insert = bind_statement(INSERT_INDEX_REQUEST_SQL, msgspec.structs.astuple(request))
        await self._primary.run_query(
            Mode.BATCH,
            (build_validated_statement(Mode.RUN, INDEX_DDL_REQUESTS_SCHEMA_SQL), insert),
            self._seconds_left(),
        )
        try:
            index = await self.wait_until_index_built()
        except Unavailable as error:
            reason = f"the primary has accepted the change of the vector index, but not finished it: {error.summary}"
            raise OutcomeUnknown(self._primary.router.name, reason) from error
        if index is not None and index.stalled:
            raise PartlyApplied(
                StatementError.__name__,
                f"the work on the vector index of {self._table}.{self._column} cannot continue: {index.stalled}",
                "The request is stored, and the primary finishes it once the limit allows.",
            )
        return index

    async def wait_until_index_built(self) -> VectorIndex | None:
        """Wait until the column's vector index is built or has stalled. Return the index, or None if there is none."""
        for attempt in count():
            index = await self.find_index()
            if index is None or not index.building or index.stalled:
                break
            await back_off(_INDEX_BUILD_POLL_BACKOFF, attempt)
        return index

    async def find_index(self) -> VectorIndex | None:
        """Return the column's vector index, or None if it has none."""
        key = casefold_table_name(self._table), casefold_table_name(self._column)
        found = await list_indexes(self._primary, self._seconds_left())
        return next(
            (
                one
                for one in found
                if (casefold_table_name(one.table), casefold_table_name(one.column)) == key
            ),
            None,
        )

    async def _run_select(self, sql: str, *params: Value) -> list[tuple[Any, ...]]:
        return await run_internal_select(self._session, sql, params, self._seconds_left())

    def _seconds_left(self) -> float:
        self._check_deadline()
        return min(max(self._stop.seconds_left, _MIN_QUERY_TIMEOUT_SECONDS), self._timeout_seconds)

    def _check_deadline(self) -> None:
        if self._stop.is_cancelled_or_expired:
            raise Interrupted(
                f"the work on the vector index of {self._table}.{self._column}", "Use a longer timeout."
            )
