"""The blocking API for functions that run next to the data."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar, overload

from raylite.router.client.sync.base import Blocking
from raylite.router.features.calls.request import FunctionCall

T = TypeVar("T")


class Calls(Blocking):
    """The base class of the objects that run functions."""

    @overload
    def call(
        self, function: Callable[..., Coroutine[Any, Any, T]], /, *args: object, timeout: float | None = None
    ) -> T: ...
    @overload
    def call(self, function: Callable[..., T], /, *args: object, timeout: float | None = None) -> T: ...
    def call(self, function: Callable[..., Any], /, *args: object, timeout: float | None = None) -> Any:
        """Run `function(tx, *args)` in one transaction on the primary's node, and return its result.

        The whole transaction takes one round trip, and concurrent calls share a commit. The function and its arguments
        are pickled, and the function runs in a separate process. The transaction commits when the function returns.
        If the function raises an exception, the transaction is rolled back and `call` raises that exception.

        The transaction commits at most once, but the function can run several times, for example after a failover. It
        should therefore have no side effects outside the database.

        Args:
            function: A function that takes a `Transaction`, or an `async def` function that takes an
                `AsyncTransaction`. It must not use any other raylite connection.
            *args: The function's further arguments. For keyword arguments, use `functools.partial`.
            timeout: The time limit for the call, in seconds, including waits and retries. The default is 30. The
                function itself can run for at most the `transaction_seconds` setting.

        Returns:
            A copy of the function's return value.

        Raises:
            FunctionError: The function could not be loaded, ended its process, or returned an unpicklable value.
            LimitExceeded: The function ran for too long or used too much memory, or its data is too large.
            ParameterError: The function or an argument cannot be pickled, or the function is a generator.
            NotAllowed: The operator has switched functions off, or the function refers to a database handle.
            UnsupportedVersion: The primary's node has another minor version of Python.
            Unavailable: The call could not run. Nothing was applied, so a retry is safe.
            OutcomeUnknown: The transaction may or may not have been committed.
            PartlyApplied: The function called `commit`, and then failed with one of raylite's errors.
            OutcomeNotKept: The transaction was committed, but its result was lost and was too large to send again.

        Example:
            ```python
            def take(tx, order, wanted):
                qty = tx.prepare("SELECT qty FROM orders WHERE id = ?").bind(order).first("qty")
                if qty < wanted:
                    raise ValueError(f"only {qty} left")
                tx.execute("UPDATE orders SET qty = ? WHERE id = ?", (qty - wanted, order))
                return qty - wanted


            assert db.call(take, 1, 2) == 1
            ```
        """
        call = FunctionCall(function, args)
        return call.result(self._wait(partial(call.send, self._asker), timeout))
