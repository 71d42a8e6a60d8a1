"""The asyncio API for a database. `raylite.client.sync` wraps it for callers without an event loop."""

# ruff: noqa: ASYNC109 - the name that users know; `asyncio.timeout` outside would cancel, and so lose the outcome

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from os import PathLike, fspath
from pathlib import Path
from types import EllipsisType
from typing import Self, TypeVar, cast

import msgspec

from raylite.client.admin.port import Admin
from raylite.client.execution.executors import PrimaryExecutor
from raylite.client.execution.parameters import build_validated_statement, resolve_timeout_seconds
from raylite.client.execution.results import Result, TimedQueryResponse
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.features.feed.settings import (
    alter_change_feed_settings,
    build_retention_change,
    validate_table_names,
)
from raylite.client.features.files import loading
from raylite.client.features.files.exporting import export
from raylite.client.features.files.importing import Importer
from raylite.client.features.vectors import indexes as vector_indexes
from raylite.client.moments import Moment, format_period, parse_bookmark_or_none, parse_past_time_us
from raylite.client.sessions import AsyncDatabaseOrSession, AsyncSession, AsyncTransaction, run_transaction
from raylite.client.statements import AsyncPast, AsyncStatement, run_batch
from raylite.files.dumps.formats import DumpSelection
from raylite.files.tables.options import Loaded, TableLoadOptions
from raylite.files.transfers import Exported, ImportedFile, ProgressCallback, Step
from raylite.policies.session import FIRST_UNCONSTRAINED, initial_session_state
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.config import check_setting
from raylite.protocol.database_limits import DatabaseLimits, limits_of_new_database
from raylite.protocol.errors import OutcomeUnknown, ParameterError, Unavailable, Unreachable
from raylite.protocol.features.feed import FeedSettingsChange
from raylite.protocol.features.transfer import ImportCommittedReply
from raylite.protocol.features.undo import (
    DEFAULT_COMMITS_PER_PAGE,
    DEFAULT_SAMPLE_ROWS,
    Commit,
    Difference,
    Undone,
)
from raylite.protocol.features.usage import Usage
from raylite.protocol.features.vectors import VectorIndex
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.query import Answer, Mode
from raylite.protocol.status import Restored, TimeSpan, Verified
from raylite.router.query.router import Router
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.stop import CancellationToken

T = TypeVar("T")


class AsyncDatabase(AsyncDatabaseOrSession):
    """The asyncio version of `Database`, created by `raylite.connect_async`.

    Use the handle, and every object that it creates, on one event loop at a time. Errors and pickling are the same as
    for `Database`. If a task is cancelled during a write, the write may still take effect. To limit a call's duration,
    prefer its `timeout` argument to `asyncio.timeout`, because a cancellation hides the write's outcome.

    Attributes:
        name: The database's name.
        seconds: The default time limit for a query, in seconds.
    """

    _executor: PrimaryExecutor

    def __init__(self, router: Router, database_id: str, admin: Admin, seconds: float | None = None) -> None:
        seconds = router.config.query_seconds if seconds is None else seconds
        self.name = router.name
        self.seconds = seconds
        self._router = router
        self._admin = admin
        self._executor = PrimaryExecutor(router, database_id, seconds)

    def __repr__(self) -> str:
        return f"<database {self.url or self.name} from {self.region}>"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def url(self) -> str:
        """The database's URL, or `""` if it was opened by name."""
        return self._router.url

    @property
    def transport(self) -> str:
        """How the latest query by URL was sent: `"websocket"` or `"http"`. It is `""` if there was none."""
        return self._router.url_transport

    @property
    def region(self) -> str:
        """The client's region, which determines the nearest replica."""
        return self._router.region

    def prepare(self, sql: str) -> AsyncStatement:
        """Create a statement that runs on the primary. See `Database.prepare`."""
        return AsyncStatement(self._executor, build_validated_statement(Mode.RUN, sql))

    async def batch(
        self, statements: Iterable[AsyncStatement | str], *, timeout: float | None = None
    ) -> list[Result]:
        """Run several statements on the primary in one transaction. See `Database.batch`."""
        return await run_batch(self._executor, statements, timeout)

    async def exec(self, sql: str, *, timeout: float | None = None) -> list[Result]:
        """Run an SQL script on the primary, committing each statement separately. See `Database.exec`."""
        asked = await run_script(self, sql, timeout)
        return asked.results()

    def with_session(self, constraint: str = FIRST_UNCONSTRAINED) -> AsyncSession:
        """Create a session that reads from the nearest replica and sees its own writes.

        See `Database.with_session`.
        """
        state = initial_session_state(constraint or FIRST_UNCONSTRAINED)
        return AsyncSession(SessionExecutor(self._router, self._executor.database_id, self.seconds, state))

    def transaction(self, *, speculative: bool = False, read_only: bool = False) -> AsyncTransaction:
        """Create an interactive transaction for use with `async with`. See `Database.transaction`.

        Example:
            ```python
            import asyncio


            async def main():
                db = await raylite.connect_async("shop")
                async with db.transaction() as tx:
                    qty = await tx.prepare("SELECT qty FROM orders WHERE id = 1").first("qty")
                    await tx.prepare("UPDATE orders SET qty = ? WHERE id = 1").bind(qty - 1).run()


            asyncio.run(main())
            ```
        """
        return self.with_session().transaction(speculative=speculative, read_only=read_only)

    async def run_transaction(
        self,
        work: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        timeout: float | None = None,
        speculative: bool = False,
        read_only: bool = False,
    ) -> T:
        """Await a coroutine function in a transaction and commit. After `TransactionLost`, retry in a new transaction.

        See `Database.run_transaction`.
        """
        return await run_transaction(
            lambda: self.transaction(speculative=speculative, read_only=read_only),
            work,
            resolve_timeout_seconds(timeout, self.seconds, self._router.config),
        )

    async def at(self, moment: Moment, *, anywhere: bool = False) -> AsyncPast:
        """Return a read-only view of the database at an earlier bookmark or time. See `Database.at`."""
        bookmark = await self._resolve_to_bookmark(moment)
        executor = PrimaryExecutor(
            self._router, self._executor.database_id, self.seconds, bookmark, anywhere=anywhere
        )
        return AsyncPast(executor, bookmark)

    async def restore(self, moment: Moment) -> Restored:
        """Restore the database to its state at an earlier bookmark or time. See `Database.restore`."""
        return await self._send(ops.Restore(await self._resolve_to_bookmark(moment)))

    async def commits(
        self,
        since: Moment | None = None,
        until: Moment | None = None,
        *,
        limit: int = DEFAULT_COMMITS_PER_PAGE,
    ) -> list[Commit]:
        """Return the database's latest commits, newest first. See `Database.commits`."""
        first = "" if since is None else parse_bookmark_or_none(since) or ""
        since_us = 0 if since is None or first else max(0, parse_past_time_us(since))
        last = "" if until is None else await self._resolve_to_bookmark(until)
        return list((await self._send(ops.ListCommits(first, since_us, last, limit))).commits)

    async def diff(
        self, start: Moment, end: Moment | None = None, *, rows: int = DEFAULT_SAMPLE_ROWS
    ) -> Difference:
        """Compare the schema and all tables at two points. See `Database.diff`."""
        first = await self._resolve_to_bookmark(start)
        last = (await self.span()).newest if end is None else await self._resolve_to_bookmark(end)
        return await self._send(ops.Diff(first, last, rows))

    async def undo(
        self,
        start: Moment,
        end: Moment,
        *,
        exclude: Sequence[str] = (),
        dry_run: bool = False,
        rows: int = DEFAULT_SAMPLE_ROWS,
    ) -> Undone:
        """Reverse the changes between two points, and keep the later writes. See `Database.undo`."""
        if isinstance(exclude, str) or not all(isinstance(name, str) for name in exclude):
            raise ParameterError(f"exclude must be a list of table names, not {exclude!r}")
        first, last = await self._resolve_to_bookmark(start), await self._resolve_to_bookmark(end)
        return await self._send(ops.Undo(first, last, tuple(exclude), rows, bool(dry_run)))

    async def fork(
        self,
        name: str,
        moment: Moment | None = None,
        *,
        placement: str = "auto",
        limits: DatabaseLimits | None = None,
    ) -> AsyncDatabase:
        """Create an independent copy of the database's current or earlier state. See `Database.fork`."""
        mode = PlacementMode.parse(placement)
        bookmark = "" if moment is None else await self._resolve_to_bookmark(moment)
        forked = await self._send(ops.Fork(name, bookmark, mode, limits_of_new_database(limits)))
        database_id = forked.uuid.replace("-", "")
        router, admin = await self._admin.open(forked.name, database_id)
        return AsyncDatabase(router, database_id, admin)

    async def _send(self, operation: ops.AdminOperation[T]) -> T:
        return await self._admin.send(
            msgspec.structs.replace(operation, database=self.name, database_id=self._executor.database_id)
        )

    async def _resolve_to_bookmark(self, moment: Moment) -> str:
        return parse_bookmark_or_none(moment) or await self._send(ops.GetBookmark(parse_past_time_us(moment)))

    async def verify(self) -> Verified:
        """Compare the live database with a copy that is rebuilt from cold storage. See `Database.verify`."""
        return await self._send(ops.Verify())

    async def span(self) -> TimeSpan:
        """Return the earliest and latest points that are available for time travel. See `Database.span`."""
        return await self._send(ops.GetSpan())

    async def export(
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
        """Export the database, or one table, to a file. See `Database.export`."""
        selection = DumpSelection((*tables,) if table is None else (*tables, table), schema, data)
        return await export(self._executor, path, kind, selection, escape_formulas, progress, timeout)

    async def import_file(
        self,
        path: str | PathLike[str],
        *,
        name: str | None = None,
        encoding: str | None = None,
        progress: ProgressCallback | None = None,
        timeout: float | None = None,
        ignore_size_limit: bool = False,
    ) -> ImportedFile:
        """Import an SQL dump or a SQLite file in one transaction. See `Database.import_file`."""
        importer = self._create_file_importer(progress, timeout, bool(ignore_size_limit))
        return await importer.run(Path(fspath(path)), name, encoding)

    def _create_file_importer(
        self, progress: ProgressCallback | None, timeout: float | None, ignores_size_limit: bool = False
    ) -> Importer:
        stop = CancellationToken(
            resolve_timeout_seconds(timeout, self._router.config.max_query_seconds, self._router.config)
        )
        return Importer(
            self._router, self._executor.database_id, stop, progress or _ignore_progress, ignores_size_limit
        )

    async def load(
        self,
        table: str,
        source: object,
        *,
        kind: str | None = None,
        types: Mapping[str, str] | None = None,
        encoding: str | None = None,
        delimiter: str | None = None,
        decimal: str | None = None,
        header: bool = True,
        skip_lines: int | None = None,
        quotes: bool | None = None,
        key: str | None = None,
        sheet: str | None = None,
        index: bool | None = None,
        progress: ProgressCallback | None = None,
        timeout: float | None = None,
    ) -> Loaded:
        """Load a file, a data frame or Arrow data into a table in one transaction. See `Database.load`."""
        options = TableLoadOptions(
            kind,
            dict(types or {}),
            encoding,
            delimiter,
            decimal,
            header,
            skip_lines,
            quotes,
            key,
            sheet,
            index,
        )
        return await loading.load_table(self._executor, table, source, options, progress, timeout)

    async def enable_changes(self, table: str, *tables: str, timeout: float | None = None) -> None:
        """Record all later changes of some tables in the change feed. See `Database.enable_changes`."""
        await alter_change_feed_settings(
            self._executor,
            FeedSettingsChange(tables_to_enable=validate_table_names((table, *tables))),
            timeout,
        )

    async def disable_changes(self, table: str, *tables: str, timeout: float | None = None) -> None:
        """Stop recording the changes of some tables. See `Database.disable_changes`."""
        await alter_change_feed_settings(
            self._executor,
            FeedSettingsChange(tables_to_disable=validate_table_names((table, *tables))),
            timeout,
        )

    async def set_change_retention(
        self,
        *,
        keep_seconds: float | None = None,
        keep_bytes: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Limit the age and the size of the change feed. See `Database.set_change_retention`."""
        await alter_change_feed_settings(
            self._executor, build_retention_change(keep_seconds, keep_bytes), timeout
        )

    async def create_vector_index(
        self,
        table: str,
        column: str,
        *,
        dimensions: int | None = None,
        metric: str | None = None,
        rebuild: bool = False,
        timeout: float | None = None,
    ) -> VectorIndex:
        """Create or update the vector index of a column. See `Database.create_vector_index`."""
        return await vector_indexes.create_index(
            self._executor, table, column, dimensions, metric, rebuild, timeout
        )

    async def drop_vector_index(self, table: str, column: str, *, timeout: float | None = None) -> bool:
        """Drop the vector index of a column. See `Database.drop_vector_index`."""
        return await vector_indexes.drop_index(self._executor, table, column, timeout)

    async def vector_indexes(self, *, timeout: float | None = None) -> list[VectorIndex]:
        """Return the database's vector indexes. See `Database.vector_indexes`."""
        return await vector_indexes.list_indexes(self._executor, timeout)

    async def close(self) -> None:
        """Do nothing. See `Database.close`."""

    async def info(self) -> DatabaseInfo:
        """Return the database's id, its regions and the status of its actors. See `Database.info`."""
        return await self._send(ops.GetStatus())

    async def set_placement(self, placement: str) -> None:
        """Choose where the database runs. See `Database.set_placement`."""
        await self._send(ops.SetPlacement(PlacementMode.parse(placement)))

    async def set_read_replication(self, enabled: bool) -> None:
        """Turn read replication on or off. See `Database.set_read_replication`."""
        if not isinstance(enabled, bool):
            raise ParameterError(f"enabled must be True or False, not {enabled!r}")
        await self._send(ops.SetReadReplication("auto" if enabled else "disabled"))

    async def wait_for_replicas(self, *, timeout: float | None = None) -> None:
        """Wait until every replica serves sessions, and has all earlier writes. See `Database.wait_for_replicas`."""
        seconds = resolve_timeout_seconds(timeout, limits.ACTOR_START_TIMEOUT_SECONDS, self._router.config)
        goal = ""
        problem = "raylite has not responded"
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while True:
                    try:
                        goal = goal or (await self.execute("SELECT 1")).bookmark
                        positions = (await self._send(ops.StartReplicas())).bookmarks
                    except (Unavailable, OutcomeUnknown) as error:
                        problem = error.summary
                    else:
                        if not (behind := [region for region, one in positions.items() if one < goal]):
                            return
                        problem = f"no replica is ready in {', '.join(behind)}"
                    await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        raise Unreachable(f"the replicas of {self.name!r}", f"timed out after {seconds:g} s ({problem})")

    async def set_limits(
        self,
        *,
        max_bytes: int | EllipsisType | None = ...,
        read_only: bool | EllipsisType = ...,
        protected: bool | EllipsisType = ...,
    ) -> DatabaseLimits:
        """Limit the database's size, make it read-only, or protect it. See `Database.set_limits`."""
        given = {"max_bytes": max_bytes, "read_only": read_only, "protected": protected}
        changes = {name: value for name, value in given.items() if not isinstance(value, EllipsisType)}
        return await self._send(ops.SetLimits(changes))

    async def usage(self, since: Moment | None = None, until: Moment | None = None) -> Usage:
        """Return what the database has used, by hour, region and role. See `Database.usage`."""
        return await self._send(ops.GetUsage(*format_period(since, until)))

    async def move(self, region: str) -> None:
        """Move the primary, and regional followers, to another region. See `Database.move`."""
        await self._send(ops.SetLocation(region=str(region)))
        await self._wait_for_move()

    async def set_durability(self, durability: str) -> None:
        """Choose `"region"` or `"multi-region"` for the followers. See `Database.set_durability`."""
        check_setting("durability", durability)
        await self._send(ops.SetLocation(durability=cast("ops.Durability", durability)))
        await self._wait_for_move()

    async def _wait_for_move(self) -> None:
        """Wait while the move advances. Each of the registry's steps has its own deadline."""
        advanced_at = boottime()
        problem = ""
        while boottime() - advanced_at < limits.STALLED_MOVE_SECONDS:
            try:
                info = await self.info()
            except Unavailable as error:
                problem = error.summary
            else:
                if not info.moving_to:
                    if info.warning:
                        warnings.warn(info.warning, RuntimeWarning, stacklevel=3)
                    return
                problem = info.move_problem
            advanced_at = advanced_at if problem else boottime()
            await asyncio.sleep(limits.PROGRESS_POLL_SECONDS)
        raise OutcomeUnknown(self.name, f"the move has not finished, and raylite keeps trying ({problem})")


async def run_script(database: AsyncDatabase, sql: str, timeout: float | None = None) -> TimedQueryResponse:
    """Run a SQL script as `AsyncDatabase.exec` does, but return the primary's whole response.

    Not part of the public API.
    """
    return await database._executor.run_query(
        Mode.SCRIPT, (build_validated_statement(Mode.SCRIPT, sql),), timeout
    )


async def run_sql_file(
    database: AsyncDatabase,
    path: Path,
    *,
    progress: ProgressCallback | None = None,
    timeout: float | None = None,
) -> tuple[TimedQueryResponse, ImportCommittedReply]:
    """Run a SQL file as `AsyncDatabase.import_file` does. Not part of the public API.

    Return the statements' results as a query response, and the primary's report on the committed import.
    """
    clock = asyncio.get_running_loop().time
    began = clock()
    found = await database._create_file_importer(progress, timeout).run_with_statement_results(path)
    answer = Answer(
        found.statement_results,
        found.bookmark,
        found.served_by,
        found.primary_region,
        primary=True,
        wrote=True,
    )
    return TimedQueryResponse(answer, 1, 1000 * (clock() - began)), found


def _ignore_progress(step: Step) -> None:
    """Ignore a progress report."""
