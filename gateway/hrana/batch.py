"""Runs the conditional steps of a Hrana batch. A whole transaction among them takes one trip to the primary."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from functools import cache
from itertools import count
from typing import Final

from raylite.actors.sqlite.control import COMMIT, Action, Control, parse_control
from raylite.client.execution.cursors import with_server_cursor_enabled
from raylite.client.execution.parameters import build_validated_statement
from raylite.gateway.hrana.arguments import bind
from raylite.gateway.hrana.stream import NO_ROWS, READ_KEYWORDS, Executed, Stream
from raylite.gateway.http.access import Access
from raylite.protocol import limits
from raylite.protocol.errors import (
    Error,
    Invalid,
    LimitExceeded,
    NotAllowed,
    ParameterError,
    PartlyApplied,
    StatementError,
)
from raylite.protocol.hrana.messages import Condition, Step, Stmt
from raylite.protocol.query import Mode, Statement
from raylite.protocol.sql.hints import statement_keywords
from raylite.protocol.sql.tokens import first_word

_MAX_CONDITION_DEPTH: Final = 32
_MAX_CONDITIONS: Final = 10 * limits.HRANA_STEPS
_MAX_STORED_SQL_CHARACTERS_PER_QUERY: Final = limits.HTTP_BODY_BYTES
"""The size to which stored SQL may expand in one query. A larger transaction runs step by step."""


async def run_steps(
    stream: Stream,
    steps: Sequence[Step],
    access: Access,
    *,
    uses_cursors: bool = False,
    admit: Callable[[], None] = lambda: None,
) -> AsyncGenerator[tuple[int, dict[int, Executed] | Error]]:
    """Yield the index of each step that starts, with its error, or with the results of all steps that ran with it.

    `admit` is called before a step, and raises to end the batch.

    Raises:
        Error: The batch is malformed, the client has lost its access or used up its share, or a transaction failed
            through no fault of a step. No further step runs.
    """
    if len(steps) > limits.HRANA_STEPS:
        raise LimitExceeded("the batch", len(steps), limits.HRANA_STEPS, "statements")
    conditions = count(1)
    for index, step in enumerate(steps):
        if step.condition is not None:
            _validate_condition(step.condition, index, conditions)
    succeeded: dict[int, bool] = {}
    next_index = 0
    for index, step in enumerate(steps):
        if index < next_index or not _holds(step.condition, succeeded, stream.report_autocommit):
            continue
        try:
            await access.before_step()
            admit()
            whole = await _run_whole_transaction(stream, steps, index, succeeded, access)
        except Error as error:
            raise after_earlier_steps(error, index) from None
        try:
            results = whole or {
                index: await run_statement(stream, step.stmt, access, uses_cursor=uses_cursors)
            }
        except Error as error:
            succeeded[index] = False
            yield index, error
            continue
        for finished, executed in results.items():
            succeeded[finished] = True
            next_index = finished + 1
            if steps[finished].stmt.want_rows is False:
                executed.rows.rows.clear()
        yield index, results


async def run_statement(stream: Stream, stmt: Stmt, access: Access, *, uses_cursor: bool = False) -> Executed:
    """Run one statement on its own."""
    statement = await bind(stream.resolve_sql(stmt), stmt, access.ticket.client)
    return await stream.execute(with_server_cursor_enabled(statement) if uses_cursor else statement)


def after_earlier_steps(error: Error, index: int) -> Error:
    """Return an error that ends a batch at this step, without the claim that nothing was applied.

    The message of an SQL error is only SQLite's, which makes no such claim.
    """
    if not index or error.may_have_applied or isinstance(error, StatementError):
        return error
    kept = f"Statement {index + 1} failed. The statements before it have run."
    return PartlyApplied(type(error).__name__, error.summary, kept)


async def _run_whole_transaction(
    stream: Stream, steps: Sequence[Step], begin: int, succeeded: dict[int, bool], access: Access
) -> dict[int, Executed] | None:
    """Run the steps from a BEGIN to its COMMIT as one atomic query. Return None if they must run one by one.

    That includes a failed statement. Nothing was applied then, and the steps' conditions decide what follows the error.
    """
    try:
        plan = (
            await _plan_transaction(stream, steps, begin, succeeded, access) if stream.is_autocommit else None
        )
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


async def _plan_transaction(
    stream: Stream, steps: Sequence[Step], begin: int, succeeded: dict[int, bool], access: Access
) -> tuple[dict[int, Statement], int] | None:
    """Return the statements that run if all of them succeed, by step, and the step of their COMMIT."""
    kind = parse_control(build_validated_statement(Mode.RUN, stream.resolve_sql(steps[begin].stmt)).sql)
    if kind is None or kind.action is not Action.BEGIN:
        return None
    assumed = ChainMap({begin: True}, succeeded)
    statements = dict[int, Statement]()
    classify = cache(_classify)
    stored_characters = 0
    for index in range(begin + 1, len(steps)):
        await access.before_step()
        stmt = steps[index].stmt
        sql = stream.resolve_sql(stmt)
        control, keyword = classify(sql)
        if control and control.action is Action.BEGIN:
            break
        if not _holds(steps[index].condition, assumed, is_autocommit=lambda: False):
            continue
        if control == COMMIT and 0 < len(statements) <= limits.BATCH_STATEMENTS:
            return statements, index
        stored_characters += len(sql) if stmt.sql is None else 0
        if control or keyword == "PRAGMA" or stored_characters > _MAX_STORED_SQL_CHARACTERS_PER_QUERY:
            break
        if kind.is_read_only and keyword not in READ_KEYWORDS:
            break
        statements[index] = await bind(sql, stmt, access.ticket.client)
        assumed[index] = True
    return None


def _classify(sql: str) -> tuple[Control | None, str]:
    build_validated_statement(Mode.RUN, sql)  # this limits the length before the text is scanned
    (keyword,) = statement_keywords([Statement(sql)])
    return parse_control(sql), keyword or first_word(sql)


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


def _validate_condition(
    condition: Condition | None, index: int, numbers: Iterator[int], depth: int = 0
) -> None:
    if (number := next(numbers)) > _MAX_CONDITIONS:
        raise LimitExceeded("the batch", number, _MAX_CONDITIONS, "conditions")
    if condition is None or depth > _MAX_CONDITION_DEPTH:
        raise ParameterError(f"the condition of step {index} is incomplete, or nested too deeply")
    if condition.type in ("ok", "error") and not 0 <= condition.step < index:
        raise ParameterError(f"the condition of step {index} must refer to an earlier step")
    for one in [condition.cond] if condition.type == "not" else condition.conds:
        _validate_condition(one, index, numbers, depth + 1)
