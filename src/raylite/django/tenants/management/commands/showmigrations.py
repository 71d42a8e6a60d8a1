"""`manage.py showmigrations`."""

from django.core.management.commands import showmigrations

from raylite.django.tenants.management.commands._template import SchemaCommand


class Command(SchemaCommand, showmigrations.Command):
    """Shows the template's migrations, unless there is a tenant."""
