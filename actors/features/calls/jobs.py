"""Decides whether a primary may run a function, and builds the response to a call that failed."""

from __future__ import annotations

from raylite.actors.sqlite.execution import Execution
from raylite.policies.config import Config
from raylite.policies.errors import Error, NotAllowed, UnsupportedVersion
from raylite.policies.features.calls import PYTHON, Call, CallFailure, Returned
from raylite.policies.query import Dialect, Failure, Mode, Query, Statement


def admitted(call: Call, config: Config) -> Query:
    """Return the query to run for a call, or raise if this primary must not run the function."""
    error = _refusal(call, config)
    if error is None:
        return call
    if not call.repeated or call.only_reads:
        raise error
    # A primary with other settings may have committed an earlier attempt, so "nothing was applied" could be false.
    return Query(
        call.database, Mode.SETTLE, (Statement(""),), "", call.seconds, primary=True, key=call.key, since=call.since,
        repeated=True,
    )  # fmt: skip


def _refusal(call: Call, config: Config) -> Error | None:
    if config.functions == "off":
        advice = "The operator has set `functions=off`. Use `run_transaction`, which runs the function in your process."
        return NotAllowed("running a function on the primary's node", advice)
    is_write = call.mode is Mode.RUN and not (call.only_reads or call.expect_read or call.transaction)
    if not is_write or call.dialect is not Dialect.RAYLITE or len(call.statements) != 1:
        return NotAllowed("running a function for this kind of client", "Use `call` of the Python API.")
    if call.python != PYTHON:
        advice = f"Call the function from {PYTHON}, or use `run_transaction`. The function was not run."
        return UnsupportedVersion(
            f"the function {call.function}",
            f"bytecode for {call.python}",
            f"the primary's node runs {PYTHON}",
            advice,
        )
    return None


def with_output(failure: Failure, execution: Execution) -> Failure:
    """Add the function's exception and output to the failure of a call."""
    if not execution.results:
        return failure
    return CallFailure(
        failure.error, failure.fields, failure.bookmark, Returned.from_rows(execution.results[0])
    )
