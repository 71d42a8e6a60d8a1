"""The change feed's methods of `Database` and `Session`."""

from __future__ import annotations

from functools import partial
from typing import Self

from raylite.policies import limits
from raylite.policies.features.feed import Alteration
from raylite.router.client.sync.base import run_read_only
from raylite.router.client.sync.queries import Queries
from raylite.router.execution.json_encoding import NotJson
from raylite.router.execution.results import Row
from raylite.router.features.feed.api import FeedInfo, alter_feed, feed_info, retention, table_names
from raylite.router.features.feed.reader import Fields
from raylite.router.features.feed.snapshot import AsyncSnapshot, take_snapshot
from raylite.router.features.feed.streams import Changes


class Snapshot(NotJson):
    """The rows of some tables at one point of the change feed, created by `Database.snapshot`.

    Iteration yields pairs of a table's name and a row as a dict, one table after the other. The rows arrive in
    batches, so the tables can be of any size. As a context manager, the snapshot is closed at the end of the block.

    Attributes:
        cursor: Pass this text to `changes` to get exactly the changes that the snapshot does not contain.
        tables: The definition of each table by name, as a dict with `name`, `columns`, `types`, `primary_key` and
            `sql`, which is the CREATE TABLE statement.
    """

    def __init__(self, inner: AsyncSnapshot, seconds: float) -> None:
        self._inner, self._seconds = inner, seconds + limits.THREAD_GRACE_SECONDS
        self.cursor: str = inner.cursor
        self.tables: dict[str, Fields] = inner.tables

    def __repr__(self) -> str:
        return repr(self._inner)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> tuple[str, Row]:
        if (row := self._inner.take()) is None:
            run_read_only(self._inner.fill(), self._seconds)
            if (row := self._inner.take()) is None:
                raise StopIteration
        return row

    def close(self) -> None:
        """Discard the unread rows, and free them on the server."""
        run_read_only(self._inner.close(), self._seconds)


class FeedReads(Queries):
    """The methods that read the change feed."""

    def changes(
        self,
        after: str | None = None,
        *,
        follow: bool = True,
        idle_timeout: float | None = None,
        timeout: float | None = None,
    ) -> Changes:
        """Return an iterator over the committed changes of the tables that `enable_changes` has named.

        Changes arrive in commit order, without a gap or a duplicate, also over a failover. A database reads them from
        the primary, and a session from the nearest replica.

        Args:
            after: The `cursor` of a change or a snapshot. The default is to start with the oldest change that is kept.
            follow: Whether to wait for new changes. If False, the iteration ends at the feed's current end.
            idle_timeout: End the iteration after waiting this many seconds for a change. None waits forever.
            timeout: The time limit for each read, including its retries, in seconds. The default is 30.

        Returns:
            An iterator over `Change` objects. Its first step reads the feed, and can raise the errors below.

        Raises:
            ChangeCursorError: The cursor is malformed, belongs to another database, is older than the changes that are
                kept, or was removed from the history by a restore.
            ParameterError: The feed was never enabled.
            Unavailable: The database did not respond within `timeout`. The iterator can continue afterwards.

        Example:
            ```python
            db.enable_changes("orders")
            db.execute("INSERT INTO orders (customer, qty) VALUES ('linus', 2)")
            for change in db.changes(follow=False):
                print(change.table, change.op, change.old, change.new)
            ```
        """
        seconds = self._timeout(timeout)
        return Changes(self._asker, after, follow=follow, idle_timeout=idle_timeout, timeout=seconds)

    def snapshot(self, *tables: str, timeout: float | None = None) -> Snapshot:
        """Read the tables of the change feed in one state, together with the cursor of that state.

        Args:
            *tables: The tables to read. The default is all tables of the feed.
            timeout: The time limit for each batch of rows, in seconds. The default is 30.

        Returns:
            An iterator over pairs of a table's name and a row. It has the attributes `cursor` and `tables`.

        Raises:
            ParameterError: A table is not in the feed.
            CursorLost: The copy that served the snapshot stopped during the iteration. Take a new snapshot.

        Example:
            ```python
            db.enable_changes("orders")
            with db.snapshot("orders") as snapshot:
                orders = {row["id"]: row for table, row in snapshot}
            later = db.changes(after=snapshot.cursor)
            ```
        """
        seconds = self._timeout(timeout)
        work = take_snapshot(self._asker, table_names(tables), seconds)
        return Snapshot(run_read_only(work, 2 * seconds + limits.THREAD_GRACE_SECONDS), seconds)

    def change_feed(self, *, timeout: float | None = None) -> FeedInfo:
        """Return the change feed's tables, limits, size and current end.

        Args:
            timeout: The time limit for the call, in seconds. The default is 30.

        Returns:
            The settings and state. Pass its `cursor` to `changes` to get only the changes from now on.
        """
        seconds = self._timeout(timeout)
        return run_read_only(feed_info(self._asker, seconds), seconds + limits.THREAD_GRACE_SECONDS)


class Feed(FeedReads):
    """The methods that read and configure the change feed."""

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
        self._alter_feed(Alteration(enable=table_names((table, *tables))), timeout)

    def disable_changes(self, table: str, *tables: str, timeout: float | None = None) -> None:
        """Stop recording the changes of some tables. The changes that were recorded stay readable.

        Args:
            table: The name of a table.
            *tables: The names of more tables.
            timeout: The time limit for the call, in seconds. The default is 30.

        Raises:
            StatementError: A table does not exist, and was never in the feed.
        """
        self._alter_feed(Alteration(disable=table_names((table, *tables))), timeout)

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
        self._alter_feed(retention(keep_seconds, keep_bytes), timeout)

    def _alter_feed(self, alteration: Alteration, timeout: float | None) -> None:
        self._wait(partial(alter_feed, self._asker, alteration), timeout)
