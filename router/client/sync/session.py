"""The blocking API for a session."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from raylite.actors.platform.machine import boottime
from raylite.policies.query import Answer, Mode
from raylite.policies.query import Statement as Text
from raylite.router.client.deprecated import answer_mode
from raylite.router.client.sessions import AsyncSession
from raylite.router.client.sync.base import LEAST_SECONDS
from raylite.router.client.sync.statement import Statement
from raylite.router.client.sync.transaction import Transaction
from raylite.router.execution.results import Result
from raylite.router.features.calls.sync import Calls
from raylite.router.features.feed.sync import FeedReads


class Session(FeedReads, Calls):
    """A sequence of queries with sequential consistency, created by `Database.with_session`.

    Reads run on the nearest replica, and writes run on the primary. Each query sees everything that the session has
    read or written before, but a read can miss recent writes of other clients.

    Threads may share a session. The session runs one query at a time, in the order of the calls.

    A session can be pickled, and so passed to a Ray task or actor. The copy reads in the receiver's region, and sees
    everything that the session had seen when it was pickled. From then on, the two sessions are independent.
    """

    def __init__(self, inner: AsyncSession, seconds: float) -> None:
        super().__init__(inner.asker, seconds)
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner)

    @property
    def bookmark(self) -> str:
        """The bookmark of the newest state that the session has seen, or `""` if the session has seen no state yet.

        Pass the bookmark to `Database.with_session` to continue the session in another process or region.
        """
        return self._inner.bookmark

    def get_bookmark(self) -> str | None:
        """Return the session's bookmark, or None if the session has no bookmark yet, as D1's `getBookmark` does."""
        return self._inner.get_bookmark()

    def prepare(self, sql: str) -> Statement:
        """Create a statement that runs in this session.

        See `Database.prepare` for the arguments and errors.
        """
        return Statement(self._inner.prepare(sql), self._seconds)

    def batch(self, statements: Iterable[Statement | str], *, timeout: float | None = None) -> list[Result]:
        """Run several statements atomically in this session, and return one result for each statement.

        See `Database.batch` for the arguments and errors.
        """
        return self._batch(statements, timeout)

    def transaction(self) -> Transaction:
        """Create a transaction on the primary. After the commit, the session's queries see the transaction's writes.

        See `Transaction` for the rules and limits.
        """
        return Transaction(self._inner.transaction(), self._seconds)

    def see(self, bookmark: str) -> None:
        """Make the session's later queries see a state that is at least as new as a bookmark.

        Args:
            bookmark: A bookmark of this database. If you pass `"first-primary"` instead of a bookmark, the session
                sends its next query to the primary and sees every acknowledged write.

        Raises:
            BookmarkError: The bookmark is malformed, or belongs to a different database from the session's bookmark.

        Example:
            ```python
            writer, reader = db.with_session(), db.with_session()
            writer.prepare("DELETE FROM orders").run()
            reader.see(writer.bookmark)
            assert reader.prepare("SELECT * FROM orders").first() is None
            ```
        """
        self._inner.see(bookmark)

    def answer(
        self,
        texts: Sequence[Text],
        *,
        mode: Mode | None = None,
        timeout: float | None = None,
        together: bool | None = None,
        after: str = "",
    ) -> Answer:
        """Internal: run statements in this session and return the raw response.

        `together` and `after` are deprecated. Use `mode` and `see` instead.
        """
        mode = answer_mode(mode, together, after, self.see)
        seconds = self._timeout(timeout)
        began = boottime()
        return (
            self._inner.read(texts, seconds, mode=mode)
            or self._wait(
                partial(self._run, mode, texts), max(LEAST_SECONDS, seconds - (boottime() - began))
            ).answer
        )
