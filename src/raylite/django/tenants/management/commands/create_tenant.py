"""`manage.py create_tenant`."""

from typing import Any

from django.core.management import BaseCommand, CommandParser

from raylite.django.tenants.management.commands._errors import as_command_error
from raylite.integrations.django_tenants.databases import create_tenant


class Command(BaseCommand):
    """Calls `create_tenant`."""

    help = "Create tenants as forks of the template. Run `migrate` first."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("names", nargs="+", metavar="NAME", help="The name of a new tenant.")

    def handle(self, *_: Any, **options: Any) -> None:
        with as_command_error():
            for name in options["names"]:
                self.stdout.write(f"Created the database {create_tenant(name).name}")
