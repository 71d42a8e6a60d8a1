"""Run the read-only SQL of `raylite execute` on every database that matches a pattern."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from raylite.cli.advice import fit_advice
from raylite.cli.execute.execution import READ_ONLY_KEYWORDS
from raylite.cli.execute.result_printer import ResultPrinter
from raylite.cli.exit_status import EXIT_FAILED, EXIT_INVALID_REQUEST
from raylite.cli.printing import output
from raylite.cli.printing.progress import show_progress_spinner
from raylite.client.execution.parameters import build_validated_statement
from raylite.integrations.ray_data import fan_out_result
from raylite.integrations.ray_data.fan_out import FanOutQuery
from raylite.protocol import limits
from raylite.protocol.errors import Error, Invalid, NotAllowed, ParameterError
from raylite.protocol.errors.base import omit_write_outcome
from raylite.protocol.query import Mode
from raylite.protocol.sql.splitting import split_sql_statements
from raylite.protocol.sql.tokens import statement_type_keyword
from raylite.protocol.wording import count_with_noun
from raylite.router.background import background
from raylite.runtime.platform.machine import boottime

_DATABASE_COLUMN: Final = "database"


def run_across_databases(printer: ResultPrinter, pattern: str, sql: str, timeout: float | None) -> None:
    """Print each statement's rows from all matching databases, and then the databases on which it failed.

    The exit status is 3 if every database rejected the SQL, and 1 after any other failure.
    """
    texts = [*split_sql_statements(sql)]
    if not texts:
        raise ParameterError("the SQL has no statement")
    # The primaries refuse a write too, but only after every database has been woken.
    if any(statement_type_keyword(one) not in {*READ_ONLY_KEYWORDS, "PRAGMA"} for one in texts):
        raise NotAllowed(
            "running SQL other than queries on a pattern of databases",
            "Name one database, or use `raylite migrations apply` to change them all.",
        )
    answered: set[str] = set()
    failures: list[tuple[str, Error]] = []
    for statement in [build_validated_statement(Mode.RUN, one, ()) for one in texts]:
        began = boottime()
        query = FanOutQuery(pattern, statement, timeout, skip_failed_databases=True)
        with show_progress_spinner(f"Running SQL on {pattern}"):
            found, errors = background.run(
                fan_out_result.collect(query, limits.DEFAULT_MULTI_DATABASE_CONCURRENCY, None)
            )
        result = fan_out_result.merge(found, _DATABASE_COLUMN, 1000 * (boottime() - began))
        printer.add_merged_result(result, {name: _describe(error) for name, error in errors.items()})
        answered.update(found)
        failures += errors.items()
    failed = {name for name, _ in failures}
    summary = (
        f"{count_with_noun(len(texts), 'statement')} on {count_with_noun(len(answered | failed), 'database')}"
    )
    printer.finish(summary=f"{summary}, {len(failed):,} failed")
    _print_failures(failures)
    if failures:
        is_invalid = not answered and all(isinstance(error, Invalid) for _, error in failures)
        raise SystemExit(EXIT_INVALID_REQUEST if is_invalid else EXIT_FAILED)


def _describe(error: Error) -> str:
    omit_write_outcome(error)
    return f"{type(error).__name__}: {fit_advice(str(error))}"


def _print_failures(failures: list[tuple[str, Error]]) -> None:
    """Print each message once, after the names of the databases that gave it."""
    names_by_message = defaultdict[str, list[str]](list)
    for name, error in failures:
        names_by_message[_describe(error)].append(name)
    for message, names in names_by_message.items():
        output.print_note(f"Failed on {', '.join(names)}: {message}")
