"""The Django backend `raylite.django`: Django's SQLite backend on `raylite.dbapi` (docs/guides/django.md)."""

# The stubs of Django's backends are incomplete.
# pyright: basic

from __future__ import annotations

import sqlite3
import sys
import threading
from collections.abc import Generator, Iterable, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, Self

from django.core.exceptions import ImproperlyConfigured
from django.core.signals import request_finished, request_started
from django.db.backends.base.creation import BaseDatabaseCreation
from django.db.backends.sqlite3 import base as sqlite
from django.db.backends.sqlite3.client import DatabaseClient
from django.db.backends.sqlite3.features import DatabaseFeatures
from django.db.backends.sqlite3.introspection import DatabaseIntrospection
from django.db.backends.sqlite3.operations import DatabaseOperations
from django.db.backends.sqlite3.schema import DatabaseSchemaEditor

from raylite import dbapi
from raylite.client import catalogue, connecting
from raylite.integrations.dbapi.django_cookies import request_cookies
from raylite.integrations.dbapi.errors import needs_new_connection
from raylite.integrations.dbapi.user import User
from raylite.policies.session import FIRST_PRIMARY
from raylite.protocol import limits
from raylite.protocol.config import RANGES_BY_SETTING
from raylite.protocol.errors import DatabaseNotFound
from raylite.protocol.features.vectors import is_vector_index_object
from raylite.router.remote.address import TOKEN_VARIABLE, URL_VARIABLE, beside, database_name, is_url

_SUPPORTED_OPTIONS: Final = frozenset(
    ("region", "create", "placement", "consistency", "timeout", "token", "transaction_seconds")
)
"""The supported keys of OPTIONS, which are arguments of `raylite.dbapi.connect`."""

is_request_read_only: Final = ContextVar("raylite.read_only", default=False)

_FOREIGN_KEY_CHILD_TABLES_SQL: Final = """
WITH RECURSIVE found(name) AS (
    SELECT %s UNION SELECT made.name
    FROM found, sqlite_schema AS made, pragma_foreign_key_list(made.name) AS key
    WHERE made.type = 'table' AND key."table" = found.name COLLATE NOCASE
) SELECT name FROM found
"""


class _CurrentRequest(threading.local):
    """Identifies the request that a thread serves. Under ASGI too, a request's signals and queries share a thread."""

    identity: object = None

    def start(self, **_: Any) -> None:
        self.identity = object()

    def finish(self, **_: Any) -> None:
        self.identity = None


_current_request: Final = _CurrentRequest()
request_started.connect(_current_request.start)
request_finished.connect(_current_request.finish)


class Cursor(dbapi.Cursor):
    """A cursor that accepts Django's placeholders `%s` and `%(name)s`."""

    __slots__ = ()

    def execute(self, sql: str, parameters: Any = None) -> Self:
        """Convert the placeholders and run a statement. Without parameters, the SQL is left unchanged."""
        return (
            super().execute(sql)
            if parameters is None
            else super().execute(_convert_placeholders(sql, parameters), parameters)
        )

    def executemany(self, sql: str, parameters: Iterable[Any]) -> Self:
        """Convert the placeholders and run a statement once for each set of parameters."""
        rows = list(parameters)
        return super().executemany(_convert_placeholders(sql, rows[0] if rows else ()), rows)


def _convert_placeholders(sql: str, parameters: Any) -> str:
    if isinstance(parameters, Mapping):
        return sql % {name: f":{name}" for name in parameters}
    return sqlite.FORMAT_QMARK_REGEX.sub("?", sql).replace("%%", "%")


class RayliteDatabaseFeatures(DatabaseFeatures):
    """The database features that Django may rely on."""

    test_db_allows_multiple_connections = True
    supports_json_field = True  # Django would ask in a transaction, on each new thread

    # Django derives these from the SQLite and the Python of its own process. The server has all of them.
    can_alter_table_drop_column = True
    can_return_columns_from_insert = True
    supports_aggregate_order_by_clause = True
    supports_uuid7_function = True

    @property
    def max_query_params(self) -> int:  # type: ignore[override]  # Django's is one, too
        """The maximum number of parameters in one statement."""
        return limits.PARAMETERS


class RayliteDatabaseOperations(DatabaseOperations):
    """Django's SQLite-specific SQL for dates, strings and numbers."""

    def regex_lookup(self, lookup_type: str) -> str:
        """Return the SQL for a regex lookup with Python's syntax, as Django does on SQLite.

        raylite's REGEXP operator is not used, because its syntax differs.
        """
        return "django_regexp(%s, %s)" if lookup_type == "regex" else "django_regexp(%s, '(?i)' || %s)"

    def force_group_by(self) -> list[str]:
        """Return no clause, because the server's SQLite accepts HAVING without GROUP BY."""
        return []

    def _references_graph(self, table_name: str) -> list[str]:
        """Return the table and all tables whose foreign keys lead to it."""
        with self.connection.cursor() as cursor:
            found = cursor.execute(_FOREIGN_KEY_CHILD_TABLES_SQL, (table_name,)).fetchall()
        return [name for (name,) in found]

    def _quote_params_for_last_executed_query(self, params: Any) -> tuple[str, ...]:
        """Quote parameters without querying the database, because the result is only for people to read."""
        with closing(sqlite3.connect(":memory:")) as here:
            return tuple([here.execute("SELECT quote(?)", (one,)).fetchone()[0] for one in params])


class Introspection(DatabaseIntrospection):
    """Django's schema introspection, which lists only the application's own tables."""

    def get_table_list(self, cursor: Any) -> list[Any]:
        """Return the tables, except those of SQLite, of vector indexes and of the change feed."""
        found = super().get_table_list(cursor)
        return [
            one for one in found if not (is_vector_index_object(one.name) or one.name.startswith("sqlite_"))
        ]


def token_of(settings: Mapping[str, Any]) -> str | None:
    """Return the token for a NAME that is a URL. Django's error pages hide both of its possible keys."""
    token = settings["OPTIONS"].get("token") or settings.get("PASSWORD")
    return token if token and is_url(settings["NAME"]) else None


class TestDatabaseCreation(BaseDatabaseCreation):
    """Creates and destroys Django's test databases, in the same raylite system as the application's databases."""

    @property
    def _token(self) -> str | None:
        return token_of(self.connection.settings_dict)

    def _get_test_db_name(self) -> str:
        settings = self.connection.settings_dict
        name: str = settings["TEST"]["NAME"] or f"test_{database_name(settings['NAME'])}"
        if name.startswith(prefixed := f"test_{settings['NAME']}"):  # pytest-django's name for a worker
            name = f"test_{database_name(settings['NAME'])}{name.removeprefix(prefixed)}"
        return name if is_url(name) else beside(settings["NAME"], name)

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        name = self._get_test_db_name()
        if not (keepdb or autoclobber) and self._exists(name):
            question = f"Type 'yes' if you would like to delete the database '{name}', or 'no' to cancel: "
            if input(question) != "yes":
                sys.exit(1)
        if not keepdb:
            self._destroy_test_db(name, verbosity)
        self._create_database(name)
        # A `TestCase` class is one transaction, and may stop at a breakpoint.
        longest = RANGES_BY_SETTING["max_transaction_seconds"].maximum
        self.connection.settings_dict["OPTIONS"].setdefault("transaction_seconds", longest)
        return name

    def _create_database(self, name: str) -> None:
        placement = self.connection.settings_dict["OPTIONS"].get("placement", "auto")
        connecting.connect(name, create=True, token=self._token, placement=placement)

    def _exists(self, name: str) -> bool:
        try:
            connecting.connect(name, token=self._token)
        except DatabaseNotFound:
            return False
        return True

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        clone = self.get_test_db_clone_settings(suffix)["NAME"]
        self._destroy_test_db(clone, verbosity)
        connecting.connect(self.connection.settings_dict["NAME"], token=self._token).fork(
            database_name(clone)
        )

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        try:
            catalogue.delete_database(test_database_name, token=self._token)
        except DatabaseNotFound:
            return


class DbshellClient(DatabaseClient):
    """The client for `manage.py dbshell`: `raylite shell`, or `raylite execute` if arguments follow `--`."""

    executable_name = "raylite"

    @classmethod
    def settings_to_cmd_args_env(cls, settings_dict: Any, parameters: Any) -> tuple[list[str], Any]:
        """Return the command line, and its extra environment variables."""
        token = token_of(settings_dict)
        return ["raylite", "execute" if parameters else "shell", settings_dict["NAME"], *parameters], {
            URL_VARIABLE: "",
            **({TOKEN_VARIABLE: token} if token else {}),
        }


@contextmanager
def changing_schema(wrapper: Any) -> Generator[None]:
    """Switch foreign keys off and lengthen the time limits, for transactions that begin in the block."""
    wrapper.ensure_connection()
    connection: dbapi.Connection = wrapper.connection
    with connection._migrating():
        with wrapper.wrap_database_errors:
            connection.execute("PRAGMA foreign_keys = OFF")
        try:
            yield
        finally:
            with suppress(dbapi.ProgrammingError):  # Django has closed the connection
                connection.execute("PRAGMA foreign_keys = ON")


class SchemaEditor(DatabaseSchemaEditor):
    """Gives a migration the longest time limits, and ends its transaction whatever fails."""

    def __enter__(self) -> Self:
        with ExitStack() as cleanup:
            cleanup.enter_context(changing_schema(self.connection))
            super().__enter__()
            cleanup.push(self._end_open_transaction)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *error: Any) -> None:
        if (
            error[0] is not None
        ):  # Django would check the foreign keys first, and hide this error with another
            self._cleanup.__exit__(*error)
            return
        with self._cleanup:
            super().__exit__(*error)

    def _end_open_transaction(self, *error: Any) -> None:
        """Django leaves it open if a foreign key or a deferred statement fails. It would block all other writes."""
        if self.atomic_migration and self.atomic in self.connection.atomic_blocks:
            self.atomic.__exit__(*error)


class DatabaseWrapper(sqlite.DatabaseWrapper):
    """Django's database connection for one thread. Each connection is one raylite session.

    A request's first query goes to the primary, so it sees every write that was acknowledged before it arrived.
    Outside a request, every query does.
    """

    has_tenants = False

    Database = dbapi
    operators = {  # noqa: RUF012  # Django reads it from the class
        name: form for name, form in sqlite.DatabaseWrapper.operators.items() if "regex" not in name
    }
    SchemaEditorClass = SchemaEditor
    client_class = DbshellClient
    creation_class = TestDatabaseCreation  # type: ignore[assignment]  # SQLite's own is about files
    features_class = RayliteDatabaseFeatures
    introspection_class = Introspection
    ops_class = RayliteDatabaseOperations

    def get_connection_params(self) -> dict[str, Any]:
        """Return the arguments for `raylite.dbapi.connect`."""
        given = super().get_connection_params()
        name = given.pop("database")
        for needless in ("detect_types", "check_same_thread", "cached_statements", "uri"):
            given.pop(needless, None)
        unknown = sorted(set(given) - _SUPPORTED_OPTIONS)
        if unknown:
            raise ImproperlyConfigured(
                f"DATABASES[{self.alias!r}]['OPTIONS'] has unsupported keys: {', '.join(unknown)}. "
                f"The supported keys are {', '.join(sorted(_SUPPORTED_OPTIONS))}, transaction_mode and init_command."
            )
        return {"name": name, "consistency": FIRST_PRIMARY, **given, "token": token_of(self.settings_dict)}

    def get_new_connection(self, conn_params: dict[str, Any]) -> dbapi.Connection:
        """Open a DB-API connection and run the configured initial commands."""
        connection = dbapi.connect(**conn_params)
        connection._enter_scope(_current_request.identity)
        for command in filter(None, map(str.strip, self.init_commands)):  # type: ignore[attr-defined]  # its stubs lack it
            connection.execute(command)
        return connection

    def create_cursor(self, name: str | None = None) -> Cursor:
        """Return a cursor that accepts Django's placeholders."""
        return Cursor(self._connection_for_request())

    @property
    def cookie_owner(self) -> str | None:
        """The part of a cookie's name that stands for this database."""
        return f"db.{self.alias}"

    @property
    def user(self) -> User | None:
        """The current request's user, if a middleware carries bookmarks."""
        cookies, owner = request_cookies.get(), self.cookie_owner
        return cookies.user(owner) if cookies and owner else None

    def _connection_for_request(self) -> dbapi.Connection:
        connection: dbapi.Connection = self.connection
        connection.read_only = is_request_read_only.get()
        connection._enter_scope(_current_request.identity)
        connection._serve(user := self.user)
        if user and not connection.is_current:
            connection._see_untrusted(user.start)
        if user and self.in_atomic_block and (cookies := request_cookies.get()) and cookies.is_submission:
            user.record(
                "", may_have_written=True
            )  # a repeated submission may only find its row at the primary
        return connection

    def _close(self) -> None:
        """Close the connection.

        Inside an `atomic` block, Django defines closing as a rollback, so no warning about uncommitted writes is
        emitted.
        """
        if self.connection is not None and self.in_atomic_block:
            with suppress(dbapi.Error):  # closing ends the transaction anyway
                self.connection.rollback()
        super()._close()  # type: ignore[misc]  # its stubs lack it

    def is_usable(self) -> bool:
        """Return whether the connection is open, its database still exists, and no data already read was lost."""
        try:
            self.connection._check_open()
            self.connection._enter_scope(_current_request.identity)
            self.connection.execute("SELECT 1")
        except dbapi.ProgrammingError:
            return False
        except dbapi.Error as error:  # a new connection would get most errors too
            return not needs_new_connection(error)
        return True

    def close_if_unusable_or_obsolete(self) -> None:
        """Close a broken or expired connection, and send the next query to the primary.

        Django calls this at the start and end of each request.
        """
        if self.user and self.user.doubts and not self.in_atomic_block:
            self.close()  # the test of the connection would wait for the primary
        super().close_if_unusable_or_obsolete()
        if self.connection is not None:
            self.connection._enter_scope(None)

    def is_in_memory_db(self) -> bool:
        """Return False, because a raylite database is never in memory."""
        return False
