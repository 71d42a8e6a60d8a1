"""Connect the change feed to the writer's queries, so that each change is recorded in its own transaction."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Generator, Iterator
from typing import Final

import msgspec

from raylite.actors.features.feed.recorder import SCHEMA_WORDS, Recorder
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.errors import CAUGHT
from raylite.actors.sqlite.internal_sql import BEGIN, COMMIT
from raylite.policies.errors import ParameterError
from raylite.policies.features.feed import ALTER_FEED, Alteration
from raylite.policies.query import Dialect, Mode, Query, Statement
from raylite.policies.sql.tokens import first_word, statement_end

_WRITE_WORDS: Final = frozenset(("INSERT", "UPDATE", "DELETE", "REPLACE", "WITH", *SCHEMA_WORDS))
_SEPARATORS: Final = re.compile(r"[ \t\r\n;]*")


class FeedEngine(Engine):
    """A writer with a change feed.

    While the feed is on, no write runs in autocommit mode. A failed statement therefore leaves nothing, even with OR
    FAIL. A subclass that runs statements in its own way must follow the rules of `Recorder`.
    """

    def _set_up(self) -> None:
        super()._set_up()
        self._feed = Recorder(self._path, self._connection, self._internal, self._trace.deadline)
        self._trace.last_changes = self._feed.store.changes

    def _change_counts(self) -> tuple[int, int]:
        return self._feed.store.changes(), self._feed.store.total_changes()

    def _run(self, query: Query) -> None:
        is_alone = query.mode is Mode.RUN and not query.transaction
        if is_alone and query.statements[0].sql == ALTER_FEED and query.dialect is Dialect.RAYLITE:
            self._alter_feed(query.statements[0])
        else:
            super()._run(query)

    def _alter_feed(self, statement: Statement) -> None:
        try:
            alteration = msgspec.json.decode(str(*statement.params[:1]), type=Alteration)
        except msgspec.DecodeError as error:
            raise ParameterError(f"the settings of the change feed are invalid: {error}") from None
        self._trace.start_write()
        self._points.is_schema_checked = False
        self._internal.once(BEGIN)
        self._feed.alter(alteration)
        self._internal.once(COMMIT)
        self._trace.skip(statement.sql)

    def _run_within(self, query: Query) -> None:
        if not (self._feed.may_be_on and self._feed.refresh()):
            super()._run_within(query)
            return
        if not query.step:
            self._feed.start_transaction()
        with self._recorded(query.statements[0].sql if query.statements else ""):
            super()._run_within(query)

    def _run_one(self, statement: Statement) -> None:
        with self._watching(statement.sql):
            super()._run_one(statement)

    def _run_script(self, sql: str) -> None:
        if self._feed.refresh():
            self._run_watched_script(sql)
        else:
            super()._run_script(sql)

    def _run_watched_script(self, sql: str) -> None:
        self._points.is_schema_checked = False
        self._trace.text(sql)
        # SQLite would compile the next statement before the previous one is committed, and a PRAGMA acts at that time.
        for statement in _split(sql):
            self._feed.start_transaction()
            recorded = self._recorded(statement) if self._feed.may_be_on else contextlib.nullcontext()
            with recorded, self._watching(statement):
                self._trace.take(self._cursor.execute(statement, can_cache=False))
                if self._trace.running:
                    self._trace.finish()

    def _run_file_statement(self, sql: str) -> None:
        """Run one statement in the transaction of a file. The caller flushes the feed before it commits."""
        with self._watching(sql):
            super()._run_script(sql)

    def _watching(self, sql: str) -> contextlib.AbstractContextManager[None]:
        """Return the context in which a user's statement runs, unless it is cached or part of an unwatched script."""
        return self._feed.watching(sql)

    def _may_keep_a_part(self, query: Query) -> bool:
        """A schema statement can still be rejected after SQLite has run it."""
        return super()._may_keep_a_part(query) or (
            self._feed.may_be_on and first_word(query.statements[0].sql) in SCHEMA_WORDS
        )

    def _clean_up(self) -> None:
        self._feed.discard()
        super()._clean_up()

    @contextlib.contextmanager
    def _recorded(self, sql: str) -> Generator[None]:
        """Flush the feed after the block, in the transaction of the statement `sql`."""
        with self._atomic(sql):
            yield
            self._feed.flush()

    @contextlib.contextmanager
    def _atomic(self, sql: str) -> Generator[None]:
        """Run the block in a transaction of its own, if none is open and the statement `sql` can write."""
        needs_transaction = not self._connection.in_transaction and first_word(sql) in _WRITE_WORDS
        before = len(self._trace.done)
        if needs_transaction:
            self._internal.once(BEGIN)
        try:
            yield
            if needs_transaction:
                self._internal.once(COMMIT)
        except CAUGHT:
            del self._trace.done[before:]  # they will be rolled back
            raise
        if needs_transaction and self._commits.settle():
            for run in self._trace.done[before:]:
                run.changed |= run.size is None  # D1 measures its own flag


def _split(script: str) -> Iterator[str]:
    """Yield the statements of a script. Together they are the whole text."""
    start = 0
    while start < len(script):
        separators = _SEPARATORS.match(script, statement_end(script, start) or len(script))
        assert separators is not None, "the pattern matches the empty string"
        yield script[start : separators.end()]
        start = separators.end()
