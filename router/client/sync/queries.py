"""The methods that databases, sessions, transactions and past states share."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from raylite.policies.query import Mode
from raylite.router.client.parameters import Parameters, bound, checked, listed
from raylite.router.client.results import Result
from raylite.router.client.statements import AsyncStatement, batch_of
from raylite.router.client.sync.base import Blocking
from raylite.router.client.sync.statement import Statement


class Queries(Blocking):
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
        return Statement(AsyncStatement(self._asker, bound(sql, params)), self._seconds).all(timeout=timeout)

    def executemany(self, sql: str, rows: Iterable[Parameters], *, timeout: float | None = None) -> Result:
        """Run one statement once for each row of values, atomically. This is short for `prepare(sql).run_many(rows)`.

        See `Statement.run_many` for the arguments and errors.

        Example:
            ```python
            rows = [{"customer": "linus", "qty": 2}, {"customer": "margaret", "qty": 7}]
            db.executemany("INSERT INTO orders (customer, qty) VALUES (:customer, :qty)", rows)
            ```
        """
        statement = Statement(AsyncStatement(self._asker, checked(Mode.RUN, sql)), self._seconds)
        return statement.run_many(rows, timeout=timeout)

    def _batch(self, statements: Iterable[Statement | str], timeout: float | None) -> list[Result]:
        inner = [one.inner if isinstance(one, Statement) else one for one in listed(statements)]
        return self._wait(partial(batch_of, self._asker, inner), timeout)
