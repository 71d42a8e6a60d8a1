"""`manage.py with_tenant`."""

from argparse import REMAINDER
from typing import Any, Final

from django.core.management import (
    BaseCommand,
    CommandError,
    CommandParser,
    call_command,
    execute_from_command_line,
)

from raylite.django.tenants.management.commands._errors import as_command_error
from raylite.integrations.django_tenants.current import visiting
from raylite.integrations.django_tenants.databases import configured_databases

_PASSED_OPTIONS: Final = ("stdout", "stderr", "no_color", "force_color")


class Command(BaseCommand):
    """Runs another command in a `tenant` block."""

    help = "Run another command for one tenant, as in `with_tenant acme createsuperuser`."
    requires_system_checks = ()  # the other command decides

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("name", help="The tenant's name, or _template.")
        parser.add_argument("command", nargs=REMAINDER, help="The command and its arguments.")

    def execute(self, *_: Any, **options: Any) -> Any:
        if not options["command"]:
            raise CommandError("Name the command to run after the tenant.")
        with as_command_error():
            configured_databases().look_up(options["name"])
        with visiting(options["name"]):
            # The command line exits after an error, and closes all connections.
            if self._called_from_command_line:  # type: ignore[attr-defined]  # its stubs lack it
                return execute_from_command_line(["manage.py", *options["command"]])
            passed = {one: options[one] for one in _PASSED_OPTIONS if options.get(one)}
            if options["verbosity"] != 1:
                passed["verbosity"] = options["verbosity"]
            return call_command(*options["command"], **passed)
