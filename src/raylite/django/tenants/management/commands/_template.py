"""The base class of Django's commands about the schema."""

from typing import Any

from django.core.management import BaseCommand, CommandError
from django.db import OperationalError

from raylite.integrations.django_tenants.current import TEMPLATE, current_tenant, visiting
from raylite.protocol.errors import DatabaseNotFound


class SchemaCommand(BaseCommand):
    """Works on the template, unless there is a tenant."""

    def execute(self, *arguments: Any, **options: Any) -> Any:
        with visiting(current_tenant() or TEMPLATE) as visit:
            try:
                return super().execute(*arguments, **options)
            except OperationalError as error:
                cause = getattr(error.__cause__, "__cause__", None)
                if visit.name == TEMPLATE and isinstance(cause, DatabaseNotFound):
                    raise CommandError(
                        f"{cause.name} does not exist. Run `manage.py migrate` first."
                    ) from error
                raise
