"""Runs a project's Alembic revisions on one database, through the project's own `env.py` and its own engine."""

from __future__ import annotations

import os
import re
import sys
from argparse import Namespace
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import Any

import sqlalchemy
from alembic.config import Config
from alembic.runtime.environment import EnvironmentContext
from alembic.runtime.migration import MigrationContext, RevisionStep
from alembic.script import ScriptDirectory
from alembic.util import CommandError

from raylite.client import connecting
from raylite.client.matching import DatabaseMatch, check_is_match
from raylite.client.sync import Database
from raylite.integrations.migrations.frameworks import Attempt, raylite_cause
from raylite.integrations.migrations.listeners import (
    count_listeners,
    has_leftover_listeners,
    recording_listeners,
)
from raylite.integrations.migrations.redirection import Redirection
from raylite.integrations.migrations.shared_transaction import SharedTransaction
from raylite.protocol.errors import ParameterError

Listeners = list[tuple[int, ...]]
"""The numbers of SQLAlchemy's listeners when each connection opens, and when the revisions start."""


class _Stop(BaseException):
    """Ends `env.py` early. Its handlers of errors must not take this for one."""


def load_config(path: Path, section: str = "alembic", x_arguments: Sequence[str] = ()) -> Config:
    """Read an `alembic.ini`, and the `pyproject.toml` beside it."""
    if not path.is_file():
        raise ParameterError(
            f"{path} does not exist", "Run this in the project's folder, or give the file's path."
        )
    ini, toml = path, path.with_name("pyproject.toml")
    if path.suffix == ".toml":
        ini, toml = path.with_name("alembic.ini"), path
    return Config(ini, toml_file=toml, ini_section=section, cmd_opts=Namespace(x=[*x_arguments]))


class AlembicRunner:
    """A `Migrate` function. Each revision commits together with the database's version.

    `env.py` and the revisions are loaded again for each database, but the modules that they import are not. If their
    listeners then differ from those of the process's first run, the database needs a new process.
    """

    def __init__(
        self,
        get_config: Callable[[], Config],
        revision: str,
        *,
        downgrade: bool,
        token: str | None,
        check: bool = False,
    ) -> None:
        """Run `env.py` up to the revisions, to learn which database it opens.

        Raises:
            ParameterError: The project or the revision does not exist, or `env.py` fails or is unsuitable.
        """
        if re.fullmatch(r"(.*@)?[-+]\d+", revision):
            raise ParameterError(
                f"the revision {revision!r} is relative, so a second run would go further",
                "Give the revision's id.",
            )
        self.get_config = get_config
        self.revision = revision
        self.is_downgrade = downgrade
        self.token = token
        self.is_check = check
        self.source_id: str | None = None
        run = _Run(self, None, None, Attempt(), None)
        try:
            copy_context().run(run.run_env)
        except CommandError as error:
            raise ParameterError(f"Alembic: {str(error).rstrip('.')}") from error
        except Exception as error:
            if (cause := raylite_cause(error)) is not None:
                raise cause from None
            raise ParameterError(f"Alembic's env.py failed: {type(error).__name__}: {error}") from error
        self._source = run.source
        self._first_listeners = {os.getpid(): run.listeners}

    def __call__(self, match: DatabaseMatch, attempt: Attempt) -> None:
        target = connecting.connect(match.target, token=self.token)
        check_is_match(target._inner, match)
        while True:  # each round has at least one revision less to run
            if has_leftover_listeners():
                attempt.needs_new_process = True
                raise _listeners_differ()
            run = _Run(self, self._source, target, attempt, self._first_listeners.get(os.getpid()))
            try:
                copy_context().run(run.run_env)
            finally:
                first = self._first_listeners.setdefault(os.getpid(), run.listeners)
                attempt.needs_new_process = run.listeners != first
            if not run.is_overtaken:
                return


def _listeners_differ() -> ParameterError:
    return ParameterError(
        "the project's SQLAlchemy listeners differ from those of its first run in this process, "
        "so the database was not migrated",
        "Register them in a module that env.py imports, or on an engine that env.py creates.",
    )


class _Run:
    """One run of `env.py`. Without a source, it only finds that out.

    Attributes:
        source: The database that `env.py` asks for.
        is_overtaken: Whether another process has changed the database's version between two revisions.
    """

    def __init__(
        self,
        runner: AlembicRunner,
        source: str | None,
        target: Database | None,
        attempt: Attempt,
        first_listeners: Listeners | None,
    ) -> None:
        self.source = source
        self.listeners: Listeners = []
        self.is_overtaken = False
        self._runner = runner
        self._attempt = attempt
        self._first_listeners = first_listeners
        self._listeners_by_connection: list[tuple[str | None, tuple[int, ...]]] = []
        self._redirection = Redirection(
            source,
            target,
            self._record_listeners,
            is_dry_run=runner.is_check or source is None,
            source_id=runner.source_id,
        )
        self._has_started = False
        self._error: BaseException | None = None

    def run_env(self) -> None:
        with suppress(_Stop), recording_listeners(), self._redirection.applied():
            config = self._runner.get_config()
            scripts = ScriptDirectory.from_config(config)
            sys.path[:] = dict.fromkeys(sys.path)  # each run adds the project's folders again
            environment: Any = EnvironmentContext(
                config, scripts, fn=partial(self._steps, scripts), destination_rev=self._runner.revision
            )
            environment.run_migrations = partial(self._run_migrations, environment, scripts)
            with environment:
                scripts.run_env()
        if (error := self._error or self._redirection.refusal) is not None:  # the project has caught it
            raise error
        if not self._has_started:
            raise ParameterError("env.py did not call `context.run_migrations`")
        if self._attempt.running:
            raise ParameterError(
                "env.py did not commit the revisions, so they were rolled back",
                "If it runs a statement before `context.configure`, let it call `connection.commit()` after that.",
            )

    def _record_listeners(self, connection: sqlalchemy.Connection) -> None:
        if self._has_started:
            return
        self._listeners_by_connection.append(
            (self._redirection.source_of(connection), count_listeners(connection))
        )
        self.listeners = [counts for source, counts in self._listeners_by_connection if source == self.source]
        first = self._first_listeners
        if first is not None and self.listeners != first[: len(self.listeners)]:
            self._error = _listeners_differ()
            raise self._error

    def _run_migrations(
        self, environment: EnvironmentContext, scripts: ScriptDirectory, **options: Any
    ) -> None:
        """Take the place of `context.run_migrations`."""
        try:
            context = environment.get_context()
            is_discovery = self.source is None
            self._start(context)
            if is_discovery:
                if self.source in self._redirection.transactions:
                    self._runner.source_id = self._transaction.database_id
                scripts.get_revisions(self._runner.revision)
                raise _Stop
            if self._runner.is_check:
                self._attempt.pending = [
                    one.revision.revision for one in self._plan(scripts, context.get_current_heads())
                ]
                raise _Stop
            context.autocommit_block = partial(self._autocommit_block, context)  # type: ignore[method-assign]
            self._transaction.hold()  # the version must be read under the write lock
            EnvironmentContext.run_migrations(environment, **options)
            self._transaction.release()
        except BaseException as error:
            if not isinstance(error, _Stop):
                self._error = error
            for transaction in self._redirection.transactions.values():
                transaction.roll_back()
            raise

    def _start(self, context: MigrationContext) -> None:
        """Raise `ParameterError` unless Alembic has a redirected connection, for the first time."""
        if self._has_started:
            raise ParameterError("env.py migrates several databases", "Let it call `run_migrations` once.")
        connection = None if context.as_sql else context.connection
        source = None if connection is None else self._redirection.source_of(connection)
        if connection is None or source is None or self.source not in (None, source):
            raise ParameterError(
                "raylite cannot lead the connection of env.py to another database, so nothing was migrated",
                "Open it each time that env.py or the function for the configuration runs, on the same thread. "
                "Use an engine that has the template's URL, and no `creator`.",
            )
        self.source = source
        self._record_listeners(connection)
        self._has_started = True

    @property
    def _transaction(self) -> SharedTransaction:
        assert self.source is not None
        return self._redirection.transactions[self.source]

    def _plan(self, scripts: ScriptDirectory, heads: Any) -> list[RevisionStep]:
        revision, is_downgrade = self._runner.revision, self._runner.is_downgrade
        if is_downgrade:
            pending = [*scripts.iterate_revisions(heads, revision, select_for_downgrade=True)]
        else:
            pending = [*scripts.iterate_revisions(revision, heads, implicit_base=True)][::-1]
        return [RevisionStep(scripts.revision_map, one, not is_downgrade) for one in pending]

    def _steps(
        self, scripts: ScriptDirectory, heads: Any, context: MigrationContext
    ) -> Iterator[RevisionStep]:
        """Yield the pending revisions. Between two of them, commit whatever `env.py` would have committed."""
        table = context.dialect.identifier_preparer.quote(context.version_table)
        read_version = partial(self._transaction.read, f"SELECT version_num FROM {table} ORDER BY 1")
        for index, step in enumerate(self._plan(scripts, heads)):
            if index:
                version = read_version()
                self._transaction.release()
                self._transaction.hold()
                if read_version() != version:
                    self.is_overtaken = True
                    raise _Stop
            self._attempt.running = step.revision.revision
            yield step
            if self._redirection.refusal is not None:  # the revision has ignored its thread's error
                raise self._redirection.refusal
            self._transaction.on_commit.append(partial(self._record_commit, step.revision.revision))

    def _record_commit(self, revision: str) -> None:
        self._attempt.applied.append(revision)
        if revision == self._attempt.running:
            self._attempt.running = ""
            self._attempt.is_repeatable = True

    @contextmanager
    def _autocommit_block(self, context: MigrationContext) -> Generator[None]:
        with MigrationContext.autocommit_block(context):
            self._attempt.is_repeatable = False
            self._transaction.release()
            yield
            self._transaction.hold()
