"""Runs a project's Alembic revisions on one database, through the project's own `env.py`."""

from __future__ import annotations

import re
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

import sqlalchemy
from alembic.config import Config
from alembic.runtime.environment import EnvironmentContext
from alembic.runtime.migration import RevisionStep
from alembic.script import ScriptDirectory
from alembic.util import CommandError

from raylite import dbapi
from raylite.integrations.migrations.frameworks import Attempt
from raylite.protocol.errors import ParameterError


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
    """A `Migrate` function. All pending revisions of a database, and the read of its version, are one transaction."""

    def __init__(
        self, get_config: Callable[[], Config], revision: str, *, downgrade: bool, token: str | None
    ) -> None:
        """Raise `ParameterError` if the project or the revision does not exist."""
        if re.fullmatch(r"(.*@)?[-+]\d+", revision):
            raise ParameterError(
                f"the revision {revision!r} is relative, so a second run would go further",
                "Give the revision's id.",
            )
        try:
            ScriptDirectory.from_config(get_config()).get_revisions(revision)
        except CommandError as error:
            raise ParameterError(f"Alembic: {str(error).rstrip('.')}") from error
        self._get_config = get_config
        self._revision = revision
        self._is_downgrade = downgrade
        self._token = token
        self._project: tuple[Config, ScriptDirectory] | None = None

    def __call__(self, target: str, attempt: Attempt) -> None:
        if self._project is None:
            config = self._get_config()
            self._project = config, ScriptDirectory.from_config(config)
        engine = sqlalchemy.create_engine(
            "raylite://", connect_args={"name": target, "token": self._token}, poolclass=sqlalchemy.NullPool
        )
        with engine.connect() as connection:
            raw = cast("dbapi.Connection", connection.connection.dbapi_connection)
            finished: list[str] = []

            @sqlalchemy.event.listens_for(connection, "begin")
            def begin(_: object) -> None:
                if raw.isolation_level is None:  # `autocommit_block` has committed the earlier revisions
                    attempt.is_repeatable = False
                    attempt.applied = [*finished]
                else:  # as in `sqlite3`, a read or a schema change would begin no transaction
                    raw.execute("BEGIN")

            with raw.migrating():
                self._run_env(*self._project, connection, partial(self._steps, attempt, finished))
                connection.commit()
            attempt.applied = finished

    def _run_env(
        self,
        config: Config,
        scripts: ScriptDirectory,
        tenant: sqlalchemy.Connection,
        steps: Callable[[ScriptDirectory, Any], Iterator[RevisionStep]],
    ) -> None:
        """Run `env.py` with all its options, but replace the connection that it gives to Alembic."""
        runs: list[None] = []

        def plan(heads: Any, _: object) -> Iterator[RevisionStep]:
            if runs:
                raise ParameterError(
                    "env.py migrates several databases", "Let it call `run_migrations` once."
                )
            runs.append(None)
            return steps(scripts, heads)

        environment: Any = EnvironmentContext(config, scripts, fn=plan, destination_rev=self._revision)
        configure = environment.configure
        forced = {"connection": tenant, "transactional_ddl": True, "transaction_per_migration": False}
        environment.configure = lambda *_, **options: configure(**options | forced)
        with environment:
            scripts.run_env()
        if not runs:
            raise ParameterError("env.py did not call `context.run_migrations`")

    def _steps(
        self, attempt: Attempt, finished: list[str], scripts: ScriptDirectory, heads: Any
    ) -> Iterator[RevisionStep]:
        if self._is_downgrade:
            pending = [*scripts.iterate_revisions(heads, self._revision, select_for_downgrade=True)]
        else:
            pending = [*scripts.iterate_revisions(self._revision, heads, implicit_base=True)][::-1]
        for script in pending:
            attempt.running = script.revision
            yield RevisionStep(scripts.revision_map, script, not self._is_downgrade)
            finished.append(script.revision)
