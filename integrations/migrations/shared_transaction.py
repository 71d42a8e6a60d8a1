"""Makes a migration atomic, while its connections behave as they do in a plain `alembic upgrade`.

A plain BEGIN around a migration would change what it does. A connection ignores `PRAGMA foreign_keys` in a transaction,
and the migration's own BEGIN and COMMIT would fail or end that transaction. Here, each connection keeps the transaction
state and the PRAGMAs that it would have by itself. Its transactions are savepoints of one transaction on the primary.
"""

# The two classes extend the internals of `Connection`.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from raylite import dbapi
from raylite.actors.sqlite.pragmas import FOREIGN_KEYS_PRAGMA
from raylite.client.sync import Transaction
from raylite.integrations.dbapi.pragmas import PragmaSettings
from raylite.protocol.query import Answer, Mode, Statement

_SAVEPOINT: Final = "raylite_connection"


class SharedTransaction:
    """Runs the statements of all of a migration's connections to one database.

    Between `hold` and `release`, whatever they commit stays in the transaction on the primary.

    Attributes:
        on_commit: The functions to call if the transaction on the primary commits.
    """

    # _owner: the connection whose own transaction is open, as the savepoint `_SAVEPOINT`.
    # _pragmas: the PRAGMAs that differ from the server's defaults in the transaction on the primary.

    def __init__(self, connection: dbapi.Connection, *, is_dry_run: bool) -> None:
        """Take over a connection. A dry run never commits, and its queries take no lock until it writes."""
        connection.isolation_level = None
        self.on_commit: list[Callable[[], object]] = []
        self._connection = connection
        self._is_dry_run = is_dry_run
        self._is_held = is_dry_run
        self._owner: SharingConnection | None = None
        self._pragmas: set[str] = set()

    @property
    def database_id(self) -> str:
        """The id of the database."""
        return self._connection._database_id

    def connect(self, **options: Any) -> SharingConnection:
        """Return another connection. The options are `isolation_level` and `autocommit`."""
        return SharingConnection(self, self._connection, **options)

    def hold(self) -> None:
        """Take the write lock, and commit nothing until `release`."""
        self._is_held = True
        self._begin()

    def release(self) -> None:
        """Commit now, or together with a connection's open transaction."""
        self._is_held = False
        if self._owner is None:
            self._commit()

    def roll_back(self) -> None:
        """Undo everything since the last commit on the primary."""
        self._is_held = self._is_dry_run
        self._owner = None
        self.on_commit.clear()
        self._connection.rollback()

    def read(self, sql: str) -> list[Any]:
        """Return the rows of a query that no listener sees, and that begins no transaction."""
        return self._send(sql).results[0].rows

    def run(self, sender: SharingConnection, texts: list[Statement], mode: Mode, word: str) -> Answer:
        """Run a connection's statements with its PRAGMAs."""
        if self._owner not in (None, sender):
            raise dbapi.NotSupportedError(
                "a migration cannot use a second connection while its first one has an open transaction. "
                "Use `op.get_bind()`"
            )
        if sender.in_transaction or (self._is_held and not (self._is_dry_run and word == "SELECT")):
            self._begin()
        if self._connection.in_transaction:
            self._apply_pragmas(sender._pragma_settings)
        if sender.in_transaction and self._owner is None:
            self._send(f"SAVEPOINT {_SAVEPOINT}")
            self._owner = sender
        self._connection._pragma_settings = sender._pragma_settings
        self._connection.text_factory = sender.text_factory
        return self._connection._run_statements(texts, mode, word)

    def end(self, sender: SharingConnection, *, commit: bool) -> None:
        """End a connection's own transaction."""
        if sender is not self._owner:
            return
        if commit:
            self._connection._check_deferred_constraints()
            if self._is_held:
                self._send(f"RELEASE {_SAVEPOINT}")
            else:
                self._commit()
        elif self._is_held:
            with suppress(dbapi.Error):  # the whole transaction is lost, which its next statement reports
                self._send(f"ROLLBACK TO {_SAVEPOINT}")
                self._send(f"RELEASE {_SAVEPOINT}")
        else:
            self.roll_back()
        self._owner = None

    def _begin(self) -> None:
        if not self._connection.in_transaction:
            self._connection._pragma_settings = PragmaSettings()
            self._pragmas = set()
            self._connection.execute("BEGIN IMMEDIATE")

    def _commit(self) -> None:
        self._connection.commit()
        while self.on_commit:
            self.on_commit.pop(0)()

    def _apply_pragmas(self, settings: PragmaSettings) -> None:
        """Change the transaction's PRAGMAs to a connection's."""
        wanted = settings.changed_pragma_sql_by_name
        for name in sorted(self._pragmas ^ wanted.keys()):
            self._send(wanted.get(name, f"PRAGMA {name} = {'ON' if name == FOREIGN_KEYS_PRAGMA else 'OFF'}"))
            self._pragmas ^= {name}

    def _send(self, sql: str) -> Answer:
        return self._connection._run_statements([Statement(sql)], Mode.RUN, "")


class _Cursor(dbapi.Cursor):
    __slots__ = ()

    async def _async_soft_close(self) -> None:
        """Do nothing. SQLAlchemy's asyncio mode calls this, and a migration may block its own event loop."""


class SharingConnection(dbapi.Connection):
    """A connection whose statements run in a `SharedTransaction`.

    Its own `Transaction` sends nothing, and only marks that `sqlite3` would be in a transaction.
    """

    __slots__ = ("_shared",)

    def __init__(self, shared: SharedTransaction, real: dbapi.Connection, **options: Any) -> None:
        super().__init__(real._session, real.timeout, **options)
        self._shared = shared

    def cursor(self, factory: Callable[[dbapi.Connection], dbapi.Cursor] = _Cursor) -> dbapi.Cursor:
        """Create a cursor, by default one that also suits SQLAlchemy's asyncio mode."""
        return super().cursor(factory)

    def create_function(self, name: str, narg: int, func: object, *, deterministic: bool = False) -> None:
        """Also accept `floor`, which SQLAlchemy's dialect for `sqlite3` registers, and raylite has built in."""
        if name != "floor":
            super().create_function(name, narg, func, deterministic=deterministic)

    def _send_statements(self, texts: list[Statement], mode: Mode, word: str) -> Answer:
        if self._transaction is None and self._should_begin_transaction(word):
            self._transaction = self._new_transaction()
        answer = self._shared.run(self, texts, mode, word)
        self._session = self._shared._connection._session  # its first statement may have connected again
        self.total_changes += sum(one.meta.changes for one in answer.results)
        return answer

    def _executemany_in_own_transaction(self, texts: Iterator[Statement], word: str) -> int:
        return self._run_executemany_chunks(texts, word)

    def _end_transaction(self, end: Callable[[Transaction], object], since: object = None) -> None:
        self._shared.end(self, commit=end is not Transaction.rollback)
        self._take_and_clear_transaction()
