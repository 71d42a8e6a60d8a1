"""`manage.py makemigrations`."""

from django.core.management.commands import makemigrations

from raylite.django.tenants.management.commands._template import SchemaCommand


class Command(SchemaCommand, makemigrations.Command):
    """Checks the template's history of migrations, unless there is a tenant."""
