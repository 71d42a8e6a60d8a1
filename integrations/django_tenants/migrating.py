"""Runs Django's `migrate` on one tenant, so that it can be killed at any point or run twice at the same time."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import Any

import django
from django.apps import apps
from django.core.management import call_command
from django.core.management.commands import migrate
from django.db import connections, transaction
from django.db.migrations import Migration
from django.db.migrations.recorder import MigrationRecorder

from raylite.integrations.dbapi.django_backend import changing_schema
from raylite.integrations.dbapi.errors import translate_to_dbapi_errors
from raylite.integrations.django_tenants.current import TEMPLATE, current_tenant, visiting
from raylite.integrations.django_tenants.databases import configured_databases, tenant_alias
from raylite.integrations.migrations.frameworks import Attempt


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
    names: dict[str, str], labels: list[str], options: dict[str, Any], target: str, attempt: Attempt
) -> None:
    """Migrate one database. `names` has the NAME of each alias, because a test run changes those of the settings."""
    if not apps.ready:
        for alias, name in names.items():
            connections.settings[alias]["NAME"] = name
        django.setup()
    command = MigrateCommand()
    command.attempt = attempt
    with visiting(configured_databases().tenant_of(target)):
        call_command(command, *labels, database=tenant_alias(), interactive=False, verbosity=0, **options)
