"""Runs the shell's statements and dot commands, reports their errors, and keeps the exit status."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import chain
from typing import Final

from rich.cells import cell_len

from raylite.cli.exit_status import EXIT_FAILED, EXIT_INVALID_REQUEST
from raylite.cli.printing.escaping import escape_control_characters
from raylite.cli.printing.rendering import Row
from raylite.cli.shell import dot_commands, printer
from raylite.cli.shell.connection import ShellConnection, TransactionState
from raylite.cli.shell.printer import ShellResultPrinter
from raylite.cli.shell.script import StatementOrDotCommand, split_at_line_feeds, split_script
from raylite.protocol.errors import Error, Invalid, ParameterError, StatementError, TransactionLost
from raylite.protocol.sql.tokens import is_empty_sql
from raylite.protocol.wording import count_with_noun

EXIT_INTERRUPTED: Final = 130
"""The exit status of a script after Ctrl-C, as shells report a process that SIGINT has ended."""
MAX_SCRIPT_NESTING_DEPTH: Final = 25
_ROWS_PER_FETCH: Final = 100
_SQL_CHARACTERS_SHOWN_AROUND_ERROR: Final = 35
"""The length of the SQL that is shown on each side of a syntax error."""


class _ScriptStopped(Exception):
    """Raised to stop all running scripts after an error was reported. The argument names the innermost script."""


class ShellInterpreter:
    """Runs the statements and dot commands of one shell, and holds its settings.

    Attributes:
        exit_status: The shell's exit status. A script's first error sets it.
        has_quit: Whether the shell must run no further input.
        stops_on_error: Whether an error stops the running scripts.
        shows_row_counts: Whether the number of returned or changed rows is printed after each statement.
        shows_run_time: Whether the run time is printed after each statement.
    """

    def __init__(
        self, connection: ShellConnection, output: ShellResultPrinter, *, is_interactive: bool
    ) -> None:
        self.connection = connection
        self.output = output
        self._is_interactive = is_interactive
        self.exit_status = 0
        self.has_quit = False
        self.stops_on_error = True
        self.shows_row_counts = is_interactive
        self.shows_run_time = False
        self._script_depth = 0

    def paging(self) -> AbstractContextManager[None]:
        """Return a context in which long output goes to the pager.

        A script must not stop for the user. Neither must a transaction, which blocks other writers and times out.
        """
        may_wait = (
            self._is_interactive
            and self._script_depth == 1
            and self.connection.transaction_state is TransactionState.NONE
        )
        return self.output.paging() if may_wait else nullcontext()

    def run(self, lines: Iterable[str], source: str = "") -> None:
        """Run the user's input, and report errors and Ctrl-C. `source` names the input in messages."""
        try:
            self.run_script(lines, source)
        except _ScriptStopped as stopped:
            self.has_quit = not self._is_interactive
            if str(stopped):
                printer.print_note("No later statement was run.")
        except KeyboardInterrupt:
            self.has_quit = not self._is_interactive
            self._set_failure_exit_status(EXIT_INTERRUPTED)
            printer.print_newline_after_ctrl_c()
            was_lost = self.connection.transaction_lost_error is not None
            printer.print_warning(self.connection.await_cancellation().value)
            self._report_lost_transaction(was_known=was_lost)

    def run_typed_input(self, text: str) -> None:
        """Run the SQL and dot commands that the user typed, pasted or gave as a command-line argument.

        If the text has statements on several lines, error messages include the line number.
        """
        lines = split_at_line_feeds(text.strip())
        self.run(lines, "the input" if len(lines) > 1 and ";" in "".join(lines[:-1]) else "")

    def run_script(self, lines: Iterable[str], source: str) -> None:
        """Run the statements and dot commands of a script. Scripts can be nested with `.read`."""
        if self._script_depth > MAX_SCRIPT_NESTING_DEPTH:
            raise ParameterError(
                f"more than {MAX_SCRIPT_NESTING_DEPTH} files are nested", "Check whether a file reads itself."
            )
        self._script_depth += 1
        try:
            for entry in split_script(lines):
                if not self._run_statement_or_command(entry, source) and self.stops_on_error:
                    raise _ScriptStopped(source)
                if self.has_quit:
                    return
        except (Error, OSError) as error:  # the rest of the script cannot be read
            if isinstance(error, BrokenPipeError):
                raise
            self._report_error(error, f"Error in {source}" if source else "Error")
            if self.stops_on_error:
                raise _ScriptStopped(source) from None
        finally:
            self._script_depth -= 1

    def close(self) -> None:
        """Roll back any open transaction, and close the output file.

        An open transaction causes a warning. In a non-interactive shell it also sets a failing exit status.
        """
        state = self.connection.transaction_state
        self.connection.roll_back()
        self.output.redirect_output(None)
        if state is not TransactionState.NONE:
            printer.print_warning(
                "The transaction had no COMMIT, so it was rolled back. None of its writes were applied."
            )
            self._set_failure_exit_status(EXIT_INVALID_REQUEST)

    def _run_statement_or_command(self, entry: StatementOrDotCommand, source: str) -> bool:
        """Run a statement or dot command, and return whether it succeeded."""
        was_lost = self.connection.transaction_lost_error is not None
        try:
            if entry.is_dot_command:
                dot_commands.run(self, entry.text)
            elif not is_empty_sql(entry.text):  # an unclosed comment
                self._run_statement(entry.text)
        except BrokenPipeError:
            raise
        except (Error, OSError) as error:
            self._report_error(error, f"Error at line {entry.line} of {source}" if source else "Error", entry)
            self.connection.detect_lost_transaction()
            self._report_lost_transaction(was_known=was_lost or isinstance(error, TransactionLost))
            return False
        finally:
            self.output.end_one_time_redirect()
        return True

    def _run_statement(self, sql: str) -> None:
        began = time.monotonic()
        facts = []
        with self.paging(), self.connection.execute(sql) as cursor:
            columns = [column[0] for column in cursor.description or ()]
            batches: Iterator[list[Row]] = iter(lambda: cursor.fetchmany(_ROWS_PER_FETCH), [])
            returned = self.output.rows(columns, chain.from_iterable(batches))
            if self.shows_row_counts and cursor.rowcount >= 0:
                facts.append(f"{count_with_noun(cursor.rowcount, 'row')} changed")
            elif self.shows_row_counts and columns:
                facts.append(count_with_noun(returned, "row"))
            if self.shows_run_time:
                facts.append(f"{1000 * (time.monotonic() - began):,.1f} ms")
        if facts:
            printer.print_note(f"({', '.join(facts)})")

    def _report_error(
        self, error: Error | OSError, heading: str, entry: StatementOrDotCommand | None = None
    ) -> None:
        self._set_failure_exit_status(EXIT_INVALID_REQUEST if isinstance(error, Invalid) else EXIT_FAILED)
        if isinstance(error, OSError):
            subject = f"{error.filename}: " if error.filename else ""
            printer.print_error(f"{heading}: {subject}{error.strerror or error}")
        elif isinstance(error, TransactionLost):
            printer.print_error(f"{heading}: {self._describe_lost_transaction(error)}")
        elif isinstance(error, StatementError) and entry is not None and not entry.is_dot_command:
            printer.print_error(
                f"{heading}: {error.message}", _format_error_position(entry.text, error.offset)
            )
        else:
            printer.print_error(f"{heading}: {error}")

    def _report_lost_transaction(self, *, was_known: bool) -> None:
        if self.connection.transaction_lost_error is not None and not was_known:
            printer.print_warning(self._describe_lost_transaction(self.connection.transaction_lost_error))

    def _describe_lost_transaction(self, loss: TransactionLost) -> str:
        advice = loss.advice
        if self._is_interactive and self.connection.transaction_state is not TransactionState.NONE:
            advice = "Enter ROLLBACK; and then run the whole transaction again."
        return f"The transaction was rolled back ({loss.reason}). {loss.outcome} {advice}"

    def _set_failure_exit_status(self, status: int) -> None:
        if not self._is_interactive:
            self.exit_status = self.exit_status or status


def _format_error_position(sql: str, offset: int) -> str:
    """Return an excerpt of the SQL and a line with a caret below the byte `offset`, or "" if the offset is negative."""
    if offset < 0:
        return ""
    before = sql.encode(errors="replace")[:offset].decode(errors="ignore")
    left = escape_control_characters(
        before.rpartition("\n")[2][-_SQL_CHARACTERS_SHOWN_AROUND_ERROR:].replace("\t", " ")
    )
    right = escape_control_characters(
        sql[len(before) :].partition("\n")[0][:_SQL_CHARACTERS_SHOWN_AROUND_ERROR].rstrip().replace("\t", " ")
    )
    return f"\n  {left}{right}\n  {' ' * cell_len(left)}^"
