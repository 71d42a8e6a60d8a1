"""The blocking API for a database."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from types import EllipsisType
from typing import Self, TypeVar

from raylite.client.database import AsyncDatabase
from raylite.client.execution.parameters import build_validated_statement, resolve_timeout_seconds
from raylite.client.execution.results import Result
from raylite.client.features.feed.settings import (
    alter_change_feed_settings,
    build_retention_change,
    validate_table_names,
)
from raylite.client.moments import Moment
from raylite.client.sync.past import Past
from raylite.client.sync.session import DatabaseOrSession, Session
from raylite.client.sync.statement import Statement
from raylite.client.sync.transaction import Transaction
from raylite.files.tables.options import Loaded
from raylite.files.transfers import Exported, ImportedFile, ProgressCallback
from raylite.policies.session import FIRST_UNCONSTRAINED
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.database_limits import DatabaseLimits
from raylite.protocol.errors import TransactionLost
from raylite.protocol.features.feed import FeedSettingsChange
from raylite.protocol.features.undo import (
    DEFAULT_COMMITS_PER_PAGE,
    DEFAULT_SAMPLE_ROWS,
    Commit,
    Difference,
    Undone,
)
from raylite.protocol.features.usage import Usage
from raylite.protocol.features.vectors import VectorIndex
from raylite.protocol.limits import LONG_OPERATION_SECONDS
from raylite.protocol.query import Mode
from raylite.protocol.status import Restored, TimeSpan, Verified
from raylite.router.background import background, run_read_only_coroutine
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime

T = TypeVar("T")


class Database(DatabaseOrSession):
    """A handle for one database, created by `raylite.connect`. Threads may share a handle.

    Queries that are sent through the handle run on the primary, so they see every acknowledged write. Use
    `with_session` to read from replicas. The methods block, so use `AsyncDatabase` on an event loop.

    A handle can be pickled, and so passed to a Ray task or actor. The copy connects on first use, in the receiver's
    region.

    A failed call raises a subclass of `Error`. After `OutcomeUnknown`, `PartlyApplied` or `OutcomeNotKept`, a write
    may have taken effect, and the error's `may_have_applied` attribute is true. After any other `Error`, nothing was
    applied. A write that is interrupted by Ctrl-C may also have taken effect.

    Attributes:
        name: The database's name.
    """

    def __init__(self, inner: AsyncDatabase) -> None:
        super().__init__(inner._executor, inner.seconds)
        self._inner = inner
        self.name = inner.name

    def __repr__(self) -> str:
        return repr(self._inner)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def url(self) -> str:
        """The database's URL, or `""` if it was opened by name."""
        return self._inner.url

    @property
    def transport(self) -> str:
        """How the latest query by URL was sent: `"websocket"` or `"http"`. It is `""` if there was none."""
        return self._inner.transport

    @property
    def region(self) -> str:
        """The client's region, which determines the nearest replica."""
        return self._inner.region

    @property
    def _admin_operation_timeout_seconds(self) -> float:
        """How long the caller waits for a restore, a verification or an operation on vector indexes.

        Configuring a short time limit for queries does not shorten this wait.
        """
        longest = max(self._executor.config.max_query_seconds, DEFAULT_CONFIG.max_query_seconds)
        return longest + limits.ACTOR_START_TIMEOUT_SECONDS

    def prepare(self, sql: str) -> Statement:
        """Create a statement that runs on the primary.

        This call sends no request, so a syntax error is reported only when the statement runs.

        Args:
            sql: A single SQL statement, with `?` for each parameter.

        Raises:
            ParameterError: `sql` is not a string.
            StatementError: The SQL contains a NUL character or a lone surrogate.
            LimitExceeded: The SQL is longer than 1,000,000 bytes.

        Example:
            ```python
            find = db.prepare("SELECT qty FROM orders WHERE customer = ?")
            assert find.bind("ada").first("qty") == 3
            ```
        """
        return Statement(self._inner.prepare(sql), self._seconds)

    def batch(self, statements: Iterable[Statement | str], *, timeout: float | None = None) -> list[Result]:
        """Run several statements on the primary in one transaction. If any statement fails, no statement is applied.

        Args:
            statements: The statements to run, in order. A statement without parameters can be an SQL string.
            timeout: The time limit for the whole batch, in seconds. The default is 30.

        Returns:
            One result for each statement.

        Raises:
            ParameterError: The batch is empty, or a statement was prepared for a different database.
            LimitExceeded: The batch has more than 10,000 statements.
            OutcomeUnknown: The batch may or may not have been committed.
            Error: A statement failed. See `Statement.all`.

        Example:
            ```python
            change = db.prepare("UPDATE orders SET qty = qty + ? WHERE customer = ?")
            db.batch([change.bind(-1, "ada"), change.bind(1, "grace")])
            ```
        """
        return self._run_statement_batch(statements, timeout)

    def exec(self, sql: str, *, timeout: float | None = None) -> list[Result]:
        """Run an SQL script on the primary, committing each statement separately. Stop at the first error.

        Args:
            sql: Statements separated by semicolons. A script cannot have parameters, `BEGIN` or `COMMIT`.
            timeout: The time limit for the whole script, in seconds. The default is 30.

        Returns:
            One result for each statement.

        Raises:
            PartlyApplied: A statement failed after earlier statements had committed writes.
            OutcomeUnknown: Any number of the statements may have been committed.
            Error: A statement failed. See `Statement.all`.

        Example:
            ```python
            db.exec("CREATE TABLE items (name TEXT); CREATE INDEX items_name ON items (name)")
            ```
        """
        asked = self._run_blocking(
            partial(self._run_query_async, Mode.SCRIPT, (build_validated_statement(Mode.SCRIPT, sql),)),
            timeout,
        )
        return asked.results()

    def with_session(self, constraint: str = FIRST_UNCONSTRAINED) -> Session:
        """Create a session, which reads from the nearest replica and always sees its own writes.

        Args:
            constraint: How fresh the session's reads must be. With `"first-unconstrained"` or `""`, the first query
                can see a slightly stale state. With `"first-primary"`, the first query runs on the primary and sees
                every acknowledged write. With `"always-primary"`, every query runs on the primary. With a bookmark,
                the session sees a state that is at least as new as the bookmark.

        Raises:
            BookmarkError: `constraint` is neither one of these names nor a well-formed bookmark.

        Example:
            ```python
            session = db.with_session()
            session.prepare("INSERT INTO orders (customer, qty) VALUES ('linus', 2)").run()

            # Any process can continue from the bookmark and see the write.
            other = raylite.connect("shop").with_session(session.bookmark)
            assert other.prepare("SELECT count(*) AS n FROM orders").first("n") == 3
            ```
        """
        return Session(self._inner.with_session(constraint), self._seconds)

    def transaction(self, *, speculative: bool = False, read_only: bool = False) -> Transaction:
        """Create an interactive transaction, in which a program can read, decide and write atomically.

        See `Transaction` for the rules and limits.

        Args:
            speculative: Let the statements see earlier commits that a quorum has not confirmed yet, which speeds up
                concurrent transactions. A failover can lose such commits, so act on the results only after the
                transaction has ended. Its commit, rollback and SQL errors wait for the quorum, and raise
                `TransactionLost` if what the transaction read may have been lost.
            read_only: Read one snapshot, without blocking writes or waiting for them. The first statement takes the
                snapshot, which has every acknowledged write. A write raises `StatementError`, and `speculative` has
                no effect. A `read` token can begin only this kind of transaction.

        Example:
            ```python
            with db.transaction() as tx:
                qty = tx.prepare("SELECT qty FROM orders WHERE id = 1").first("qty")
                if qty > 0:
                    tx.prepare("UPDATE orders SET qty = ? WHERE id = 1").bind(qty - 1).run()
            ```
        """
        return Transaction(
            self._inner.transaction(speculative=speculative, read_only=read_only), self._seconds
        )

    def run_transaction(
        self,
        work: Callable[[Transaction], T],
        *,
        timeout: float | None = None,
        speculative: bool = False,
        read_only: bool = False,
    ) -> T:
        """Call a function in a transaction and commit. After `TransactionLost`, retry in a new transaction.

        Any other exception from the function rolls back the transaction and propagates to the caller.

        Args:
            work: A function that takes the `Transaction`. The function can be called several times, so it should
                have no side effects outside the database.
            timeout: The number of seconds after which no further attempt starts. The default is 30.
            speculative: Whether the function may see commits before they are confirmed. See `transaction`.
            read_only: Whether the function only reads one snapshot. See `transaction`.

        Returns:
            The function's return value.

        Raises:
            TransactionLost: Every attempt within `timeout` was rolled back.
            OutcomeUnknown: The last attempt may or may not have been committed.
            PartlyApplied: The function called `commit`, and then failed with one of raylite's errors.

        Example:
            ```python
            def take_all(tx):
                qty = tx.prepare("SELECT qty FROM orders WHERE id = 1").first("qty")
                tx.prepare("UPDATE orders SET qty = 0 WHERE id = 1").run()
                return qty


            assert db.run_transaction(take_all) == 3
            ```
        """
        until = boottime() + self._resolve_timeout(timeout)
        while True:
            try:
                with self.transaction(speculative=speculative, read_only=read_only) as transaction:
                    return work(transaction)
            except TransactionLost:
                if boottime() + limits.RETRY_DELAY_SECONDS > until:
                    raise
            machine.current_machine.sleep(limits.RETRY_DELAY_SECONDS * machine.current_machine.random())

    def at(self, moment: Moment, *, anywhere: bool = False) -> Past:
        """Return a read-only view of the database at an earlier bookmark or time. Time travel needs cold storage.

        A bookmark is not checked until the first query on the view. That query raises `BookmarkError` if the bookmark
        is not in the retained history.

        Args:
            moment: A bookmark or a time. A time is a `datetime`, an ISO 8601 string, a Unix timestamp in seconds or
                milliseconds, or a phrase such as `"10 minutes ago"`. It selects the last write at or before that
                time. Text without a time zone is read as UTC. A `datetime` needs a zone, unless the local zone is UTC.
            anywhere: Whether to run the view's queries on the nearest replica instead of the primary. The replica's
                node builds the past state from cold storage and caches it.

        Raises:
            ParameterError: The time is invalid, over 5 seconds in the future, or before the earliest restore point.
            NotAllowed: Cold storage is disabled.
            Unreachable: The primary or cold storage did not respond.

        Example:
            ```python
            before = db.span().newest
            db.exec("DELETE FROM orders")
            assert db.at(before).prepare("SELECT count(*) AS n FROM orders").first("n") == 2
            ```
        """
        work = self._inner.at(moment, anywhere=anywhere)
        inner = run_read_only_coroutine(
            work, limits.COLD_FLUSH_TIMEOUT_SECONDS + limits.ACTOR_START_TIMEOUT_SECONDS
        )
        return Past(inner, self._seconds)

    def restore(self, moment: Moment) -> Restored:
        """Restore the database to its state at an earlier bookmark or time.

        The restore is committed as one new write. Existing sessions and bookmarks therefore stay valid, and the
        restore can be undone.

        Args:
            moment: A bookmark or a time, as for `Database.at`.

        Returns:
            The bookmark of the restored database, and the bookmark that undoes the restore.

        Raises:
            BookmarkError: The bookmark is not in the retained history.
            OutcomeUnknown: The restore may or may not have been committed.
            Error: The past state could not be read. See `Database.at`.

        Example:
            ```python
            before = db.span().newest
            db.exec("DROP TABLE orders")
            restored = db.restore(before)
            print("To undo the restore, restore to", restored.undo)
            ```
        """
        return background.run(self._inner.restore(moment), LONG_OPERATION_SECONDS)

    def commits(
        self,
        since: Moment | None = None,
        until: Moment | None = None,
        *,
        limit: int = DEFAULT_COMMITS_PER_PAGE,
    ) -> list[Commit]:
        """Return the database's latest commits, newest first, as far back as time travel reaches.

        Args:
            since: List only commits after this bookmark or time.
            until: List only commits up to this bookmark or time. For the next page, pass the last commit's `previous`.
            limit: The most commits to return, up to 1,000.

        Raises:
            BookmarkError: A bookmark is not in the retained history.
            NotAllowed: Cold storage is disabled.

        Example:
            ```python
            for commit in db.commits(since="1 hour ago", limit=3):
                print(commit.bookmark, commit.size_bytes)
            ```
        """
        return run_read_only_coroutine(self._inner.commits(since, until, limit=limit), LONG_OPERATION_SECONDS)

    def diff(
        self, start: Moment, end: Moment | None = None, *, rows: int = DEFAULT_SAMPLE_ROWS
    ) -> Difference:
        """Compare the schema and all tables at two points. The comparison does not block writes.

        Args:
            start: A bookmark or a time, as for `Database.at`.
            end: Another one, which can also be the earlier. The default is the current state.
            rows: How many of each table's inserted, updated and deleted rows to show, up to 1,000. All are counted.

        Returns:
            The changes that lead from `start` to `end`.

        Raises:
            Error: A past state could not be read. See `Database.at`.

        Example:
            ```python
            before = db.span().newest
            db.execute("DELETE FROM orders")
            for table in db.diff(before).tables:
                print(table.table, table.inserted, table.updated, table.deleted)
            ```
        """
        return run_read_only_coroutine(self._inner.diff(start, end, rows=rows), LONG_OPERATION_SECONDS)

    def undo(
        self,
        start: Moment,
        end: Moment,
        *,
        exclude: Sequence[str] = (),
        dry_run: bool = False,
        rows: int = DEFAULT_SAMPLE_ROWS,
    ) -> Undone:
        """Reverse the changes of rows between two points in one transaction, and keep the later writes.

        The changes include what triggers and foreign key actions did, so these do not run again.

        Args:
            start: The bookmark or time just before the mistake.
            end: The bookmark or time just after it.
            exclude: The tables to leave as they are.
            dry_run: Roll the transaction back. The call still returns the changes, and raises for a conflict.
            rows: The size of the result's samples, as for `Database.diff`.

        Raises:
            UndoConflict: A later write conflicts, a key may have passed to another row, a full-text index would be
                wrong, the schema has changed, or a changed table is not supported.
            NotAllowed: The database is protected.
            OutcomeUnknown: The undo may or may not have been committed.
            Error: A past state could not be read, or the write failed, for example at the size limit.

        Example:
            ```python
            db.execute("DELETE FROM orders")
            (mistake,) = db.commits(limit=1)
            db.undo(mistake.previous, mistake.bookmark)
            ```
        """
        undoing = self._inner.undo(start, end, exclude=exclude, dry_run=dry_run, rows=rows)
        return background.run(undoing, LONG_OPERATION_SECONDS)

    def fork(
        self,
        name: str,
        moment: Moment | None = None,
        *,
        placement: str = "auto",
        limits: DatabaseLimits | None = None,
    ) -> Database:
        """Create an independent copy of the database, from its current state or from an earlier state.

        Forking needs cold storage. The fork reuses this database's snapshots and logs in cold storage instead of
        copying them. The fork's first query may have to wait while its primary builds the database file.

        Args:
            name: The name of the new database.
            moment: A bookmark or a time, as for `Database.at`. The default is the current state.
            placement: Where the new database runs. See `Database.set_placement`. With `"auto"`, the fork of an isolated
                database is isolated too.
            limits: The `DatabaseLimits` of the new database. It does not inherit those of this one.

        Returns:
            A handle for the new database, in the same region as this handle.

        Raises:
            DatabaseExists: A database named `name` already exists.
            InvalidName: `name` is not a valid database name.
            ParameterError: `placement` or a limit is invalid.
            BookmarkError: The bookmark is not in the retained history.
            OutcomeUnknown: The fork may or may not have been created.
            Error: The past state could not be read. See `Database.at`.

        Example:
            ```python
            staging = db.fork("shop-staging")
            staging.exec("DELETE FROM orders")
            assert db.prepare("SELECT count(*) AS n FROM orders").first("n") == 2
            ```
        """
        forking = self._inner.fork(name, moment, placement=placement, limits=limits)
        return Database(background.run(forking, LONG_OPERATION_SECONDS))

    def verify(self) -> Verified:
        """Rebuild the database from cold storage in a temporary file, and compare that file with the live database.

        Returns:
            A report whose `problems` field is empty if the live database and the rebuilt copy are intact and identical.

        Raises:
            NotAllowed: Cold storage is disabled.
            Unreachable: The primary or cold storage did not respond.
            Corrupt: The primary's own database file is corrupt.

        Example:
            ```python
            assert not db.verify().problems
            ```
        """
        return run_read_only_coroutine(self._inner.verify(), LONG_OPERATION_SECONDS)

    def span(self) -> TimeSpan:
        """Return the earliest and latest points in the database's history that `at`, `restore` and `fork` can use.

        The primary first uploads all committed writes to cold storage, so the latest point is the current state.

        Raises:
            NotAllowed: Cold storage is disabled.
            Unreachable: The primary or cold storage did not respond.
        """
        return run_read_only_coroutine(
            self._inner.span(), limits.COLD_FLUSH_TIMEOUT_SECONDS + limits.ACTOR_START_TIMEOUT_SECONDS
        )

    def export(
        self,
        path: str | os.PathLike[str],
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
        """Export the database as an SQL dump or a SQLite file, or one table as CSV, TSV, JSON, JSON Lines or Parquet.

        The export is a consistent snapshot that includes every write acknowledged before the call.

        Args:
            path: The output file. An existing file is replaced only when the export is complete. If the path is a
                pipe or a symbolic link, the export is written to the pipe or to the link's target. A name that ends in
                `.gz` is compressed with gzip.
            kind: `"sql"`, `"sqlite"`, `"csv"`, `"tsv"`, `"json"`, `"jsonl"` or `"parquet"`. The default follows the end
                of the file name: `.db`, `.db3`, `.s3db`, `.sl3`, `.sqlite` and `.sqlite3` mean `"sqlite"`, a table
                format has its own name, and any other name means `"sql"`.
            tables: The tables to include in an SQL dump. The default is all tables.
            schema: Whether an SQL dump includes the `CREATE` statements.
            data: Whether an SQL dump includes the rows.
            table: The table to export. The table formats need exactly one, which can also be a view.
            escape_formulas: Whether CSV and TSV text that begins with `=`, `+`, `-` or `@` gets a leading apostrophe,
                so that a spreadsheet does not run it as a formula.
            progress: A function that is called periodically with a `Step`, from any thread. It must not block.
            timeout: The time limit for the export, in seconds. The default is 3,600.

        Returns:
            The path, size and bookmark of the exported file.

        Raises:
            ParameterError: The file name implies an unsupported format, such as `.xlsx` or `.zip`; a table does not
                exist; or `tables`, `schema` or `data` was set for a SQLite file.
            NotAllowed: An SQL dump would include the rows of a virtual table without its schema.
            StorageFull: This machine, or the node that supplies the data, has no space for a copy of the database.

        Example:
            ```python
            db.export("shop.db")
            db.export("orders.sql", tables=["orders"], schema=False)
            db.export("orders.csv", table="orders")
            ```
        """
        seconds = resolve_timeout_seconds(
            timeout, self._executor.config.max_query_seconds, self._executor.config
        )
        work = self._inner.export(
            path, kind=kind, tables=tables, schema=schema, data=data, table=table, escape_formulas=escape_formulas,
            progress=progress, timeout=seconds,
        )  # fmt: skip
        return run_read_only_coroutine(work, seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS)

    def import_file(
        self,
        path: str | os.PathLike[str],
        *,
        name: str | None = None,
        encoding: str | None = None,
        progress: ProgressCallback | None = None,
        timeout: float | None = None,
        ignore_size_limit: bool = False,
    ) -> ImportedFile:
        """Import an SQL dump or a SQLite file in one transaction. If any part fails, nothing is applied.

        Other writes wait while the primary applies the file. For an SQL dump, foreign keys are checked at the end of
        the import. `BEGIN` and `COMMIT` in the dump do not start separate transactions. `ROLLBACK` and savepoints are
        not allowed. A SQLite file must be encoded in UTF-8, and can be imported only into a database that has no
        tables.

        Args:
            path: The input file, whose format is detected from its first bytes. It may be compressed with gzip.
                Input from a pipe is first saved to a temporary file.
            name: What error messages call the file. The default is its path.
            encoding: The encoding of SQL without a byte order mark, such as `"cp1252"`. The default is UTF-8.
            progress: A function that is called periodically with a `Step`, from any thread. It must not block.
            timeout: The time limit for the import, in seconds. The default is 3,600.
            ignore_size_limit: Whether the database may grow beyond its `max_bytes`, as far as in a migration. By URL,
                this has an effect only with an `admin` token for all databases.

        Returns:
            The bookmark after the import, and the numbers of statements and changed rows.

        Raises:
            StatementError: A statement failed. The message names the file and the line.
            ParameterError: The file cannot be read, has another format such as CSV, or is a corrupt SQLite file.
            NotAllowed: A statement is not allowed, or a SQLite file was given for a database that has tables.
            OutcomeUnknown: The import may or may not have been committed.

        Example:
            ```python
            db.export("shop.sql")
            copy = raylite.connect("shop-copy", create=True)
            copy.import_file("shop.sql")
            ```
        """
        seconds = resolve_timeout_seconds(
            timeout, self._executor.config.max_query_seconds, self._executor.config
        )
        work = self._inner.import_file(
            path,
            name=name,
            encoding=encoding,
            progress=progress,
            timeout=seconds,
            ignore_size_limit=ignore_size_limit,
        )
        return background.run(work, seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS)

    def close(self) -> None:
        """Do nothing. All handles share the process's connections, which `raylite.shutdown` closes.

        The method exists for code that was written for other database libraries. The end of a `with` block calls it.
        Unlike in `sqlite3`, that block is not a transaction: use `transaction`.
        """

    def enable_changes(self, table: str, *tables: str, timeout: float | None = None) -> None:
        """Record all later changes of some tables in the change feed. Do nothing for a table that is already enabled.

        The setting is stored in the database. Read the changes with `changes`, and the existing rows with `snapshot`.

        Args:
            table: The name of an ordinary table.
            *tables: The names of more tables.
            timeout: The time limit for the call, in seconds. The default is 30.

        Raises:
            StatementError: A table does not exist.
            NotAllowed: A name belongs to a view, a virtual table or a table with a VIRTUAL generated column.
        """
        self._alter_change_feed(
            FeedSettingsChange(tables_to_enable=validate_table_names((table, *tables))), timeout
        )

    def disable_changes(self, table: str, *tables: str, timeout: float | None = None) -> None:
        """Stop recording the changes of some tables. The changes that were recorded stay readable.

        Args:
            table: The name of a table.
            *tables: The names of more tables.
            timeout: The time limit for the call, in seconds. The default is 30.

        Raises:
            StatementError: A table does not exist, and was never in the feed.
        """
        self._alter_change_feed(
            FeedSettingsChange(tables_to_disable=validate_table_names((table, *tables))), timeout
        )

    def set_change_retention(
        self,
        *,
        keep_seconds: float | None = None,
        keep_bytes: int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Limit the age and the size of the change feed, and trim it now. Later writes keep it within the limits.

        Args:
            keep_seconds: The age at which a change is trimmed, at first seven days. None leaves it as it is.
            keep_bytes: The size above which the oldest changes are trimmed, at first 1 GiB. None leaves it as it is.
            timeout: The time limit for the call, in seconds. The default is 30.

        Raises:
            ParameterError: A limit is negative or not a finite number.
        """
        self._alter_change_feed(build_retention_change(keep_seconds, keep_bytes), timeout)

    def _alter_change_feed(self, alteration: FeedSettingsChange, timeout: float | None) -> None:
        self._run_blocking(partial(alter_change_feed_settings, self._executor, alteration), timeout)

    def create_vector_index(
        self,
        table: str,
        column: str,
        *,
        dimensions: int | None = None,
        metric: str | None = None,
        rebuild: bool = False,
        timeout: float | None = None,
    ) -> VectorIndex:
        """Create the vector index of a column, and wait until it is built. Later writes keep it current.

        With 10,000 vectors or more, this process trains the index on a sample, which takes several seconds. With fewer,
        the index only checks new vectors, and searches are exact. Reads and writes continue during the build.

        If the index exists, it is trained again only if the table has reached 10,000 vectors, or has four times as many
        as at the last training. So call this method again as the table grows, for example at each start.

        Args:
            table: The table's name.
            column: The column that holds the vectors, as blobs of float32 values, or NULL.
            dimensions: The number of elements in each vector. It is needed only if the column has no vectors yet.
            metric: `"cosine"` or `"l2"`. The default is the existing index's metric, or else `"cosine"`.
            rebuild: Whether to train and build the index again in any case.
            timeout: The time limit for the call, in seconds. The default is the `max_query_seconds` setting.

        Raises:
            ParameterError: The column does not exist, or has a value that is not such a vector.
            LimitExceeded: The vectors have more than 4,096 dimensions.
            Interrupted: The timeout expired before the build began.
            OutcomeUnknown: The timeout expired during the build, which continues. See `vector_indexes`.
            PartlyApplied: A limit of the database has stopped the build, which continues once the limit allows.

        Example:
            ```python
            db.execute("CREATE TABLE memories (id INTEGER PRIMARY KEY, text TEXT, embedding BLOB)")
            index = db.create_vector_index("memories", "embedding", dimensions=384)
            assert db.vector_indexes() == [index]
            assert db.drop_vector_index("memories", "embedding")
            ```
        """
        work = self._inner.create_vector_index(
            table, column, dimensions=dimensions, metric=metric, rebuild=rebuild, timeout=timeout
        )
        return background.run(work, self._admin_operation_timeout_seconds)

    def drop_vector_index(self, table: str, column: str, *, timeout: float | None = None) -> bool:
        """Drop the vector index of a column, and return whether it had one. The vectors stay in the table.

        See `Database.create_vector_index` for the arguments.
        """
        work = self._inner.drop_vector_index(table, column, timeout=timeout)
        return background.run(work, self._admin_operation_timeout_seconds)

    def vector_indexes(self, *, timeout: float | None = None) -> list[VectorIndex]:
        """Return the database's vector indexes, ordered by table and column.

        Args:
            timeout: The time limit for the call, in seconds.
        """
        return run_read_only_coroutine(
            self._inner.vector_indexes(timeout=timeout), self._admin_operation_timeout_seconds
        )

    def load(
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
        """Load a file, a data frame or Arrow data into a table in one transaction. If any row fails, nothing is loaded.

        The table is created if it does not exist. Otherwise the rows are appended, and columns are matched by name.
        This method needs raylite's `files` extra. See docs/reference/file-formats.md for how values are converted.

        Args:
            table: The table's name.
            source: The path of a CSV, TSV, JSON, JSON Lines, Parquet or Excel file, a pandas `DataFrame`, or any
                object that exports an Arrow stream, such as a `pyarrow.Table` or `pyarrow.RecordBatchReader`.
            kind: `"csv"`, `"tsv"`, `"json"`, `"jsonl"`, `"parquet"` or `"xlsx"`. The default follows the file's
                name or content.
            types: How to read some columns, as `"INTEGER"`, `"REAL"`, `"TEXT"`, `"BLOB"`, `"BOOLEAN"` or `"VECTOR"` by
                column name. Other columns have their type in the table, or else the type that fits all their values.
                A conversion that loses something, such as rounding, is refused unless its column is named here.
            encoding: The encoding of a text file without a byte order mark, such as `"cp1252"`. The default is UTF-8.
            delimiter: The character between the fields of a CSV file. It is detected by default.
            decimal: The decimal separator of numbers in text, `"."` or `","`. In a CSV file, it is detected by default.
            header: Whether a CSV file has a row of column names. Without one, columns are matched by position.
            skip_lines: The number of lines above the header of a CSV file. By default, a title is detected and skipped.
            quotes: Whether quotes enclose the fields of a CSV or TSV file. With False, a quote is ordinary text. By
                default they do, but a TSV file whose quotes may be part of the text is refused.
            key: The key that holds the rows in a JSON object, such as `"items"` or `"data.items"`. It is needed if the
                object has other data.
            sheet: The name of the sheet to read from an Excel workbook. It is needed if several sheets have data.
            index: Whether to load the index of a pandas data frame, also from Parquet or Arrow data. By default it is
                loaded, unless it consists of integers and has no name.
            progress: A function that is called periodically with a `Step`, from any thread. It must not block.
            timeout: The time limit for the load, in seconds. The default is 3,600.

        Returns:
            The number of rows, the columns, the bookmark, and notes on how raylite read the source.

        Raises:
            ParameterError: The source is malformed or ambiguous, has a column that the table lacks, or has a value
                that does not fit the type of its column.
            ConstraintError: A row violates a constraint. The message gives the row's number.
            MissingExtra: The `files` extra is not installed.
            OutcomeUnknown: The load may or may not have been committed.

        Example:
            ```python
            db.export("orders.csv", table="orders")
            assert db.load("old_orders", "orders.csv").rows == 2
            ```
        """
        seconds = resolve_timeout_seconds(
            timeout, self._executor.config.max_query_seconds, self._executor.config
        )
        work = self._inner.load(
            table, source, kind=kind, types=types, encoding=encoding, delimiter=delimiter, decimal=decimal,
            header=header, skip_lines=skip_lines, quotes=quotes, key=key, sheet=sheet, index=index,
            progress=progress, timeout=seconds,
        )  # fmt: skip
        return background.run(work, seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS)

    def info(self) -> DatabaseInfo:
        """Return the database's id, its regions and the status of its actors, without waking a hibernating database.

        Raises:
            DatabaseNotFound: The database was deleted.
            Unreachable: raylite's registry of databases did not respond.
        """
        return run_read_only_coroutine(self._inner.info(), 2 * limits.ACTOR_START_TIMEOUT_SECONDS)

    def set_placement(self, placement: str) -> None:
        """Choose where the database runs. An awake database moves in the background.

        Args:
            placement: `"dedicated"` for actors of its own, `"shared"` for hosts that it shares with other databases, or
                `"auto"` to follow the system's `placement` setting. A dedicated database runs in a host for a short
                time after a failover or a drain. With `"isolated"` it never does, but a failover takes longer and needs
                Ray's head.

        Raises:
            ParameterError: `placement` is none of these values.
            DatabaseNotFound: The database was deleted.
            Unreachable: raylite's registry of databases did not respond.
            OutcomeUnknown: The registry did not confirm the change. It is safe to repeat the call.
        """
        background.run(self._inner.set_placement(placement), 2 * limits.ACTOR_START_TIMEOUT_SECONDS)

    def set_read_replication(self, enabled: bool) -> None:
        """Give the database a replica in every region that it may use, or stop all of its replicas.

        Without replicas, the primary serves the reads of sessions. A list of regions that was chosen at creation is not
        kept.

        Args:
            enabled: Whether the database has replicas.

        Raises:
            DatabaseNotFound: The database was deleted.
            OutcomeUnknown: The change was not confirmed. It is safe to repeat the call.

        Example:
            ```python
            db.set_read_replication(False)
            assert db.info().replicas == ()
            db.set_read_replication(True)
            ```
        """
        background.run(self._inner.set_read_replication(enabled), 2 * limits.ACTOR_START_TIMEOUT_SECONDS)

    def wait_for_replicas(self, *, timeout: float | None = None) -> None:
        """Wait until every replica serves sessions, and has all writes that were acknowledged before this call.

        Queries never need this, because a more distant copy answers until a replica is ready. Use it before a test or
        a measurement that depends on who answers. It wakes a hibernating database, and starts the replicas that would
        otherwise wait for their first read. Those stop again if no session reads them.

        Args:
            timeout: The time limit, in seconds. The default is 60.

        Raises:
            Unreachable: A replica was not ready in time. The message names its region.
            DatabaseNotFound: The database was deleted.

        Example:
            ```python
            db.wait_for_replicas()
            assert not db.with_session().execute("SELECT * FROM orders").meta.served_by_primary
            ```
        """
        run_read_only_coroutine(self._inner.wait_for_replicas(timeout=timeout))

    def set_limits(
        self,
        *,
        max_bytes: int | EllipsisType | None = ...,
        read_only: bool | EllipsisType = ...,
        protected: bool | EllipsisType = ...,
    ) -> DatabaseLimits:
        """Limit the database's size, make it read-only, or protect it. An omitted argument keeps its value.

        The limits apply to every client. See [Usage and limits](../guides/usage.md#limits).

        Args:
            max_bytes: The size beyond which writes fail, or None for no limit. A full database still reads and deletes.
            read_only: Whether to reject every write.
            protected: Whether to reject deleting and restoring the database.

        Returns:
            All limits of the database after the change.

        Raises:
            ParameterError: A value is invalid.
            DatabaseNotFound: The database was deleted.
            OutcomeUnknown: The change was not confirmed. It is safe to repeat the call.

        Example:
            ```python
            db.set_limits(max_bytes=100_000_000)
            ```
        """
        change = self._inner.set_limits(max_bytes=max_bytes, read_only=read_only, protected=protected)
        return background.run(change, 2 * limits.ACTOR_START_TIMEOUT_SECONDS)

    def usage(self, since: Moment | None = None, until: Moment | None = None) -> Usage:
        """Return what the database has used, by hour, region and role. A hibernating database is not woken.

        The result covers every client, and each hour that overlaps the period.
        See [Usage and limits](../guides/usage.md).

        Args:
            since: The start of the period: a datetime, a Unix timestamp, or text such as `7 days ago`. By default, the
                period starts with the oldest usage that is kept, 31 days ago.
            until: The end of the period, which is excluded. The default is now.

        Returns:
            The totals, the hours and the costliest statements.

        Raises:
            ParameterError: A time is invalid.
            DatabaseNotFound: The database was deleted.
            Unavailable: raylite's registry did not respond, or is busy.

        Example:
            ```python
            print(db.usage(since="1 day ago").total.rows_written)
            ```
        """
        return background.run(self._inner.usage(since, until), 2 * limits.ACTOR_START_TIMEOUT_SECONDS)

    def move(self, region: str) -> None:
        """Move the primary to another region, together with the followers if the durability is `"region"`.

        raylite copies first and then switches. Queries wait during the switch, and sessions and bookmarks stay valid.
        The call returns when the move is finished. See [Data location](../operations/regions.md).

        Args:
            region: A region that has a node.

        Raises:
            InvalidName: The region has no usable node.
            NotAllowed: The database is restricted to other regions.
            OutcomeUnknown: The move is not confirmed, or has been blocked for two minutes. It is safe to repeat.
        """
        background.run(self._inner.move(region), LONG_OPERATION_SECONDS)

    def set_durability(self, durability: str) -> None:
        """Choose where the followers run, and wait until they are there. Queries continue meanwhile.

        Args:
            durability: `"region"` for the primary's region, so that a commit waits for no distant node, or
                `"multi-region"`, which can survive the loss of a region.

        Raises:
            ParameterError: `durability` is neither value.
            OutcomeUnknown: The change is not confirmed, or has been blocked for two minutes. It is safe to repeat.
        """
        background.run(self._inner.set_durability(durability), LONG_OPERATION_SECONDS)
