"""Runs the conditional steps of a Hrana batch. A whole transaction among them takes one trip to the primary."""

from __future__ import annotations

import asyncio
from collections import ChainMap
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import Final

from raylite.policies import limits
from raylite.policies.errors import (
    Error,
    Invalid,
    LimitExceeded,
    NotAllowed,
    ParameterError,
    PartlyApplied,
    StatementError,
)
from raylite.policies.hrana.messages import Condition, Step
from raylite.policies.query import Mode, Statement
from raylite.policies.sql.tokens import statement_type_keyword
from raylite.router.execution.cursors import with_server_cursor_enabled
from raylite.router.hrana.stream import NO_ROWS, READ_KEYWORDS, Control, Executed, Stream, parse_control

_MAX_CONDITION_DEPTH: Final = 32
_BEGINS: Final = (Control.BEGIN, Control.BEGIN_READ_ONLY)


async def run_steps(
    stream: Stream,
    steps: Sequence[Step],
    *,
    uses_cursors: bool = False,
    admit: Callable[[], None] = lambda: None,
) -> AsyncGenerator[tuple[int, Executed | Error]]:
    """Yield the index and outcome of each step that runs. `admit` is called before a step, and raises to end the batch.

    Raises:
        Error: The batch is malformed, or a transaction failed through no fault of a step. No further step runs.
    """
    if len(steps) > limits.HRANA_STEPS:
        raise LimitExceeded("the batch", len(steps), limits.HRANA_STEPS, "statements")
    for index, step in enumerate(steps):
        if step.condition is not None:
            _validate_condition(step.condition, index)
    succeeded: dict[int, bool] = {}
    next_index = 0
    for index, step in enumerate(steps):
        if index < next_index or not _holds(step.condition, succeeded, stream.report_autocommit):
            continue
        if index:
            await asyncio.sleep(0)  # steps that need no server must not hold up other clients
        try:
            admit()
            outcomes = await _run_whole_transaction(stream, steps, index, succeeded)
        except Error as error:
            raise after_earlier_steps(error, index) from None
        outcomes = outcomes or {index: await _run_step(stream, step, uses_cursors)}
        for finished, outcome in outcomes.items():
            succeeded[finished], next_index = not isinstance(outcome, Error), finished + 1
            yield finished, outcome


def after_earlier_steps(error: Error, index: int) -> Error:
    """Return an error that ends a batch at this step, without the claim that nothing was applied.

    The message of an SQL error is only SQLite's, which makes no such claim.
    """
    if not index or error.may_have_applied or isinstance(error, StatementError):
        return error
    kept = f"Statement {index + 1} failed. The statements before it have run."
    return PartlyApplied(type(error).__name__, error.summary, kept)


async def _run_step(stream: Stream, step: Step, uses_cursor: bool) -> Executed | Error:
    try:
        statement = stream.bind(step.stmt)
        return await stream.execute(with_server_cursor_enabled(statement) if uses_cursor else statement)
    except Error as error:
        return error


async def _run_whole_transaction(
    stream: Stream, steps: Sequence[Step], begin: int, succeeded: dict[int, bool]
) -> dict[int, Executed | Error] | None:
    """Run the steps from a BEGIN to its COMMIT as one atomic query. Return None if they must run one by one.

    That includes a failed statement. Nothing was applied then, and the steps' conditions decide what follows the error.
    """
    try:
        plan = _plan_transaction(stream, steps, begin, succeeded) if stream.is_autocommit else None
    except Invalid:
        return None
    if plan is None:
        return None
    statements, commit = plan
    try:
        answer = await stream.run(Mode.BATCH, tuple(statements.values()))
    except (StatementError, ParameterError, NotAllowed):
        return None
    results = dict(zip(statements, map(Executed, answer.results), strict=True))
    return {begin: NO_ROWS, **results, commit: NO_ROWS}


def _plan_transaction(
    stream: Stream, steps: Sequence[Step], begin: int, succeeded: dict[int, bool]
) -> tuple[dict[int, Statement], int] | None:
    """Return the statements that run if all of them succeed, by step, and the step of their COMMIT."""
    kind = parse_control(stream.resolve_sql(steps[begin].stmt))
    if kind not in _BEGINS:
        return None
    assumed, statements = ChainMap({begin: True}, succeeded), dict[int, Statement]()
    for index in range(begin + 1, len(steps)):
        statement = stream.bind(steps[index].stmt)
        control, keyword = parse_control(statement.sql), statement_type_keyword(statement.sql)
        if control in _BEGINS:
            break
        if not _holds(steps[index].condition, assumed, is_autocommit=lambda: False):
            continue
        if control is Control.COMMIT and 0 < len(statements) <= limits.BATCH_STATEMENTS:
            return statements, index
        if (
            control
            or keyword == "PRAGMA"
            or (kind is Control.BEGIN_READ_ONLY and keyword not in READ_KEYWORDS)
        ):
            break
        statements[index], assumed[index] = statement, True
    return None


def _holds(
    condition: Condition | None, succeeded: Mapping[int, bool], is_autocommit: Callable[[], bool]
) -> bool:
    if condition is None:
        return True
    match condition.type:
        case "ok" | "error":  # both are false for a skipped step
            return succeeded.get(condition.step) is (condition.type == "ok")
        case "not":
            return not _holds(condition.cond, succeeded, is_autocommit)
        case "and":
            return all(_holds(one, succeeded, is_autocommit) for one in condition.conds)
        case "or":
            return any(_holds(one, succeeded, is_autocommit) for one in condition.conds)
        case "is_autocommit":
            return is_autocommit()


def _validate_condition(condition: Condition | None, index: int, depth: int = 0) -> None:
    if condition is None or depth > _MAX_CONDITION_DEPTH:
        raise ParameterError(f"the condition of step {index} is incomplete, or nested too deeply")
    if condition.type in ("ok", "error") and not 0 <= condition.step < index:
        raise ParameterError(f"the condition of step {index} must refer to an earlier step")
    for one in [condition.cond] if condition.type == "not" else condition.conds:
        _validate_condition(one, index, depth + 1)
