"""The methods that databases, sessions, transactions and past states share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from raylite.client.execution.parameters import (
    Parameters,
    bind_statement,
    build_validated_statement,
    validate_statement_iterable,
)
from raylite.client.execution.results import Result
from raylite.client.features.vectors.search import build_search_statement, translate_vector_search_errors
from raylite.client.statements import AsyncStatement, run_batch
from raylite.client.sync.base import BlockingHandle
from raylite.client.sync.statement import Statement
from raylite.protocol.query import Mode


class BlockingQueryMethods(BlockingHandle):
    """The base class of the objects that run SQL."""

    def execute(self, sql: str, params: Parameters = (), *, timeout: float | None = None) -> Result:
        """Run one statement and return its result. This is short for `prepare(sql).bind(*params).all()`.

        Outside a transaction, a write is committed before the call returns.

        Args:
            sql: A single SQL statement.
            params: A sequence with one value for each `?`, or a mapping for `:name`, `@name` and `$name` parameters.
                See `Statement.bind` for the types of values.
            timeout: The time limit for the call, in seconds. The default is 30.

        Returns:
            The rows, their column names, and metadata.

        Raises:
            ParameterError: `params` does not match the statement's parameters, or a value has an unsupported type.
            Error: The statement failed. See `Statement.all`.

        Example:
            ```python
            db.execute("INSERT INTO orders (customer, qty) VALUES (?, ?)", ("linus", 2))
            for customer, qty in db.execute("SELECT customer, qty FROM orders WHERE qty > ?", [2]):
                print(customer, qty)
            ```
        """
        return Statement(AsyncStatement(self._executor, bind_statement(sql, params)), self._seconds).all(
            timeout=timeout
        )

    def executemany(self, sql: str, rows: Iterable[Parameters], *, timeout: float | None = None) -> Result:
        """Run one statement once for each row of values, atomically. This is short for `prepare(sql).run_many(rows)`.

        See `Statement.run_many` for the arguments and errors.

        Example:
            ```python
            rows = [{"customer": "linus", "qty": 2}, {"customer": "margaret", "qty": 7}]
            db.executemany("INSERT INTO orders (customer, qty) VALUES (:customer, :qty)", rows)
            ```
        """
        statement = Statement(
            AsyncStatement(self._executor, build_validated_statement(Mode.RUN, sql)), self._seconds
        )
        return statement.run_many(rows, timeout=timeout)

    def vector_search(
        self,
        table: str,
        column: str,
        vector: object,
        k: int = 10,
        *,
        where: str | None = None,
        params: Parameters = (),
        columns: Sequence[str] | None = None,
        metric: str | None = None,
        effort: float = 1.0,
        exact: bool = False,
        timeout: float | None = None,
    ) -> Result:
        """Return the `k` rows whose vectors are nearest to a vector, the nearest first.

        The search is approximate if the column has a trained index, and otherwise compares every row. The distances are
        always exact. See `Database.create_vector_index`.

        Args:
            table: The table's name.
            column: The column that holds the vectors, as blobs of float32 values. Rows with NULL are skipped.
            vector: The query, as a list of numbers, a one-dimensional array, or bytes of float32 values.
            k: The number of rows to return. The result is shorter only if fewer rows match.
            where: An SQL condition on the table's columns. The result has the nearest of the rows that match.
            params: The values for the parameters in `where`.
            columns: The names of the columns to return. The default is all columns.
            metric: `"cosine"` or `"l2"`. The default is the index's metric, or `"cosine"` without an index. A search
                with another metric than the index's is exact.
            effort: Scales the part of the index that is searched. A larger value is slower, and misses fewer rows.
            exact: Whether to compare every row although the column has an index.
            timeout: The time limit for the call, in seconds. The default is 30.

        Returns:
            The rows, with an additional last column `distance`.

        Raises:
            ParameterError: The query has the wrong type or size or contains NaN, or another argument is invalid.
            Error: The statement failed. See `Statement.all`.

        Example:
            ```python
            import numpy as np

            db.execute("CREATE TABLE notes (topic TEXT, embedding BLOB)")
            rows = [("east", np.array([1, 0], "float32")), ("north", np.array([0, 1], "float32"))]
            db.executemany("INSERT INTO notes VALUES (?, ?)", rows)
            assert db.vector_search("notes", "embedding", [0.1, 0.9], k=1)[0]["topic"] == "north"
            ```
        """
        text = build_search_statement(table, column, vector, k, where, params, columns, metric, effort, exact)
        with translate_vector_search_errors(table, column, vector):
            return Statement(AsyncStatement(self._executor, text), self._seconds).all(timeout=timeout)

    def _run_statement_batch(
        self, statements: Iterable[Statement | str], timeout: float | None
    ) -> list[Result]:
        inner = [
            one._inner if isinstance(one, Statement) else one
            for one in validate_statement_iterable(statements)
        ]
        return self._run_blocking(partial(run_batch, self._executor, inner), timeout)
