"""`manage.py makemigrations`."""

from typing import Any

from django.core.management.commands import makemigrations

from raylite.integrations.django_tenants.current import TEMPLATE, current_tenant, visiting


class Command(makemigrations.Command):
    """Checks the template's history of migrations, unless there is a tenant."""

    def execute(self, *arguments: Any, **options: Any) -> Any:
        with visiting(current_tenant() or TEMPLATE):
            return super().execute(*arguments, **options)
