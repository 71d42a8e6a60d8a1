"""Runs Django's `migrate` on one tenant, so that it can be killed at any point or run twice at the same time."""

from __future__ import annotations

import sys
import weakref
from collections.abc import AsyncGenerator
from contextlib import ExitStack, aclosing, closing, suppress
from functools import partial
from operator import attrgetter
from typing import Any

import django
from django.apps import apps
from django.core.management import call_command
from django.core.management.commands import migrate
from django.db import connections, transaction
from django.db.backends.signals import connection_created
from django.db.migrations import Migration
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import signals
from django.dispatch import Signal

from raylite.client import catalogue
from raylite.client.matching import (
    DatabaseMatch,
    check_is_match,
    iterate_async_generator_blocking,
    no_match_error,
)
from raylite.integrations.dbapi.django_backend import changing_schema
from raylite.integrations.dbapi.errors import translate_to_dbapi_errors
from raylite.integrations.django_tenants.current import TEMPLATE, current_tenant, visiting
from raylite.integrations.django_tenants.databases import configured_databases, tenant_alias
from raylite.integrations.migrations.frameworks import Attempt, roll_out_with_framework
from raylite.integrations.migrations.report import MigrationReport, build_report
from raylite.integrations.migrations.rollout import MigrationOutcome, check_parallel
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError
from raylite.router.remote.address import database_name


class _PlanOutdated(Exception):
    """Another process has run the next migration."""


class MigrateCommand(migrate.Command):
    """Commits each migration together with its row in `django_migrations`.

    Django records most schema changes after their commit. A crash in between would make every later run fail.
    """

    help = f"{migrate.Command.help} Without a tenant, it migrates the template. See migrate_tenants."

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.attempt = Attempt()
        self._transaction = ExitStack()
        self._connection: Any = None

    def execute(self, *arguments: Any, **options: Any) -> Any:
        if options["database"] != tenant_alias():
            return super().execute(*arguments, **options)
        self._connection = connections[options["database"]]
        if (name := current_tenant() or TEMPLATE) == TEMPLATE:
            with self._connection.wrap_database_errors, translate_to_dbapi_errors():
                configured_databases().look_up(TEMPLATE, create=True)
        with visiting(name):
            while True:  # each round has one migration less to run
                with suppress(_PlanOutdated), self._transaction:
                    return super().execute(*arguments, **options)

    def migration_progress_callback(self, action: str, migration: Any = None, fake: bool = False) -> None:
        if self._connection is not None and migration is not None:
            if action.endswith("_start"):
                self._begin(migration, is_forward=action == "apply_start")
            else:
                self._transaction.close()
                self.attempt.applied.append(self.attempt.running)
                self.attempt.running = ""
                self.attempt.is_repeatable = True
        super().migration_progress_callback(action, migration, fake)

    def _begin(self, migration: Migration, *, is_forward: bool) -> None:
        self.attempt.running = str(migration)
        self.attempt.is_repeatable = migration.atomic
        if migration.atomic:
            self._transaction.enter_context(changing_schema(self._connection))
            self._transaction.enter_context(transaction.atomic(self._connection.alias))
        recorded = MigrationRecorder(
            self._connection
        ).applied_migrations()  # under the write lock, if there is one
        keys = migration.replaces or [(migration.app_label, migration.name)]
        if all((tuple(key) in recorded) == is_forward for key in keys):
            self.attempt.running = ""
            raise _PlanOutdated


def migrate_tenant(
    names: dict[str, str], labels: list[str], options: dict[str, Any], match: DatabaseMatch, attempt: Attempt
) -> None:
    """Migrate one database. `names` has the NAME of each alias, because a test run changes those of the settings."""
    if not apps.ready:
        for alias, name in names.items():
            connections.settings[alias]["NAME"] = name
        django.setup()
    databases = configured_databases()
    name = (
        TEMPLATE
        if match.name == database_name(databases.target(TEMPLATE))
        else databases.tenant_of(match.target)
    )
    if database_name(databases.target(name)) != match.name:
        raise ParameterError(
            f"the database was renamed to {match.name!r}, which is not the name of a tenant",
            "It was not migrated. If it is still a tenant, rename it to match the NAME in DATABASES.",
        )
    check_is_match(databases.look_up(name)._inner, match)
    _unload_migrations()
    command = MigrateCommand()
    command.attempt = attempt
    with visiting(name) as visit:
        visit.database_id = match.database_id
        try:
            call_command(command, *labels, database=tenant_alias(), interactive=False, verbosity=0, **options)
        except SystemExit:
            if not options.get("check_unapplied"):
                raise
            attempt.pending = _plan(*labels)


def _unload_migrations() -> None:
    """Make Django import the migration files again, so that no variable or receiver of the previous tenant stays."""
    packages = [MigrationLoader.migrations_module(one.label)[0] for one in apps.get_app_configs()]
    files = {
        name
        for name, module in [*sys.modules.items()]
        if name.rpartition(".")[0] in packages and hasattr(module, "Migration")
    }
    for name in files:
        del sys.modules[name]
    every: list[Any] = [
        connection_created,
        *(one for one in vars(signals).values() if isinstance(one, Signal)),
    ]
    for signal in every:
        # Django can disconnect only a receiver whose sender and `dispatch_uid` the caller knows.
        with signal.lock:
            signal.receivers = [one for one in signal.receivers if _module_of(one[1]) not in files]
            signal.sender_receivers_cache.clear()


def _module_of(receiver: Any) -> str | None:
    receiver = receiver() if isinstance(receiver, weakref.ref) else receiver
    return getattr(receiver.func if isinstance(receiver, partial) else receiver, "__module__", None)


def _plan(app_label: str | None = None, migration_name: str | None = None) -> list[str]:
    """Return the migrations that `migrate` would run. That command has already accepted the arguments."""
    executor = MigrationExecutor(connections[tenant_alias()])
    loader = executor.loader
    targets: list[Any]
    if app_label is None or migration_name is None:
        targets = loader.graph.leaf_nodes(app_label)
    elif migration_name == "zero":
        targets = [(app_label, None)]
    else:
        migration = loader.get_migration_by_prefix(app_label, migration_name)
        key = app_label, migration.name
        # The graph lacks a squashed migration that is partly applied.
        targets = [key if key in loader.graph.nodes else migration.replaces[-1]]
    return [str(one) for one, _ in executor.migration_plan(targets)]


def count_tenants(tenants: str | None) -> int:
    """Return the number of tenants that match. Raise `ParameterError` if the pattern or the NAME selects nothing."""
    databases = configured_databases()
    pattern = databases.pattern("*" if tenants is None else tenants)
    total = len(catalogue.list_databases(pattern, token=databases.token))
    if not (total or (tenants is None and _has_template())):
        raise no_match_error(pattern)
    return total


def _has_template() -> bool:
    databases = configured_databases()
    return bool(catalogue.list_databases(databases.target(TEMPLATE), token=databases.token))


def roll_out(
    labels: list[str], tenants: str | None, parallel: int, *, fake: bool = False, check: bool = False
) -> AsyncGenerator[MigrationOutcome]:
    """Migrate or check the tenants that match. A check of all tenants includes the template."""
    databases = configured_databases()
    names = {alias: settings["NAME"] for alias, settings in connections.settings.items()}
    run = partial(migrate_tenant, names, labels, {"fake": fake, "check_unapplied": check})
    jobs = [(databases.pattern("*" if tenants is None else tenants), parallel)]
    if check and tenants is None:
        jobs.insert(0, (databases.target(TEMPLATE), 1))

    async def outcomes() -> AsyncGenerator[MigrationOutcome]:
        for pattern, processes in jobs:
            async with aclosing(roll_out_with_framework(pattern, run, processes, databases.token)) as rollout:
                async for outcome in rollout:
                    yield outcome

    return outcomes()


def check_migrations(
    *labels: str, tenants: str | None = None, parallel: int = limits.DEFAULT_MIGRATION_PROCESSES
) -> MigrationReport:
    """List the tenants that lack a migration, as `manage.py migrate_tenants --check` does. Nothing is changed.

    Args:
        *labels: An application, and optionally one of its migrations, as for `migrate`.
        tenants: A GLOB pattern that selects some tenants. The default is all tenants and the template.
        parallel: The number of processes.

    Returns:
        A report whose `pending` has the missing migrations by database. `failed` has those that could not be checked.

    Raises:
        ParameterError: No database matches.
    """
    check_parallel(parallel)
    count_tenants(tenants)
    rollout = roll_out([*labels], tenants, parallel, check=True)
    with closing(iterate_async_generator_blocking(rollout)) as outcomes:
        return build_report(sorted(outcomes, key=attrgetter("database")))
