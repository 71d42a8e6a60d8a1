"""The hooks through which a feature, such as the change feed, observes the statements that an `Engine` runs."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

import apsw

from raylite.protocol.database_limits import DatabaseLimits
from raylite.protocol.errors import Error
from raylite.protocol.query import Query, Statement


class EngineExtension:
    """The base class through which a feature, such as the change feed, hooks into one `Engine`.

    Every hook does nothing by default, and runs on the engine's thread.

    The engine creates its extensions before it reads the schema, so a constructor can register SQL functions but must
    run no SQL. Hooks are called in the order of the list that the engine was given.

    Attributes:
        needs_write_hooks: Whether the extension may need `before_write` and `after_write` around each query. While that
            is so, no write runs in autocommit mode, and a failed statement leaves nothing, even with OR FAIL.
            Otherwise a cached statement that runs by itself calls no hook. An extension that sets this must override
            `before_write`.
    """

    needs_write_hooks = False

    def on_database_opened(self) -> None:
        """Discard any cached state about the database, because it was just opened or replaced."""

    def apply_limits(self, current: DatabaseLimits, work: Query | str | None) -> bool:
        """Enforce the database's settings on the work that runs next.

        Args:
            current: The value of `Engine.limits`.
            work: A query, or the SQL of one statement of a script. None for a job, a group commit or a restore.

        Returns:
            Whether the extension must be called before the next work too. If no extension must, the engine calls
            this again only after the record is replaced.
        """
        return False

    def before_write(self) -> None:
        """Prepare for statements that may write, and set `needs_write_hooks` if this extension must see them."""

    def on_transaction_start(self) -> None:
        """Handle the start of a client's transaction.

        In a group commit, this is called for each client's transaction, although SQLite sees only one.
        """

    def on_statement_compiled(self, sql: str, cursor: apsw.Cursor) -> None:
        """Inspect a client's statement before it runs, if it changes the schema or names an internal object."""

    def is_deletion(self, statements: Sequence[Statement]) -> bool:
        """Return whether the statements ask this extension to free space, so that a full database must accept them."""
        return False

    def translate_statement(self, sql: str) -> str:
        """Return the SQL that SQLite runs in place of a statement in another dialect, or else `sql` itself.

        The result passes every check of a client's SQL, so it must need the rights that the original would. The other
        hooks that precede compilation receive the original, and `wrap_statement` can complete the work.

        The engine does not call this for a SELECT or a row change, or under D1's rules. In a script, it calls this only
        if `should_wrap_script_statements` returned True.
        """
        return sql

    def should_wrap_statement(self, sql: str) -> bool:
        """Return whether the extension must act before and after this statement, through `wrap_statement`.

        The engine calls this only for CREATE, ALTER and DROP, on the write connection.
        """
        return False

    def should_wrap_script_statements(self, sql: str) -> bool:
        """Return whether the extension may have to act before and after some statement of this SQL script.

        The engine then runs the script one statement at a time.
        """
        return False

    def wrap_statement(self, sql: str) -> AbstractContextManager[None]:
        """Return a context manager in which the engine runs the statement, so the extension can act before and after.

        It is used only if `should_wrap_statement` returned True.

        If it raises, the statement is rolled back.
        """
        return nullcontext()

    def ignore_unchanged_rows(self) -> AbstractContextManager[None]:
        """Return a context manager in which another extension stores rows again, mostly with the same values."""
        return nullcontext()

    def after_write(self) -> None:
        """Write the extension's buffered changes into the open transaction, after each query and before each COMMIT.

        If this raises, the statements since the previous call are rolled back.
        """

    def after_rollback(self) -> None:
        """Discard the extension's pending writes, because the statements that caused them failed."""

    def explain_error(self, caught: Exception) -> Error | None:
        """Return the error to report in place of `caught`, if this extension caused it."""
        return None
