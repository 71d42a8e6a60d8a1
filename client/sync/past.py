"""The blocking API for a past state of a database."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from os import PathLike

from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.execution.results import Result
from raylite.client.statements import AsyncPast
from raylite.client.sync.queries import BlockingQueryMethods
from raylite.client.sync.statement import Statement
from raylite.files.transfers import Exported, ProgressCallback
from raylite.protocol import limits
from raylite.router.background import run_read_only_coroutine


class Past(BlockingQueryMethods):
    """A read-only view of a database at an earlier point in its history, created by `Database.at`.

    Attributes:
        bookmark: The bookmark of the state that the view shows.
    """

    def __init__(self, inner: AsyncPast, seconds: float) -> None:
        super().__init__(inner._executor, seconds)
        self._inner = inner
        self.bookmark = inner.bookmark

    def __repr__(self) -> str:
        return repr(self._inner)

    def prepare(self, sql: str) -> Statement:
        """Create a statement that reads the past state. A statement that writes raises `NotAllowed` when it runs.

        See `Database.prepare` for the arguments and errors.
        """
        return Statement(self._inner.prepare(sql), self._seconds)

    def batch(self, statements: Iterable[Statement | str], *, timeout: float | None = None) -> list[Result]:
        """Run several read-only statements on the past state, and return one result for each statement.

        See `Database.batch` for the arguments and errors.
        """
        return self._run_statement_batch(statements, timeout)

    def export(
        self,
        path: str | PathLike[str],
        *,
        kind: str | None = None,
        tables: Sequence[str] = (),
        schema: bool = True,
        data: bool = True,
        table: str | None = None,
        escape_formulas: bool = False,
        progress: ProgressCallback | None = None,
        timeout: float | None = None,
    ) -> Exported:
        """Export the past state as an SQL dump or a SQLite file, or one of its tables.

        See `Database.export` for the arguments and errors. By URL, this needs the `admin` scope.

        Raises:
            BookmarkError: The state is not in the retained history.

        Example:
            ```python
            before = db.span().newest
            db.exec("DELETE FROM orders")
            db.at(before).export("before.db")
            ```
        """
        config = self._executor.config
        seconds = resolve_timeout_seconds(timeout, config.max_query_seconds, config)
        work = self._inner.export(
            path, kind=kind, tables=tables, schema=schema, data=data, table=table, escape_formulas=escape_formulas,
            progress=progress, timeout=seconds,
        )  # fmt: skip
        return run_read_only_coroutine(work, seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS)
