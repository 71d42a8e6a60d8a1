"""Reads that take long, each on a connection and a thread of its own: they hold up nobody but one another."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial

from raylite.actors.machine import boottime
from raylite.actors.sqlite.engine import Engine, Execution
from raylite.actors.sqlite.thread import DatabaseThread
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Error, Unreachable
from raylite.policies.query import Query, Texts

Found = tuple[Execution, Bookmark]
"""What a read comes to, and an entry that covers all that it has seen."""


class LongReads:
    """Of one database. All methods belong to the loop that is running when it is made.

    Nobody knows how long a text takes before it has run. So a read begins where all queries run, and begins anew here
    once it has taken LONG_READ_SECONDS there. After that its text begins here at once, until it is quick again. One
    connection more than LONG_READS is for what never took a second, which may have been late for others' sake.

    open_engine: makes a connection, on its thread; seen: gives the `Bookmark` of what was found, on that thread after a
    read, by its deadline; stuck: see `DatabaseThread.watch`; last_row_id: what SQLite says of the last INSERT where
    the read would have run; is_used: whether any read has come here so far. `_texts`: how many seconds the last read
    of each took, without end while one runs.
    """

    def __init__(
        self,
        name: str,
        open_engine: Callable[[], Engine],
        seen: Callable[[float], Bookmark],
        stuck: Callable[[Error], None],
        last_row_id: Callable[[], int] = int,
    ) -> None:
        self._last_row_id = last_row_id
        self._name, self._open_engine, self._seen, self._stuck = name, open_engine, seen, stuck
        self._readers: list[_Reader] = []
        self._closing = self.is_used = False
        self._texts: Texts[float] = Texts(limits.REMEMBERED_TEXTS)
        self._writing: Texts[None] = Texts(limits.REMEMBERED_TEXTS)

    @property
    def under_way(self) -> bool:
        """Whether one runs: it keeps the WAL from starting anew."""
        return any(one.thread.waiting for one in self._readers)

    @property
    def is_free(self) -> bool:
        """Whether a read begins at once."""
        usual = self._readers[: limits.LONG_READS]
        return len(usual) < limits.LONG_READS or any(not one.thread.waiting for one in usual)

    def expects(self, query: Query) -> bool:
        """Whether it is known that this query reads for long, and does nothing else."""
        return any(one.sql in self._texts for one in query.statements) and self.may(query)

    def begins(self, query: Query) -> bool:
        """Whether it is expected, and need not wait here: what took long once must not wait for what always does."""
        return self.expects(query) and self.is_free

    def may(self, query: Query) -> bool:
        """Whether the query may be one that only reads: none of these texts is known to write."""
        return _whole(query) not in self._writing

    def learn(self, query: Query, execution: Execution) -> None:
        """It ran where all queries do: it wrote, or read for long in one step of SQLite's and so was not put aside."""
        if execution.wrote:
            self._writing.note(_whole(query), None)
            return
        for statement, result in zip(query.statements, execution.results, strict=False):
            if result.meta.duration_ms >= 1000 * limits.LONG_READ_SECONDS:
                self.is_used = True
                self._texts.note(statement.sql, result.meta.duration_ms / 1000)

    def read(self, query: Query, deadline: float, text: str = "") -> asyncio.Future[Found]:
        """What the query comes to. text: of the statement that took too long elsewhere. Raises as `run_query`."""
        self.is_used = True
        known = [text] if text else [one.sql for one in query.statements if one.sql in self._texts]
        is_short = all((self._texts.get(one) or 0.0) < limits.HELD_UP_SECONDS for one in known)
        for one in known:
            self._texts.note(one, math.inf)
        most = limits.LONG_READS + is_short
        reader = min(self._readers[:most], key=lambda one: one.thread.waiting, default=None)
        if reader is None or (reader.thread.waiting and len(self._readers) < most):
            reader = _Reader(f"{self._name} long read", self._open_engine)
            reader.thread.watch(reader, self._stuck)
            self._readers.append(reader)
        return reader.thread.run_query(partial(self._read, reader, query, deadline))

    async def close(self) -> None:
        """Ends what runs, and closes all connections."""
        self._closing = True
        readers, self._readers = self._readers, []
        for reader in readers:
            closed = reader.thread.run(reader.close)
            while not closed.done():
                reader.interrupt()  # again, for one that has just begun does not hear it
                await asyncio.wait([closed], timeout=limits.RETRY_SECONDS)
            await reader.thread.stop(limits.QUERY_SECONDS)

    def _read(self, reader: _Reader, query: Query, deadline: float) -> Found:
        if self._closing:
            raise Unreachable(
                f"database {self._name!r}", "the read cannot run, because the database file is being closed"
            )
        began = boottime()
        execution = reader.execute(query, deadline - began, self._last_row_id())
        if execution.forward:
            self._writing.note(_whole(query), None)
        taken = boottime() - began
        for one in query.statements:
            if execution.forward or taken < limits.LONG_READ_SECONDS:
                self._texts.pop(one.sql, None)
            elif one.sql in self._texts:
                self._texts.note(one.sql, taken)
        return execution, self._seen(deadline)


def _whole(query: Query) -> str:
    return "\n".join([one.sql for one in query.statements])


class _Reader:
    """A thread and its connection, which it opens for its first read."""

    on_loop = False

    def __init__(self, name: str, open_engine: Callable[[], Engine]) -> None:
        self.thread = DatabaseThread(name)
        self._open_engine = open_engine
        self._engine: Engine | None = None

    def execute(self, query: Query, seconds: float, last_row_id: int) -> Execution:
        """On the thread."""
        if self._engine is None:
            self._engine = self._open_engine()
        self._engine.set_last_row_id(last_row_id)
        return self._engine.execute(query, seconds)

    def close(self) -> None:
        """On the thread."""
        if self._engine is not None:
            self._engine.close()

    def interrupt(self) -> None:
        """Ends the read under way."""
        if self._engine is not None:
            self._engine.interrupt()

    @property
    def ends_at(self) -> float:
        """See `Bounded`."""
        return math.inf if self._engine is None else self._engine.ends_at

    def expire(self) -> None:
        """See `Bounded`."""
        if self._engine is not None:
            self._engine.expire()
