"""`manage.py with_tenant`."""

from argparse import REMAINDER
from typing import Any

from django.core.management import BaseCommand, CommandParser, execute_from_command_line

from raylite.django.tenants.management.commands._errors import as_command_error
from raylite.integrations.django_tenants.current import visiting
from raylite.integrations.django_tenants.databases import configured_databases


class Command(BaseCommand):
    """Runs another command in a `tenant` block."""

    help = "Run another command for one tenant, as in `with_tenant acme createsuperuser`."
    requires_system_checks = ()  # the other command decides

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", help="The tenant's name, or _template.")
        parser.add_argument("command", nargs=REMAINDER, help="The command and its arguments.")

    def handle(self, *_: Any, **options: Any) -> None:
        with as_command_error():
            configured_databases().look_up(options["name"])
        with visiting(options["name"]):
            execute_from_command_line(["manage.py", *options["command"]])
