"""Run the SQL of `raylite execute`, and print each result as it arrives."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import Final

import apsw
import msgspec

from raylite.cli.connecting import connect_to_target
from raylite.cli.execute.result_printer import ResultPrinter
from raylite.cli.printing import output
from raylite.cli.printing.progress import show_progress_spinner, transfer_progress_bar
from raylite.client import connecting
from raylite.client.database import run_sql_file
from raylite.client.sync import Database, Statement
from raylite.files.dumps.input_files import read_sql
from raylite.files.pipes import is_pipe_socket_or_device
from raylite.integrations.scripts import Script
from raylite.policies.session import ALWAYS_PRIMARY
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseNotFound, Invalid
from raylite.protocol.sql.splitting import split_sql_statements as split
from raylite.protocol.sql.tokens import first_word, statement_type_keyword
from raylite.router.background import background

READ_ONLY_KEYWORDS: Final = frozenset({"SELECT", "VALUES", "EXPLAIN"})
_SQL_ERRORS_PREVENTING_AUTO_CREATE: Final = (
    "no such table",
    "syntax error",
    "incomplete input",
    "unrecognized token",
)


class ExecuteCommand(msgspec.Struct, frozen=True):
    """Runs the SQL of one `raylite execute` command. `target` is a URL, or a name in the connected system."""

    printer: ResultPrinter
    target: str
    region: str | None
    create: bool | None
    timeout: float | None

    def run_sql(self, sql: str) -> None:
        """Run a script on the primary. A statement outside BEGIN and COMMIT commits by itself."""
        script = Script(sql)
        database = self._connect(script.statements)
        if len(script.statements) == 1 or _are_all_reads(script.statements):
            for one in script.statements:
                self._run_statement(database.prepare(one))
        else:
            with show_progress_spinner(f"Running SQL on {self.target}"):
                results = script.run(database.with_session(ALWAYS_PRIMARY), self.timeout)
            for result in results:
                self.printer.add_result(result)
        if script.has_rollback:
            output.print_note("The results include changes that were rolled back.")
        self.printer.finish()

    def run_file(self, path: Path) -> None:
        """Run the statements of a SQL file in one transaction.

        A short file that only reads runs without a transaction, and its rows are streamed.
        """
        sql = _read_small_sql_file(path)
        statements = list(split(sql))
        if _are_all_reads(statements):
            self.run_sql(sql)
            return
        database = self._connect(statements)._inner
        seconds = database._executor.config.max_query_seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS
        with transfer_progress_bar(f"Running SQL on {self.target}") as progress:
            work = run_sql_file(database, path, progress=progress, timeout=self.timeout)
            asked, imported = background.run(work, seconds)
        for result in asked.results():
            self.printer.add_result(result)
        self.printer.statement_count = imported.statement_count
        self.printer.changed_row_count = imported.changed_row_count
        self.printer.finish()

    def run_in_session(self, sql: str, constraint: str) -> None:
        """Run one statement in a new session, and print its result and bookmark (the log position it saw).

        `constraint` is a bookmark that the statement must see, or a session mode such as "first-primary".
        """
        session = self._connect(list(islice(split(sql), 1))).with_session(constraint)
        self._run_statement(session.prepare(sql))
        self.printer.finish(session.bookmark)

    def run_time_travel_query(self, sql: str, moment: str) -> None:
        """Run one statement on the database as it was at `moment`, which is a timestamp or bookmark."""
        with show_progress_spinner(f"Finding an earlier state of {self.target}"):
            past = connecting.connect(self.target, region=self.region).at(moment)
        self._run_statement(past.prepare(sql))
        self.printer.finish(past.bookmark)

    def _run_statement(self, statement: Statement) -> None:
        with show_progress_spinner(f"Running SQL on {self.target}"):
            start = statement.run if self.printer.output_mode is None else statement.stream
            result = start(timeout=self.timeout)
        self.printer.add_result(result)

    def _connect(self, statements: Sequence[str]) -> Database:
        """Connect to the database, and create a missing one unless the user passed `--no-create`.

        If the first statement would fail in an empty database, a missing database is not created, and
        `DatabaseNotFound` is raised.
        """
        reason = _compile_error_in_empty_database(statements) if self.create is not False else ""
        try:
            return connect_to_target(self.target, create=False if reason else self.create, region=self.region)
        except DatabaseNotFound as error:
            if reason:
                error.advice = (
                    f"It was not created, because the SQL would fail there ({reason}). {error.advice}"
                )
            raise


def _are_all_reads(statements: Sequence[str]) -> bool:
    return bool(statements) and all(statement_type_keyword(one) in READ_ONLY_KEYWORDS for one in statements)


def _read_small_sql_file(path: Path) -> str:
    """Return the SQL of a small regular file, or "" for any other file.

    Errors are ignored here, because the import of the file reports them.
    """
    with suppress(Invalid, OSError):
        if not is_pipe_socket_or_device(path) and path.stat().st_size <= limits.SQL_BYTES:
            sql = read_sql(path)  # a compressed file can have an INSERT that only an import accepts
            return sql if len(sql) <= limits.SQL_BYTES else ""
    return ""


def _compile_error_in_empty_database(statements: Sequence[str]) -> str:
    """Return the error that the first statement would raise in an empty database, or "".

    The statement is only compiled, before the real database is created. Deleting a new database after a
    failed statement instead could delete the writes of another client.
    """
    first = next((one for one in statements if first_word(one) not in ("PRAGMA", "BEGIN")), "")
    with closing(apsw.Connection(":memory:")) as connection, suppress(apsw.Error, ValueError):
        connection.exec_trace = lambda *_: False
        try:
            connection.execute(first)
        except apsw.SQLError as error:
            # Other errors, such as an unknown function, can be due to what raylite adds to SQLite.
            if any(text in str(error) for text in _SQL_ERRORS_PREVENTING_AUTO_CREATE):
                return str(error)
    return ""
