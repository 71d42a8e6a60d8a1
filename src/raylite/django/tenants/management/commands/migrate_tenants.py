"""`manage.py migrate_tenants`."""

import sys
from contextlib import redirect_stdout
from typing import Any

from django.core.management import BaseCommand, CommandParser, call_command

from raylite.cli.migrations.report import report_framework_rollout
from raylite.django.tenants.management.commands._errors import as_command_error
from raylite.integrations.django_tenants.current import template
from raylite.integrations.django_tenants.databases import tenant_alias
from raylite.integrations.django_tenants.migrating import MigrateCommand, count_tenants, roll_out
from raylite.integrations.migrations.rollout import check_parallel
from raylite.protocol import limits


class Command(BaseCommand):
    """Migrates the template first, so that a tenant that is created meanwhile has the new schema."""

    help = (
        "Migrate the template, and then all tenants in parallel. A tenant that fails does not stop the others, but "
        "the exit status is then 1. To resume, run the command again."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("app_label", nargs="?", help="Migrate only this application.")
        parser.add_argument(
            "migration_name", nargs="?", help="Migrate forwards or backwards to this migration."
        )
        parser.add_argument(
            "--tenants", metavar="PATTERN", help="Migrate only the tenants that match, and not the template."
        )
        parser.add_argument(
            "--parallel",
            type=int,
            default=limits.DEFAULT_MIGRATION_PROCESSES,
            metavar="N",
            help="The number of processes. The default is %(default)s.",
        )
        parser.add_argument("--fake", action="store_true", help="Record the migrations without running them.")
        parser.add_argument(
            "--check",
            action="store_true",
            help="Only list the databases that are behind. If there is one, the exit status is 1.",
        )
        parser.add_argument("--json", action="store_true", help="Print the report as JSON.")

    def handle(self, *_: Any, **options: Any) -> None:
        labels = [one for one in (options["app_label"], options["migration_name"]) if one]
        tenants, fake, check = options["tenants"], options["fake"], options["check"]
        with as_command_error():
            check_parallel(options["parallel"])
            total = count_tenants(tenants)  # first, because a wrong NAME must create no template
            if tenants is None and check:
                total += 1
            elif tenants is None:
                with template(), redirect_stdout(sys.stderr):
                    call_command(
                        MigrateCommand(),
                        *labels,
                        database=tenant_alias(),
                        verbosity=options["verbosity"],
                        fake=fake,
                    )
            rollout = roll_out(labels, tenants, options["parallel"], fake=fake, check=check)
            report_framework_rollout(rollout, total, check=check, as_json=options["json"])
